//! Tests that tasks on the ingress network are isolated from each other and reachable only through published ports.

use mesh_abi::drop::DropReason;
use mesh_abi::net::{Endpoint, PUBLISHED_ONLY};
use mesh_abi::program;

use crate::packet::{ACK, SYN, error, ping, syn, tcp, udp};
use crate::world::{ANN_IF, BLUE, BOB, BOB_IF, GATEWAY, HOST_IF, NODE, PEER, RIA, UPLINK, World, ip};

const TCP: u8 = 6;
const LOOPBACK: u32 = 1;
const ANN_PORT: &str = "10.0.1.10:40000";
const BOB_PORT: &str = "10.0.1.11:80";
const CLIENT: &str = "192.0.2.200:40000";
const PUBLISHED: &str = "192.0.2.11:8080";

/// Returns a simulated node that knows two isolated tasks: `BOB` is local, and `RIA` is on another node. An isolated
/// task is reachable only through published ports. Port 8080 is published, with `BOB` as its backend.
fn isolated_world() -> World {
    let mut world = World::new();
    for (id, address, ifindex, node) in [(BOB, "10.0.1.11", BOB_IF, "0.0.0.0"), (RIA, "10.0.1.20", 0, PEER)] {
        let (address, node) = (ip(address), ip(node));
        world.endpoint(Endpoint {
            id,
            vni: BLUE,
            address,
            ifindex,
            node,
            flags: PUBLISHED_ONLY,
            ..Endpoint::default()
        });
    }
    world.publish(8080, 80, TCP, &[BOB]);
    world
}

#[test]
fn traffic_sent_directly_to_isolated_task_is_rejected() {
    let mut world = isolated_world();
    for task in ["10.0.1.11", "10.0.1.20"] {
        let to = format!("{task}:80");
        for sent in [
            syn(ANN_PORT, &to),
            tcp(ANN_PORT, &to, ACK),
            udp(ANN_PORT, &to),
            ping("10.0.1.10", task),
        ] {
            let reply = error(GATEWAY, "10.0.1.10", 3, 13, 0, &sent)
                .generated()
                .smac(sent.dmac);
            world
                .task(ANN_IF, &sent)
                .rejected(DropReason::PublishedOnly, ANN_IF, reply);
        }
    }
    let sent = udp("10.0.1.20:53", BOB_PORT);
    world.tunnel(BLUE, PEER, &sent).dropped(DropReason::PublishedOnly);
}

#[test]
fn isolated_task_is_reachable_through_published_port() {
    let mut world = isolated_world();
    world
        .uplink(&syn(CLIENT, PUBLISHED))
        .reaches_task(BOB_IF, syn(CLIENT, BOB_PORT));
    let reply = tcp(BOB_PORT, CLIENT, SYN | ACK);
    world
        .task(BOB_IF, &reply)
        .leaves_by(UPLINK, tcp(PUBLISHED, CLIENT, SYN | ACK));
}

#[test]
fn published_port_is_reachable_from_its_backend_and_from_other_tasks() {
    for interface in [ANN_IF, BOB_IF] {
        let mut world = isolated_world();
        world.enable_egress();
        let from = if interface == ANN_IF {
            ANN_PORT
        } else {
            "10.0.1.11:40000"
        };
        let request = world.task(interface, &syn(from, PUBLISHED));
        assert_eq!(request.output.cb[..2], [5, HOST_IF]);
        let request = request.output.bytes;
        let received = world
            .frame(program::LOOPBACK_INGRESS, HOST_IF, &request)
            .bytes_to(BOB_IF);
        let client = std::net::Ipv4Addr::from(<[u8; 4]>::try_from(&received[26..30]).unwrap());
        let port = u16::from_be_bytes([received[34], received[35]]);
        let replied = world.task(BOB_IF, &tcp(BOB_PORT, &format!("{client}:{port}"), SYN | ACK));
        assert_eq!(replied.output.cb[..2], [5, LOOPBACK]);
        let replied = replied.output.bytes;
        let reply = tcp(&format!("{NODE}:8080"), from, SYN | ACK);
        world
            .frame(program::LOOPBACK_INGRESS, LOOPBACK, &replied)
            .reaches_task(interface, reply);
    }
}
