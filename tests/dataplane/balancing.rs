//! Which backend gets a connection, and who finds it again.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use aya::maps::HashMap;
use mesh_abi::conntrack::{Flow, FlowKey, Kind};
use mesh_abi::map::FLOW_MAPS;
use mesh_dataplane::desired::{Balancing, EndpointId, IngressReply, Method};
use mesh_dataplane::netlink::Netlink;

use crate::traffic::{Greeted, tcp, tcp_from, tcp_server};
use crate::world::{Node, PUBLISHED, TARGET, VNI, World};

/// Three nodes, and so many tasks on them in turns, which serve.
async fn world(tasks: u8, balancing: Balancing) -> World {
    let mut world = World::with_service(3, 3).await;
    for id in 4..=tasks {
        world.add_task(id.into(), usize::from(id - 1) % 3, VNI, Ipv4Addr::new(10, 0, 1, 10 + id));
    }
    world.published[0].balancing = balancing;
    send_to(&mut world, 1..=tasks.into()).await;
    for task in &world.tasks {
        tcp_server(&task.netns, TARGET, &task.id.to_string());
    }
    world
}

/// These tasks get new connections; the others drain.
async fn send_to(world: &mut World, backends: impl IntoIterator<Item = EndpointId>) {
    world.vips.clear();
    world.published.truncate(1);
    let port = &mut world.published[0];
    port.backends = backends.into_iter().collect();
    port.inactive = world.tasks.iter().map(|task| task.id).filter(|id| !port.backends.contains(id)).collect();
    world.apply().await;
}

fn connect(world: &World, to: Ipv4Addr, count: usize) -> Vec<Greeted> {
    (0..count).map(|_| tcp(&world.client, (to, PUBLISHED)).unwrap()).collect()
}

#[track_caller]
fn all_live(connections: &mut [Greeted]) {
    for connection in connections {
        assert!(connection.echo(100).unwrap(), "to {}", connection.name);
    }
}

/// Has a node forget such flows.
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
async fn connections_live_through_an_update_while_their_receiving_node_forgets_them() {
    connections_live_through_an_update(None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_that_go_by_maglev_live_through_an_update() {
    connections_live_through_an_update(Some(Method::Maglev)).await;
}

async fn connections_live_through_an_update(method: Option<Method>) {
    let mut world = world(60, Balancing { method, affinity: false }).await;
    send_to(&mut world, 28..=30).await;
    let mut connections = connect(&world, world.nodes[0].address, 100);
    for replaced in 0..=30 {
        forget(&world.nodes[0], |flow| flow.kind == Kind::Remote as u8);
        world.reply = if replaced % 2 == 0 { IngressReply::Through } else { IngressReply::Direct };
        send_to(&mut world, replaced + 1..=replaced + 30).await;
        all_live(&mut connections);
    }
    assert!(connections.iter_mut().all(|connection| connection.echo(200_000).unwrap()));
    assert!(world.nodes[1].packets("not-owned").await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_node_holds_up_no_search_for_the_connections_of_another() {
    let mut world = world(3, Balancing { method: Some(Method::Maglev), affinity: false }).await;
    send_to(&mut world, [3]).await;
    let mut connections = connect(&world, world.nodes[0].address, 20);
    Netlink::open(&world.switch).unwrap().set_up("n1", false).await.unwrap();
    send_to(&mut world, [1, 3]).await;
    all_live(&mut connections);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_comes_in_by_another_node_in_the_middle_of_its_connections() {
    let world = world(3, Balancing::default()).await;
    let floating: ipnet::IpNet = "192.0.2.99/32".parse().unwrap();
    let mut connections = Vec::new();
    for node in &world.nodes {
        let netlink = Netlink::open(&node.netns).unwrap();
        netlink.add_address("eth0", floating).await.unwrap();
        let mac = netlink.link("eth0").await.unwrap().mac.unwrap();
        Netlink::open(&world.client).unwrap().set_neighbour("eth0", floating.addr(), mac).await.unwrap();
        node.dataplane().resync().await.unwrap();
        all_live(&mut connections);
        connections.extend(connect(&world, Ipv4Addr::new(192, 0, 2, 99), 6));
        all_live(&mut connections);
        netlink.delete_address("eth0", floating).await.unwrap();
        node.dataplane().resync().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn maglev_moves_hardly_any_flow_of_the_backends_that_stay() {
    let mut world = world(5, Balancing { method: Some(Method::Maglev), affinity: false }).await;
    let backends = |world: &World| -> Vec<String> {
        let backend = |port| {
            let connection = tcp_from(&world.client, port, (world.nodes[0].address, PUBLISHED)).unwrap();
            socket2::SockRef::from(connection.stream()).set_linger(Some(std::time::Duration::ZERO)).unwrap();
            connection.name
        };
        (20_000..20_100).map(backend).collect()
    };
    let before = backends(&world);
    world.nodes.iter().for_each(|node| forget(node, |_| true));
    send_to(&mut world, 2..=5).await;
    let moved = before.iter().zip(backends(&world)).filter(|(old, new)| *old != new && *old != "1").count();
    assert!(moved <= 3 && BTreeSet::from_iter(before).len() == 5, "{moved}");
}

#[tokio::test(flavor = "multi_thread")]
async fn least_connections_fill_up_the_backend_that_has_fewer() {
    let mut world = world(3, Balancing { method: Some(Method::LeastConnections), affinity: false }).await;
    send_to(&mut world, [1, 2]).await;
    let (kept, mut closed): (Vec<_>, Vec<_>) = connect(&world, world.nodes[0].address, 40)
        .into_iter()
        .partition(|connection| connection.name == "1");
    for connection in &mut closed {
        connection.stream().shutdown(std::net::Shutdown::Write).unwrap();
        std::io::copy(connection, &mut std::io::sink()).unwrap();
    }
    assert!(connect(&world, world.nodes[0].address, 8).iter().all(|connection| connection.name == "2"));
    drop(kept);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_stays_with_its_backend_on_every_node_until_that_leaves() {
    let mut world = world(12, Balancing { method: None, affinity: true }).await;
    let only_backend = |world: &World| {
        let connections = world.nodes.iter().flat_map(|node| connect(world, node.address, 4));
        let mut names: BTreeSet<String> = connections.map(|connection| connection.name).collect();
        assert_eq!(names.len(), 1);
        names.pop_first().unwrap().parse::<EndpointId>().unwrap()
    };
    let first = only_backend(&world);
    send_to(&mut world, (1..=12).filter(|id| *id != first)).await;
    let second = only_backend(&world);
    send_to(&mut world, 1..=12).await;
    assert!(second != first && only_backend(&world) == second);
}
