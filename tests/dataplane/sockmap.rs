//! Tests sockmap redirect between tasks on the same node.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};

use crate::balancing::forget;
use crate::traffic::{NO_REPLY_TIMEOUT, TIMEOUT, tcp, tcp_from, tcp_server};
use crate::world::{TARGET, VIP, VNI, World, network};

/// Creates one node with three tasks. Sockmap redirect is enabled for tasks 1 and 2. Task 1 is the backend of the VIP.
pub async fn world() -> World {
    let mut world = World::with_service(1, 1).await;
    for id in [2, 3] {
        world.add_task(id.into(), 0, VNI, Ipv4Addr::new(10, 0, 1, 10 + id));
    }
    world.joined = [1, 2].into();
    world.apply().await;
    assert_eq!(status(&world).await, "on");
    world
}

async fn status(world: &World) -> String {
    world.nodes[0].dataplane().socket_lb_status().await.borrow().clone().unwrap_or_default()
}

fn connected(world: &World) -> (TcpStream, TcpStream) {
    let listener = world.task(1).netns.run(|| TcpListener::bind(("::", TARGET))).unwrap().unwrap();
    let client = world.task(2).netns.run(|| TcpStream::connect((VIP, TARGET))).unwrap().unwrap();
    let server = listener.accept().unwrap().0;
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    (client, server)
}

#[tokio::test(flavor = "multi_thread")]
async fn sockmap_redirects_and_counts_traffic_of_tasks_that_opt_in() {
    let world = world().await;
    let (node, server) = (&world.nodes[0], world.task(1));
    tcp_server(&server.netns, TARGET, "1");
    for (from, to, writes) in [(2, VIP, 200), (2, server.address, 200), (1, VIP, 200), (3, VIP, 0)] {
        let mut connection = tcp(&world.task(from).netns, (to, TARGET)).unwrap();
        let before = node.packets("socket").await;
        assert!((0..100).all(|_| connection.echo(100).unwrap()));
        assert_eq!(node.packets("socket").await - before, writes, "from {from} to {to}");
        let flows =
            node.dataplane().flows_where(1, |flow| connection.local == flow.path.client.into()).unwrap();
        assert_eq!(flows[0].figures.unwrap().sent, 10_000);
        assert!(connection.echo(50_000_000).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sockmap_applies_backpressure_and_survives_daemon_restart() {
    let mut world = world().await;
    let (mut client, mut server) = connected(&world);
    let (pattern, mut written) = ((0..251).collect::<Vec<u8>>().repeat(100_000), 0);
    let before = world.nodes[0].packets("socket").await;
    client.set_nonblocking(true).unwrap();
    loop {
        match client.write(&pattern[written..][..50_000]) {
            Ok(length) => written += length,
            Err(error) => break assert_eq!(error.kind(), ErrorKind::WouldBlock),
        }
    }
    assert!(world.nodes[0].packets("socket").await > before);
    for (is_allowed, expected) in [(true, "on"), (false, "off (meshd is configured with --socket-lb off)")] {
        (world.nodes[0].dataplane, world.nodes[0].socket_lb) = (None, is_allowed);
        world.nodes[0].open().await;
        world.apply().await;
        assert_eq!(status(&world).await, expected);
    }
    drop(client);
    let mut read = Vec::new();
    server.read_to_end(&mut read).unwrap();
    assert!(read == pattern[..written], "{} of {written}", read.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn sockmap_delivers_response_after_half_close() {
    let world = world().await;
    for answers_first in [false, true] {
        let (mut client, mut server) = connected(&world);
        client.write_all(b"question").unwrap();
        if !answers_first {
            client.shutdown(Shutdown::Write).unwrap();
        }
        server.read_exact(&mut [0; 8]).unwrap();
        server.write_all(b"answer").unwrap();
        drop(server);
        if answers_first {
            client.shutdown(Shutdown::Write).unwrap();
        }
        assert_eq!(std::io::read_to_string(client).unwrap(), "answer", "{answers_first}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sockmap_distinguishes_connections_that_have_same_addresses_in_different_networks() {
    let mut world = world().await;
    world.networks.insert(VNI + 1, network("10.0.1.0/24", "10.0.1.1"));
    for id in [1, 2] {
        world.add_task(10 + id, 0, VNI + 1, world.task(id).address);
        world.joined.insert(10 + id);
    }
    world.apply().await;
    let mut connections = [1, 11].map(|id| {
        tcp_server(&world.task(id).netns, TARGET, "any");
        tcp_from(&world.task(id + 1).netns, 40_000, (world.task(id).address, TARGET)).unwrap()
    });
    let before = world.nodes[0].packets("socket").await;
    assert!(connections.iter_mut().all(|connection| connection.echo(100).unwrap()));
    assert_eq!(world.nodes[0].packets("socket").await - before, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn sockmap_is_bypassed_when_receiver_has_too_many_unread_messages() {
    let world = world().await;
    let ((mut client, _server), before) = (connected(&world), world.nodes[0].packets("socket").await);
    (0..1_000).for_each(|_| client.write_all(b"x").unwrap());
    assert_eq!(world.nodes[0].packets("socket").await - before, mesh_abi::sockets::WRITES_MAX);
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_triggered_epoll_misses_no_data_when_sockmap_falls_back_to_tcp() {
    let world = world().await;
    let (mut client, server) = connected(&world);
    client.set_nodelay(true).unwrap();
    (0..130).for_each(|_| client.write_all(b"x").unwrap());
    server.set_nonblocking(true).unwrap();
    let mut server = tokio::io::BufReader::new(tokio::net::TcpStream::from_std(server).unwrap());
    tokio::time::timeout(TIMEOUT, tokio::io::AsyncReadExt::read_exact(&mut server, &mut [0; 130]))
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn sockmap_receive_queue_stays_bounded_with_small_tcp_segments() {
    let world = world().await;
    assert_queue_is_bounded(connected(&world));
    // Check the receive queue limit again, this time on a connection whose conntrack entries have been deleted. Connect
    // directly to the server task, because a connection through the VIP would break without those entries.
    let listener =
        world.task(1).netns.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 7000))).unwrap().unwrap();
    let to = (world.task(1).address, 7000);
    let client = world.task(2).netns.run(|| TcpStream::connect(to)).unwrap().unwrap();
    let (server, _) = listener.accept().unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    forget(&world.nodes[0], |_| true);
    assert_queue_is_bounded((client, server));
}

fn assert_queue_is_bounded((client, mut server): (TcpStream, TcpStream)) {
    client.set_nodelay(true).unwrap();
    client.set_write_timeout(Some(NO_REPLY_TIMEOUT)).unwrap();
    let send = |_: &u32| socket2::SockRef::from(&client).send_with_flags(b"x", nix::libc::MSG_EOR).is_ok();
    let written = (0..30_000).take_while(send).count();
    let mut all = vec![0; written];
    let waiting = server.read(&mut all).unwrap();
    assert!(waiting < 5_000, "{waiting} of {written}");
    server.read_exact(&mut all[waiting..]).unwrap();
}
