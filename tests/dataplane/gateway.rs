//! Tests the path from the HTTP gateway's namespace to tasks. The gateway and task 1 are on the first node, and task 2
//! is on the second node.

use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::time::Instant;

use mesh_dataplane::desired::{DesiredState, Encryption, Location, gateway_endpoint};
use mesh_dataplane::netns::Netns;
use mesh_policy::{GATEWAY, Label, Policy};

use crate::traffic::{ping, tcp, tcp_server};
use crate::world::{TARGET, VNI, World};

const SOURCE: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 100);

/// Returns the state of `node`, which believes that the node `home` has the gateway.
fn state(world: &World, node: usize, home: usize) -> DesiredState {
    let mut state = world.state(node);
    let mut gateway = state.endpoints[&world.tasks[home].id].clone();
    (gateway.address, gateway.service, gateway.encrypted) = (SOURCE.into(), Some(GATEWAY.to_owned()), false);
    if let Location::Local(local) = &mut gateway.location {
        (local.dns_client, local.policy) = (None, Some(Policy::of_routes(0, [])));
    }
    state.endpoints.insert(gateway_endpoint(SOURCE.into()), gateway);
    state
}

/// Applies the state on all nodes, and returns the gateway's namespace.
async fn apply(world: &World) -> Netns {
    for (index, node) in world.nodes.iter().enumerate() {
        node.dataplane().apply(state(world, index, 0)).await.unwrap();
    }
    Netns::open(&world.nodes[0].dataplane().gateway_netns()).unwrap()
}

async fn routed(nodes: u8) -> World {
    let mut world = World::with_service(nodes, 0).await;
    world.networks.get_mut(&VNI).unwrap().internal = true;
    for task in &world.tasks {
        world
            .policies
            .insert(task.id, Policy::of_routes(task.id.into(), [TARGET]));
        tcp_server(&task.netns, TARGET, "routed");
        tcp_server(&task.netns, 81, "private");
    }
    world
}

#[track_caller]
fn assert_refused(from: &Netns, to: (Ipv4Addr, u16)) {
    assert_eq!(
        tcp(from, to).map(drop).unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_gateway_reaches_routed_port_until_revoked() {
    let mut world = routed(2).await;
    let gateway = apply(&world).await;
    tcp_server(&gateway, TARGET, "gateway");
    for id in [1, 2] {
        let address = world.task(id).address;
        let mut open = tcp(&gateway, (address, TARGET)).unwrap();
        assert!(open.seen.ip() == SOURCE && open.echo(100_000).unwrap());
        assert_refused(&gateway, (address, 81));
        assert_refused(&world.task(3 - id).netns, (address, TARGET));
        assert_refused(&world.task(id).netns, (SOURCE, TARGET));
        world.policies.insert(id, Policy::of_routes(id.into(), []));
        apply(&world).await;
        open.echo(1).unwrap_err();
        world.set_policy(id, Label::Allow, "*");
        apply(&world).await;
        assert_refused(&gateway, (address, TARGET));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn service_map_ignores_gateway() {
    let world = routed(2).await;
    let gateway = apply(&world).await;
    let mut reader = world.nodes[0].dataplane().edge_reader().unwrap().unwrap();
    let mut open = [1, 2].map(|id| tcp(&gateway, (world.task(id).address, TARGET)).unwrap());
    assert!(open.iter_mut().all(|connection| connection.echo(1000).unwrap()));
    assert_refused(&gateway, (world.task(1).address, 81));
    assert!(reader.read(Instant::now()).unwrap().is_empty() && reader.gauges().unwrap().is_empty());
    assert_refused(&world.task(2).netns, (world.task(1).address, TARGET));
    assert_eq!(reader.read(Instant::now()).unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn other_node_cannot_pose_as_gateway() {
    let world = routed(3).await;
    assert!(ping(&apply(&world).await, SOURCE, world.task(2).address, 56));
    let rogue = world.nodes[2].dataplane();
    rogue.apply(state(&world, 2, 2)).await.unwrap();
    assert!(!ping(
        &Netns::open(&rogue.gateway_netns()).unwrap(),
        SOURCE,
        world.task(2).address,
        56
    ));
    assert!(world.nodes[1].drops("source-elsewhere").await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_task_exchanges_no_plaintext_with_gateway() {
    let mut world = routed(2).await;
    let tunnels = world.encrypt().await;
    tunnels[0].configure(&world.keys(0, &[1], &[2]));
    tunnels[1].configure(&world.keys(1, &[2], &[1]));
    let (gateway, address) = (apply(&world).await, world.task(2).address);
    assert!(tcp(&gateway, (address, TARGET)).unwrap().echo(100_000).unwrap());
    assert_refused(&gateway, (address, 81));
    for node in &world.nodes {
        assert_eq!(node.packets("overlay-out").await, 0);
    }
    world.encryption = Encryption::Unused;
    world.nodes[0]
        .dataplane()
        .apply(state(&world, 0, 0))
        .await
        .unwrap();
    assert!(!ping(&gateway, SOURCE, address, 56));
    assert!(world.nodes[1].drops("unencrypted").await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_namespace_survives_restart_until_unused() {
    let mut world = routed(1).await;
    let (path, devices) = (
        world.nodes[0].dataplane().gateway_netns(),
        world.nodes[0].devices().await,
    );
    let gateway = apply(&world).await;
    let mut open = tcp(&gateway, (world.task(1).address, TARGET)).unwrap();
    world.nodes[0].dataplane = None;
    world.nodes[0].open().await;
    assert_eq!(apply(&world).await.id().unwrap(), gateway.id().unwrap());
    assert!(open.echo(1000).unwrap());
    world.apply().await;
    assert!(!path.exists());
    assert_eq!(world.nodes[0].devices().await, devices);
    apply(&world).await;
    world.nodes[0].dataplane.take().unwrap().leave().await.unwrap();
    assert!(!path.exists());
}
