//! Compares the throughput of the mesh with plain routing through the same nodes, and with other load balancers and
//! overlays.

use super::BenchError;
use super::load::{Load, NetPath, Throughput, rates, serve};
use super::network_tests::world::{PUBLISHED, TARGET, VIP, World};
use super::peers::{Peer, Routed};
use super::table::{Row, Target};
use super::world::stay_on_one_cpu;

const TCP: [Load; 3] = [Load::Connections, Load::Requests, Load::Stream];

/// Runs `part` pinned to one CPU. Threads and processes that it starts inherit the affinity.
pub fn on_one_cpu(part: impl Future<Output = Result<(), BenchError>>) -> Result<(), BenchError> {
    let runtime = tokio::runtime::Runtime::new()?;
    stay_on_one_cpu();
    runtime.block_on(part)
}

/// The network paths that a benchmark compares. The first element holds the named paths through the mesh. The second is
/// a baseline that uses plain routing through the same nodes. The third holds other load balancers or overlays.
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
        let row = Row::new(
            &format!("{}, {what}", load.name()),
            &others,
            it.ratio,
            "× plain routing",
            Target::AtLeast(1.0),
        );
        rows.push(row.with(&load.show(it.rate)));
    }
    Ok([reached[1], reached[reached.len() - 1]])
}

/// Measures published ports, VIPs and task-to-task traffic relative to plain routing.
pub fn versus_routing(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    on_one_cpu(async {
        let world = World::with_service(2, 1).await;
        let (routed, server, other) = (Routed::through(&world).await?, world.task(1), &world.task(2).netns);
        serve(&server.netns)?;
        let port = |node: usize| NetPath::new(&world.client, world.nodes[node].address, PUBLISHED);
        let mut balancers = vec![Peer::bare(|routed| &routed.near).await?];
        balancers.extend(Peer::balancers(&["iptables", "nft", "haproxy", "nginx"], 0).await);
        let routers = [Peer::bare(|routed| &routed.far).await?];
        let overlays = [Peer::bare(|routed| &routed.across).await?, Peer::bridge_and_vxlan().await?];
        let inside = [
            ("task to remote task", NetPath::new(other, server.address, TARGET)),
            ("VIP, remote backend", NetPath::new(other, VIP, TARGET)),
        ];
        for load in TCP {
            compare(rows, load, (&[("published port, local backend", port(0))], &routed.near, &balancers))?;
            compare(rows, load, (&[("published port, remote backend", port(1))], &routed.far, &routers))?;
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
        let routed = Routed::through(&worlds[1]).await?;
        for load in TCP {
            let (reached, versus_routing) =
                (rates(&[&off, &on], load)?[1], rates(&[&routed.across, &on], load)?[1]);
            let reference = format!("{:.2}", versus_routing.ratio);
            let row =
                Row::new(load.name(), &reference, reached.ratio, "× metrics off", Target::AtLeast(0.97));
            rows.push(row.with(&load.show(reached.rate)));
        }
        Ok(())
    })
}

/// Measures an encrypted overlay network relative to an unencrypted one. Both nodes share all CPUs.
pub fn encrypted(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let mut worlds = [World::with_service(2, 1).await, World::with_service(2, 1).await];
        let tunnels = worlds[1].encrypt().await;
        tunnels[0].configure(&worlds[1].keys(0, &[1], &[2]));
        tunnels[1].configure(&worlds[1].keys(1, &[2], &[1]));
        worlds.iter().try_for_each(|world| serve(&world.task(1).netns))?;
        let paths = worlds.each_ref().map(|world| NetPath::new(&world.task(2).netns, VIP, TARGET));
        for load in TCP {
            let reached = rates(&paths.each_ref(), load)?;
            let row = Row::new(
                load.name(),
                &load.show(reached[0].rate),
                reached[1].ratio,
                "× unencrypted",
                Target::AtLeast(0.5),
            );
            rows.push(row.with(&load.show(reached[1].rate)));
        }
        Ok(())
    })
}
