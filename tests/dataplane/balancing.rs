//! Tests how the load balancer selects backends. Also tests how a node finds the backend of an existing connection
//! after losing the connection's conntrack entry.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use aya::maps::HashMap;
use mesh_abi::Be32;
use mesh_abi::conntrack::{Flow, FlowKey, Kind};
use mesh_abi::map::{FLOW_MAPS, NODE_ADDRESSES};
use mesh_abi::net::NodeAddress;
use mesh_dataplane::desired::{Balancing, EndpointId, IngressReply, Method};
use mesh_dataplane::netlink::Netlink;
use mesh_dataplane::uplinks;

use crate::traffic::{EchoConnection, tcp, tcp_from, tcp_server};
use crate::world::{Node, PUBLISHED, TARGET, VNI, World, shell};

/// Creates three nodes and spreads TCP servers across them. `tasks` is the number of servers. All servers are backends
/// of one published port.
async fn world(tasks: u8, balancing: Balancing) -> World {
    let mut world = World::with_service(3, 3).await;
    for id in 4..=tasks {
        world.add_task(
            id.into(),
            usize::from(id - 1) % 3,
            VNI,
            Ipv4Addr::new(10, 0, 1, 10 + id),
        );
    }
    world.published[0].balancing = balancing;
    set_backends(&mut world, 1..=tasks.into()).await;
    for task in &world.tasks {
        tcp_server(&task.netns, TARGET, &task.id.to_string());
    }
    world
}

/// Makes `backends` the active backends of the published TCP port. All other tasks become inactive, so they receive no
/// new connections.
async fn set_backends(world: &mut World, backends: impl IntoIterator<Item = EndpointId>) {
    world.vips.clear();
    world.published.truncate(1);
    let port = &mut world.published[0];
    port.backends = backends.into_iter().collect();
    port.inactive = world
        .tasks
        .iter()
        .map(|task| task.id)
        .filter(|id| !port.backends.contains(id))
        .collect();
    world.apply().await;
}

fn connect(world: &World, to: Ipv4Addr, count: usize) -> Vec<EchoConnection> {
    (0..count)
        .map(|_| tcp(&world.client, (to, PUBLISHED)).unwrap())
        .collect()
}

#[track_caller]
fn assert_all_alive(connections: &mut [EchoConnection]) {
    for connection in connections {
        assert!(connection.echo(100).unwrap(), "to {}", connection.name);
    }
}

/// Deletes the conntrack entries on `node` that match `which`.
pub fn forget(node: &Node, which: fn(&Flow) -> bool) {
    for name in FLOW_MAPS {
        let mut map: HashMap<_, FlowKey, Flow> = node.map(name).try_into().unwrap();
        let found = map.iter().flatten().filter(|(_, flow)| which(flow));
        for (key, _) in found.collect::<Vec<_>>() {
            map.remove(&key).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_survive_backend_update_after_conntrack_entries_are_lost() {
    assert_connections_survive_update(None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn maglev_connections_survive_rolling_update() {
    assert_connections_survive_update(Some(Method::Maglev)).await;
}

async fn assert_connections_survive_update(method: Option<Method>) {
    let mut world = world(
        60,
        Balancing {
            method,
            affinity: false,
        },
    )
    .await;
    set_backends(&mut world, 28..=30).await;
    let mut connections = connect(&world, world.nodes[0].address, 100);
    for replaced in 0..=30 {
        forget(&world.nodes[0], |flow| flow.kind == Kind::Remote as u8);
        world.reply = if replaced % 2 == 0 {
            IngressReply::Through
        } else {
            IngressReply::Direct
        };
        set_backends(&mut world, replaced + 1..=replaced + 30).await;
        assert_all_alive(&mut connections);
    }
    assert!(
        connections
            .iter_mut()
            .all(|connection| connection.echo(200_000).unwrap())
    );
    assert!(world.nodes[1].packets("not-owned").await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_survive_adding_backend_on_unreachable_node() {
    let mut world = world(
        3,
        Balancing {
            method: Some(Method::Maglev),
            affinity: false,
        },
    )
    .await;
    set_backends(&mut world, [3]).await;
    let mut connections = connect(&world, world.nodes[0].address, 20);
    Netlink::open(&world.switch)
        .unwrap()
        .set_up("n1", false)
        .await
        .unwrap();
    set_backends(&mut world, [1, 3]).await;
    assert_all_alive(&mut connections);
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_survive_floating_ip_moving_between_nodes() {
    let world = world(3, Balancing::default()).await;
    let floating: ipnet::IpNet = "192.0.2.99/32".parse().unwrap();
    let mut connections = Vec::new();
    for node in &world.nodes {
        let netlink = Netlink::open(&node.netns).unwrap();
        netlink.add_address("eth0", floating).await.unwrap();
        // Resync before directing the client to this node. Until the dataplane knows the new address, the node's own
        // TCP stack would answer a client's delayed ACK with an RST.
        node.dataplane().resync().await.unwrap();
        let mac = netlink.link("eth0").await.unwrap().mac.unwrap();
        Netlink::open(&world.client)
            .unwrap()
            .set_neighbour("eth0", floating.addr(), mac)
            .await
            .unwrap();
        assert_all_alive(&mut connections);
        connections.extend(connect(&world, Ipv4Addr::new(192, 0, 2, 99), 6));
        assert_all_alive(&mut connections);
        netlink.delete_address("eth0", floating).await.unwrap();
        node.dataplane().resync().await.unwrap();
    }
}

/// Runs `ip` on every node, and waits until each node has noticed that it has gained or lost `address`.
async fn configure_all(world: &World, arguments: &str, address: Ipv4Addr, is_own: bool) {
    for node in &world.nodes {
        shell(&node.netns, &format!("ip {arguments} dev eth0")).unwrap();
        let own: HashMap<_, Be32, NodeAddress> = node.map(NODE_ADDRESSES).try_into().unwrap();
        let noticed = async {
            while own.get(&address.into(), 0).is_ok() != is_own {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), noticed)
            .await
            .expect(arguments);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn floating_address_on_every_node_serves_published_port() {
    let world = world(
        3,
        Balancing {
            method: Some(Method::RoundRobin),
            affinity: false,
        },
    )
    .await;
    let floating = Ipv4Addr::new(198, 51, 100, 3);
    for add in [
        "address add 198.51.100.3/32",
        "route add local 198.51.100.3",
        "route add local 198.51.100.0/30",
    ] {
        configure_all(&world, add, floating, true).await;
        let mut connections = Vec::new();
        for node in &world.nodes {
            shell(
                &world.client,
                &format!("ip route replace {floating} via {}", node.address),
            )
            .unwrap();
            connections.extend(connect(&world, floating, 3));
            assert_all_alive(&mut connections);
        }
        for netns in [&world.nodes[0].netns, &world.task(1).netns] {
            assert_all_alive(&mut [(); 3].map(|()| tcp(netns, (floating, PUBLISHED)).unwrap()));
        }
        configure_all(&world, &add.replace(" add ", " delete "), floating, false).await;
    }
}

#[tokio::test]
async fn loopback_and_catch_all_routes_are_not_floating_addresses() {
    let world = World::new(1).await;
    let node = &world.nodes[0];
    for route in [
        "127.0.0.9",
        "169.254.1.1",
        "10.0.0.0/26",
        "203.0.113.2 table 100",
        "203.0.113.1",
    ] {
        shell(&node.netns, &format!("ip route add local {route} dev lo")).unwrap();
    }
    let found = uplinks::find(&Netlink::open(&node.netns).unwrap(), &[], node.address.into())
        .await
        .unwrap();
    assert_eq!(
        found.addresses,
        [node.address, Ipv4Addr::new(203, 0, 113, 1)].into()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn maglev_remaps_few_flows_on_backend_removal() {
    let mut world = world(
        5,
        Balancing {
            method: Some(Method::Maglev),
            affinity: false,
        },
    )
    .await;
    let backends = |world: &World| -> Vec<String> {
        let backend = |port| {
            let connection = tcp_from(&world.client, port, (world.nodes[0].address, PUBLISHED)).unwrap();
            socket2::SockRef::from(connection.stream())
                .set_linger(Some(Duration::ZERO))
                .unwrap();
            connection.name
        };
        (20_000..20_100).map(backend).collect()
    };
    let before = backends(&world);
    world.nodes.iter().for_each(|node| forget(node, |_| true));
    set_backends(&mut world, 2..=5).await;
    let moved = before
        .iter()
        .zip(backends(&world))
        .filter(|(old, new)| *old != new && *old != "1")
        .count();
    assert!(moved <= 3 && BTreeSet::from_iter(before).len() == 5, "{moved}");
}

#[tokio::test(flavor = "multi_thread")]
async fn least_connections_prefers_less_loaded_backend() {
    let mut world = world(
        3,
        Balancing {
            method: Some(Method::LeastConnections),
            affinity: false,
        },
    )
    .await;
    set_backends(&mut world, [1, 2]).await;
    // Stop the garbage collector, whose periodic recount can overwrite the programs' counts with older ones.
    world.nodes[0].dataplane = None;
    let (kept, mut closed): (Vec<_>, Vec<_>) = connect(&world, world.nodes[0].address, 40)
        .into_iter()
        .partition(|connection| connection.name == "1");
    for connection in &mut closed {
        connection.stream().shutdown(std::net::Shutdown::Write).unwrap();
        std::io::copy(connection, &mut std::io::sink()).unwrap();
    }
    assert!(
        connect(&world, world.nodes[0].address, 8)
            .iter()
            .all(|connection| connection.name == "2")
    );
    drop(kept);
}

#[tokio::test(flavor = "multi_thread")]
async fn affinity_keeps_client_on_one_backend_until_that_backend_drains() {
    let mut world = world(
        12,
        Balancing {
            method: None,
            affinity: true,
        },
    )
    .await;
    let only_backend = |world: &World| {
        let connections = world
            .nodes
            .iter()
            .flat_map(|node| connect(world, node.address, 4));
        let mut names: BTreeSet<String> = connections.map(|connection| connection.name).collect();
        assert_eq!(names.len(), 1);
        names.pop_first().unwrap().parse::<EndpointId>().unwrap()
    };
    let first = only_backend(&world);
    set_backends(&mut world, (1..=12).filter(|id| *id != first)).await;
    let second = only_backend(&world);
    set_backends(&mut world, 1..=12).await;
    assert!(second != first && only_backend(&world) == second);
}
