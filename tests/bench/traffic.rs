//! Compares the throughput of the mesh with plain routing through nodes without mesh, and with other load balancers
//! and overlays.

use super::BenchError;
use super::load::{Load, NetPath, Throughput, rates, serve};
use super::network_tests::world::{PUBLISHED, TARGET, VIP, World};
use super::peers::{Peer, Routed};
use super::table::{Row, Target};
use super::world::stay_on_one_cpu;

/// Unit of a throughput that is relative to plain routing through nodes without mesh.
const BASELINE: &str = "× without mesh";

const TCP: [Load; 3] = [Load::Connections, Load::Requests, Load::Stream];

/// Runs `part` pinned to one CPU. Threads and processes that it starts inherit the affinity.
pub fn on_one_cpu(part: impl Future<Output = Result<(), BenchError>>) -> Result<(), BenchError> {
    let runtime = tokio::runtime::Runtime::new()?;
    stay_on_one_cpu();
    runtime.block_on(part)
}

/// The network paths that a benchmark compares. The first element holds the named paths through the mesh. The second is
/// a baseline that uses plain routing through nodes without mesh. The third holds other load balancers or overlays.
type Comparison<'a> = (&'a [(&'a str, NetPath)], &'a NetPath, &'a [Peer]);

/// Measures the throughput of the mesh, of plain routing and of the third-party systems in `peers`. Appends one result
/// to `rows` for each mesh path that is listed in `ours`.
///
/// Returns the throughput of the first mesh path and the throughput of the last third-party system.
fn compare(
    rows: &mut Vec<Row>,
    load: Load,
    (ours, routed, peers): Comparison<'_>,
) -> Result<[Throughput; 2], BenchError> {
    let paths = [routed]
        .into_iter()
        .chain(ours.iter().map(|(_, path)| path))
        .chain(peers.iter().map(|peer| &peer.path));
    let reached = rates(&paths.collect::<Vec<_>>(), load)?;
    let others = peers
        .iter()
        .zip(&reached[1 + ours.len()..])
        .map(|(peer, it)| format!("{} {:.2}", peer.name, it.ratio));
    let others = others.collect::<Vec<_>>().join(", ");
    for ((what, _), it) in ours.iter().zip(&reached[1..]) {
        let row =
            Row::new(&format!("{}, {what}", load.name()), &others, it.ratio, BASELINE, Target::AtLeast(1.0));
        rows.push(row.with(&load.show(it.rate)));
    }
    Ok([reached[1], reached[reached.len() - 1]])
}

/// Measures published ports, VIPs and task-to-task traffic relative to plain routing.
pub fn versus_routing(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    on_one_cpu(async {
        let world = World::with_service(2, 1).await;
        let bare = Peer::bare(|routed| &routed.across).await?;
        let (routed, server, other) = (bare.routed(), world.task(1), &world.task(2).netns);
        serve(&server.netns)?;
        let port = |node: usize| NetPath::new(&world.client, world.nodes[node].address, PUBLISHED);
        let balancers = Peer::balancers(&["iptables", "nft", "haproxy", "nginx"], 0).await;
        let overlays = [Peer::bridge_and_vxlan().await?];
        let inside = [
            ("task to remote task", NetPath::new(other, server.address, TARGET)),
            ("VIP, remote backend", NetPath::new(other, VIP, TARGET)),
        ];
        for load in TCP {
            compare(rows, load, (&[("published port, local backend", port(0))], &routed.near, &balancers))?;
            compare(rows, load, (&[("published port, remote backend", port(1))], &routed.far, &[]))?;
            let [ours, bridge] = compare(rows, load, (&inside, &routed.across, &overlays))?;
            if load == Load::Requests {
                rows.push(Row::new(
                    "round-trip time, task to remote task",
                    "",
                    bridge.ratio / ours.ratio,
                    "× bridge + VXLAN",
                    Target::AtMost(0.8),
                ));
            }
        }
        compare(rows, Load::Datagrams, (&inside, &routed.across, &overlays)).map(drop)
    })
}

/// Measures how much mesh slows down traffic that is not its own: that of host processes, and routed packets.
pub fn foreign(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    on_one_cpu(async {
        let (world, bare) = (World::with_service(2, 1).await, Peer::bare(|routed| &routed.host).await?);
        let nodes = [bare.routed(), &Routed::through(&world).await?];
        for load in TCP.into_iter().chain([Load::Datagrams]) {
            for (what, paths) in [
                ("server on the node", nodes.map(|it| &it.host)),
                ("loopback", nodes.map(|it| &it.loopback)),
                ("routed through two nodes", nodes.map(|it| &it.across)),
            ] {
                let (label, reached) = (format!("{}, {what}", load.name()), rates(&paths, load)?[1]);
                let row = Row::new(&label, "", reached.ratio, BASELINE, Target::AtLeast(0.95));
                rows.push(row.with(&load.show(reached.rate)));
            }
        }
        Ok(())
    })
}

/// Measures the cost of a feature. `paths` are the baseline without mesh, mesh without the feature, and mesh with it.
///
/// Returns two rows for the last path. The first is relative to the baseline, and shows `others` for comparison. The
/// second is relative to mesh without the feature, has the given `unit`, and should reach `target`.
pub fn feature_cost(
    paths: [&NetPath; 3],
    load: Load,
    others: &str,
    unit: &str,
    target: f64,
) -> Result<[Row; 2], BenchError> {
    let reached = rates(&paths, load)?[2];
    Ok([
        Row::without_target(load.name(), others, reached.ratio, BASELINE).with(&load.show(reached.rate)),
        Row::new(load.name(), "", reached.ratio_to_previous, unit, Target::AtLeast(target)),
    ])
}

/// Measures the throughput to a VIP on another node with and without the service map's counters.
pub fn metrics(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    on_one_cpu(async {
        let mut worlds = [World::with_service(2, 1).await, World::with_service(2, 1).await];
        for node in &mut worlds[0].nodes {
            node.traffic_metrics = false;
            node.dataplane = None;
            node.open().await;
        }
        worlds[0].apply().await;
        worlds.iter().try_for_each(|world| serve(&world.task(1).netns))?;
        let [off, on] = worlds.each_ref().map(|world| NetPath::new(&world.task(2).netns, VIP, TARGET));
        let bare = Peer::bare(|routed| &routed.across).await?;
        for load in TCP {
            rows.extend(feature_cost([&bare.path, &off, &on], load, "", "× metrics off", 0.97)?);
        }
        Ok(())
    })
}

/// Measures the CPU time of the client, the server and both ends of the tunnel, relative to the plaintext overlay.
pub fn encrypted(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    on_one_cpu(async {
        let mut worlds = [World::with_service(2, 1).await, World::with_service(2, 1).await];
        let tunnels = worlds[1].encrypt().await;
        tunnels[0].configure(&worlds[1].keys(0, &[1], &[2]));
        tunnels[1].configure(&worlds[1].keys(1, &[2], &[1]));
        worlds.iter().try_for_each(|world| serve(&world.task(1).netns))?;
        let [off, on] = worlds.each_ref().map(|world| NetPath::new(&world.task(2).netns, VIP, TARGET));
        let peer = Peer::wireguard_go().await.inspect_err(|error| println!("skipping wireguard-go: {error}"));
        let paths: Vec<_> = [&off, &on].into_iter().chain(peer.iter().map(|peer| &peer.path)).collect();
        for (load, target) in
            [(Load::Concurrent, 1.7), (Load::Requests, 5.0), (Load::Connections, 3.9), (Load::Stream, 8.4)]
        {
            let reached = rates(&paths, load)?;
            let other = reached.get(2).map(|it| format!("{:.2}", it.ratio.recip())).unwrap_or_default();
            let row = Row::new(
                load.name(),
                &other,
                reached[1].ratio.recip(),
                "× plaintext CPU",
                Target::AtMost(target),
            );
            rows.push(row.with(&format!(
                "{} against {}",
                load.show(reached[1].rate),
                load.show(reached[0].rate)
            )));
        }
        Ok(())
    })
}
