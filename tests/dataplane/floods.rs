//! Tests published ports under floods of packets with spoofed source addresses.

use std::net::{Ipv4Addr, SocketAddrV4};

use mesh_dataplane::desired::IngressReply;
use mesh_dataplane::netns::Netns;

use crate::traffic::{RawSocket, tcp, tcp_from, tcp_server};
use crate::world::{CLIENT, PUBLISHED, REQUEST_CAPACITY, TARGET, World};

/// Maximum number of connections kept open. Each uses two file descriptors.
const MAX_CONNECTIONS: usize = 200;

const SYN: u8 = 2;
const RST: u8 = 4;
const FIN_ACK: u8 = 0x11;
const PSH_ACK: u8 = 0x18;

/// Floods the published port on `node` with SYNs, and with ACKs that have guessed sequence numbers. All packets have
/// spoofed source addresses. The flood is large enough to overflow the conntrack map for unconfirmed flows.
fn flood(client: &Netns, node: Ipv4Addr) {
    let to = SocketAddrV4::new(node, PUBLISHED);
    let send = || -> std::io::Result<()> {
        let socket = RawSocket::new()?;
        for client in 0..REQUEST_CAPACITY + 1000 {
            let from = SocketAddrV4::new(Ipv4Addr::from_bits(0x0a63_0000 + client), 1024);
            socket.send_segment(from, to, [1000, 0], SYN)?;
            socket.send_segment(from, to, [1001, 0x7000_0000], PSH_ACK)?;
        }
        Ok(())
    };
    client.run(send).unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn existing_and_new_connections_work_during_spoofed_syn_flood() {
    let mut world = World::with_service(2, 2).await;
    for id in [1, 2] {
        tcp_server(&world.task(id).netns, TARGET, &id.to_string());
    }
    let nodes: Vec<Ipv4Addr> = world.nodes.iter().map(|node| node.address).collect();
    let mut idle = Vec::new();
    for reply in [IngressReply::Through, IngressReply::Direct] {
        world.reply = reply;
        world.apply().await;
        for node in nodes.repeat(5) {
            idle.push(tcp(&world.client, (node, PUBLISHED)).unwrap());
        }
    }
    let client = world.client.clone();
    std::thread::scope(|scope| {
        let floods = scope.spawn(|| nodes.iter().for_each(|node| flood(&client, *node)));
        while !floods.is_finished() {
            for node in &nodes {
                let connection = tcp(&client, (*node, PUBLISHED)).unwrap();
                if idle.len() < MAX_CONNECTIONS {
                    idle.push(connection);
                }
            }
        }
        floods.join().unwrap();
    });
    println!("{} connections", idle.len());
    for (number, connection) in idle.iter_mut().enumerate() {
        assert!(connection.echo(1000).unwrap(), "connection {number}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_survive_spoofed_segments_with_random_sequence_numbers() {
    let world = World::with_service(2, 2).await;
    for id in [1, 2] {
        tcp_server(&world.task(id).netns, TARGET, &id.to_string());
    }
    let node = world.nodes[0].address;
    let connect = |port| tcp_from(&world.client, port, (node, PUBLISHED)).unwrap();
    let mut idle: Vec<_> = (20_000..20_100).map(connect).collect();
    let sweep = || {
        let socket = RawSocket::new().unwrap();
        for port in (10_000..30_000)
            .cycle()
            .take(mesh_tests::count(20_000, 2_000_000))
        {
            for flags in [RST, SYN, PSH_ACK, FIN_ACK] {
                let (from, to) = (
                    SocketAddrV4::new(CLIENT, port),
                    SocketAddrV4::new(node, PUBLISHED),
                );
                socket.send_segment(from, to, rand::random(), flags).unwrap();
            }
        }
    };
    world.client.run(sweep).unwrap();
    for (number, connection) in idle.iter_mut().enumerate() {
        assert!(connection.echo(1000).unwrap(), "connection {number}");
    }
}
