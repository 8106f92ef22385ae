//! Traffic through the mesh, beside plain routing through the same nodes and beside what others reach.

use std::net::Ipv4Addr;

use super::Failed;
use super::load::{Load, Reached, Way, rates, serve};
use super::network_tests::world::{PUBLISHED, TARGET, VIP, VNI, World};
use super::peers::{Peer, Routed};
use super::table::{Row, Target};
use super::world::stay_on_one_cpu;

const TCP: [Load; 3] = [Load::Connections, Load::Requests, Load::Stream];

/// Runs a part with everything that it starts on one processor.
pub fn on_one_cpu(part: impl Future<Output = Result<(), Failed>>) -> Result<(), Failed> {
    let runtime = tokio::runtime::Runtime::new()?;
    stay_on_one_cpu();
    runtime.block_on(part)
}

/// Ways of the mesh with their names, the routed way that is as long, and who else offers it.
type Contest<'a> = (&'a [(&'a str, Way)], &'a Way, &'a [Peer]);

/// Adds a row for each of our ways; gives what the first of them and the last peer have reached.
fn compare(
    rows: &mut Vec<Row>,
    load: Load,
    (ours, routed, peers): Contest<'_>,
) -> Result<[Reached; 2], Failed> {
    let ways =
        [routed].into_iter().chain(ours.iter().map(|(_, way)| way)).chain(peers.iter().map(|peer| &peer.way));
    let reached = rates(&ways.collect::<Vec<_>>(), load)?;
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
            "× routed",
            Target::AtLeast(1.0),
        );
        rows.push(row.with(&load.show(it.rate)));
    }
    Ok([reached[1], reached[reached.len() - 1]])
}

/// Measures every way through the mesh.
pub fn beside_routing(rows: &mut Vec<Row>) -> Result<(), Failed> {
    on_one_cpu(async {
        let world = World::with_service(2, 1).await;
        let (routed, server, other) = (Routed::through(&world).await?, world.task(1), &world.task(2).netns);
        serve(&server.netns)?;
        let port = |node: usize| Way::new(&world.client, world.nodes[node].address, PUBLISHED);
        let mut balancers = vec![Peer::bare(|routed| &routed.near).await?];
        balancers.extend(Peer::balancers(&["iptables", "nft", "haproxy", "nginx"], 0).await);
        let routers = [Peer::bare(|routed| &routed.far).await?];
        let overlays = [Peer::bare(|routed| &routed.across).await?, Peer::bridge_and_vxlan().await?];
        let inside = [
            ("task to task elsewhere", Way::new(other, server.address, TARGET)),
            ("through a virtual address", Way::new(other, VIP, TARGET)),
        ];
        for load in TCP {
            compare(rows, load, (&[("published port, backend here", port(0))], &routed.near, &balancers))?;
            compare(rows, load, (&[("published port, backend elsewhere", port(1))], &routed.far, &routers))?;
            let [ours, bridge] = compare(rows, load, (&inside, &routed.across, &overlays))?;
            if load == Load::Requests {
                rows.push(Row::new(
                    "round trip, task to task elsewhere",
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

/// Two tasks of one node through a virtual address, beside two processes of one task.
pub fn joined_sockets(rows: &mut Vec<Row>) -> Result<(), Failed> {
    on_one_cpu(async {
        let mut world = World::with_service(1, 1).await;
        for id in [2, 3] {
            world.add_task(id.into(), 0, VNI, Ipv4Addr::new(10, 0, 1, 10 + id));
        }
        world.joined = [1, 2].into();
        world.apply().await;
        serve(&world.task(1).netns)?;
        let ways = [(1, Ipv4Addr::LOCALHOST), (2, VIP), (3, VIP)]
            .map(|(id, to)| Way::new(&world.task(id).netns, to, TARGET));
        for load in TCP {
            let reached = rates(&ways.each_ref(), load)?;
            let (ours, others) = (reached[1], format!("not joined {:.2}", reached[2].ratio));
            let row = match load {
                Load::Requests => {
                    Row::new(load.name(), &others, ours.ratio, "× loopback", Target::AtLeast(1.8))
                }
                _ => Row::figure(load.name(), &others, ours.ratio, "× loopback"),
            };
            rows.push(row.with(&load.show(ours.rate)));
        }
        Ok(())
    })
}

/// An encrypted network beside one in clear. Both nodes share all processors.
pub fn encrypted(rows: &mut Vec<Row>) -> Result<(), Failed> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let mut worlds = [World::with_service(2, 1).await, World::with_service(2, 1).await];
        let tunnels = worlds[1].encrypt().await;
        tunnels[0].configure(&worlds[1].keys(0, &[1], &[2]));
        tunnels[1].configure(&worlds[1].keys(1, &[2], &[1]));
        worlds.iter().try_for_each(|world| serve(&world.task(1).netns))?;
        let ways = worlds.each_ref().map(|world| Way::new(&world.task(2).netns, VIP, TARGET));
        for load in TCP {
            let reached = rates(&ways.each_ref(), load)?;
            let row = Row::new(
                load.name(),
                &load.show(reached[0].rate),
                reached[1].ratio,
                "× in clear",
                Target::AtLeast(0.5),
            );
            rows.push(row.with(&load.show(reached[1].rate)));
        }
        Ok(())
    })
}
