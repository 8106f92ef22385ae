//! Tests that encrypted networks never fall back to plaintext.

use mesh_abi::addressing::{INGRESS_VNI, reply_mac};
use mesh_abi::balancing::ENCRYPTED_ONLY;
use mesh_abi::conntrack::UDP;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{ENCRYPTED, Endpoint, Frontend};

use crate::packet::{ping, syn, udp};
use crate::world::{ANN_IF, BLUE, NEIGHBOUR, NODE, PEER, RIA, World, ip};

#[test]
fn encrypted_port_drops_plaintext_reply_without_flow() {
    let mut world = World::new();
    world.publish(8080, 80, UDP, &[RIA]);
    world.change_ports(|port| Frontend {
        flags: ENCRYPTED_ONLY,
        ..port
    });
    let reply = udp(&format!("{NODE}:8080"), &format!("{NEIGHBOUR}:40000")).dmac(reply_mac(ip(NODE)));
    world
        .tunnel(INGRESS_VNI, PEER, &reply)
        .dropped(DropReason::Unencrypted);
}

#[test]
fn encrypted_network_drops_plaintext_in_both_directions() {
    let mut world = World::new();
    world.endpoint(Endpoint {
        id: RIA,
        vni: BLUE,
        address: ip("10.0.1.20"),
        ifindex: 0,
        node: ip(PEER),
        flags: ENCRYPTED,
        ..Endpoint::default()
    });
    world.vip(&[RIA]);
    let (ann, ria) = ("10.0.1.10:40000", "10.0.1.20:80");
    for sent in [
        syn(ann, "10.0.1.100:80"),
        udp(ann, ria),
        ping("10.0.1.10", "10.0.1.20"),
    ] {
        world.task(ANN_IF, &sent).dropped(DropReason::Unencrypted);
    }
    for sent in [syn(ria, ann), udp(ria, ann), ping("10.0.1.20", "10.0.1.10")] {
        world.tunnel(BLUE, PEER, &sent).dropped(DropReason::Unencrypted);
    }
}
