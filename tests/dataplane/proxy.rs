//! Tests the paths through the request proxy's namespace on the first node, with an echo server in place of the proxy.
//! Task 1 is on that node, and task 2 is on the second node.

use std::io::ErrorKind;
use std::net::SocketAddrV4;
use std::time::Instant;

use mesh_dataplane::desired::{Proxied, REQUEST_PROXY_PORT};
use mesh_dataplane::netns::Netns;
use mesh_policy::Label;

use crate::traffic::{EchoConnection, tcp, tcp_bound, tcp_from, tcp_server};
use crate::world::{TARGET, VIP, World};

async fn cluster(backend: u32) -> World {
    let mut world = World::with_service(2, 0).await;
    (world.vips[0].service, world.vips[0].backends) = (format!("task{backend}"), [backend].into());
    tcp_server(&world.task(backend).netns, TARGET, "task");
    world
}

/// Marks the VIP's port as proxied, and returns the proxy's namespace.
async fn steer(world: &mut World) -> Netns {
    world.vips[0].proxied = Some(Proxied {
        ports: [TARGET].into(),
        policy: world.policies.get(&2).cloned(),
    });
    world.apply().await;
    Netns::open(&world.nodes[0].dataplane().request_proxy_netns()).unwrap()
}

fn call(world: &World) -> std::io::Result<EchoConnection> {
    tcp(&world.task(1).netns, (VIP, TARGET))
}

/// Connects from the proxy to `backend` as task 1.
fn forward(world: &World, proxy: &Netns, backend: u32) -> EchoConnection {
    let alias = world.nodes[0].dataplane().proxy_aliases().borrow().callers[&1].outbound;
    tcp_bound(
        proxy,
        SocketAddrV4::new(alias, 0),
        (world.task(backend).address, TARGET),
    )
    .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn proxied_connections_survive_restart_and_label_removal() {
    let mut world = cluster(1).await;
    let devices = world.nodes[0].devices().await;
    let proxy = steer(&mut world).await;
    let plain = call(&world).unwrap();
    tcp_server(&proxy, REQUEST_PROXY_PORT, "proxy");
    let mut open = [plain, call(&world).unwrap(), forward(&world, &proxy, 1)];
    assert_eq!(
        open.each_ref().map(|it| it.name.as_str()),
        ["task", "proxy", "task"]
    );
    let aliases = world.nodes[0].dataplane().proxy_aliases().borrow().clone();
    assert_eq!(open[1].seen.ip(), aliases.callers[&1].inbound);

    world.nodes[0].dataplane = None;
    world.nodes[0].open().await;
    let dataplane = world.nodes[0].dataplane();
    assert_eq!(
        dataplane.apply(world.state(0)).await.unwrap(),
        mesh_dataplane::Report::default()
    );
    assert_eq!(*dataplane.proxy_aliases().borrow(), aliases);
    assert_eq!(call(&world).unwrap().name, "proxy");

    let mut draining = world.state(0);
    draining.vips[0].proxied = None;
    dataplane.apply(draining.clone()).await.unwrap();
    assert!(open.iter_mut().all(|it| it.echo(100_000).unwrap()));
    assert_eq!(
        [call(&world).unwrap().name, forward(&world, &proxy, 1).name],
        ["task"; 2]
    );

    draining.request_proxy = false;
    dataplane.apply(draining).await.unwrap();
    assert_eq!(open[1].echo(1).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert!(!dataplane.request_proxy_netns().exists());
    assert_eq!(world.nodes[0].devices().await, devices);
}

#[tokio::test(flavor = "multi_thread")]
async fn proxied_connections_appear_as_callers_own_until_revoked() {
    let mut world = cluster(2).await;
    world.set_policy(1, Label::Allow, "none");
    world.set_policy(2, Label::Allow, "task1");
    let proxy = steer(&mut world).await;
    tcp_server(&proxy, REQUEST_PROXY_PORT, "proxy");
    let mut readers = [0, 1].map(|node| world.nodes[node].dataplane().edge_reader().unwrap().unwrap());
    let mut open = [call(&world).unwrap(), forward(&world, &proxy, 2)];
    assert!(open.iter_mut().all(|it| it.echo(1_000_000).unwrap()));
    let [caller, backend] = [1, 2].map(|id| world.task(id).address);
    assert_eq!(open[1].seen.ip(), caller);

    let flows = world.nodes[0].dataplane().flows_where(9, |_| true).unwrap();
    let mut ends: Vec<_> = flows
        .iter()
        .map(|it| [it.path.client, it.path.frontend, it.path.backend].map(|end| end.ip()))
        .collect();
    ends.sort_unstable();
    assert_eq!(ends, [[caller, VIP, VIP], [caller, backend, backend]]);
    assert!(
        readers
            .iter_mut()
            .all(|it| it.read(Instant::now()).unwrap().is_empty())
    );
    let gauges: Vec<_> = readers[0]
        .gauges()
        .unwrap()
        .iter()
        .map(|it| (it.edge.port, it.counts.open))
        .collect();
    assert_eq!(gauges, [(TARGET, 1), (0, 1)]);

    world.set_policy(2, Label::Allow, "none");
    steer(&mut world).await;
    assert_eq!(
        open.map(|mut it| it.echo(1).unwrap_err().kind()),
        [ErrorKind::ConnectionReset; 2]
    );
    // An ephemeral port could be that of the revoked connection, whose entry makes the first node deny the SYN.
    let refused = tcp_from(&world.task(1).netns, 1000, (VIP, TARGET));
    assert_eq!(
        refused.map(drop).unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
    let denied = readers.map(|mut it| {
        it.read(Instant::now())
            .unwrap()
            .iter()
            .map(|it| it.counts.denied)
            .sum::<u64>()
    });
    assert_eq!(denied, [0, 1]);
}
