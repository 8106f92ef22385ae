//! Tests for published ports on a node with several interfaces.

use mesh_abi::addressing::{INGRESS_VNI, REPLY_VIA_INGRESS_MAC, request_mac};
use mesh_abi::conntrack::TCP;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{NodeAddress, NodeConfig, OFF_LINK, Peer, REPLY_DIRECT, SHARED};
use mesh_abi::{map, program};

use crate::family::{also_over_ipv6, short};
use crate::packet::{ACK, SYN, clamped, syn, tcp};
use crate::world::{BLUE, BOB, BOB_IF, PEER, RIA, UPLINK, VXLAN, World, ip};

/// Interface index of the test node's second NIC. The node routes 203.0.113.0/24 through that NIC.
const SECOND: u32 = 4;
const FROM: &str = "192.0.2.200:40000";
const BOB_PORT: &str = "10.0.1.11:80";

fn world(flags: u16) -> World {
    let mut world = World::new();
    world.put(
        map::NODE_ADDRESSES,
        short("203.0.113.1"),
        NodeAddress {
            ifindex: SECOND,
            mac: [2; 6],
            flags,
        },
    );
    world.publish(8080, 80, TCP, &[BOB]);
    world
}

#[test]
fn reply_is_sent_on_same_interface_as_request_unless_request_was_spoofed() {
    let mut world = world(0);
    for (from, requested, leaves) in [
        ("9.9.9.9:1", "203.0.113.1:8080", SECOND),
        ("203.0.113.7:2", "192.0.2.11:8080", SECOND),
        ("9.9.9.9:3", "192.0.2.11:8080", UPLINK),
    ] {
        world
            .frame(program::UPLINK_INGRESS, SECOND, &syn(from, requested).bytes())
            .bytes_to(BOB_IF);
        world
            .task(BOB_IF, &tcp(BOB_PORT, from, SYN | ACK))
            .leaves_by(leaves, tcp(requested, from, SYN | ACK));
    }
}

#[test]
fn external_packets_with_loopback_source_are_dropped() {
    world(0)
        .uplink(&syn("127.0.0.1:40000", "192.0.2.11:8080"))
        .dropped(DropReason::Martian);
    let forwarded = syn("127.0.0.2:40000", "192.0.2.12:8080").dmac(request_mac(BOB));
    world(0)
        .tunnel(INGRESS_VNI, PEER, &forwarded)
        .dropped(DropReason::Martian);
}

#[test]
fn external_packets_without_unicast_source_are_dropped() {
    for from in [
        "0.0.0.0:1",
        "224.0.0.1:1",
        "239.255.255.250:1",
        "255.255.255.255:1",
    ] {
        world(0)
            .uplink(&syn(from, "192.0.2.11:8080"))
            .dropped(DropReason::Martian);
    }
}

#[test]
fn tunnelled_request_for_this_nodes_address_is_dropped_unless_address_is_shared() {
    let request = syn(FROM, "203.0.113.1:8080").dmac(request_mac(BOB));
    world(0)
        .tunnel(INGRESS_VNI, PEER, &request)
        .dropped(DropReason::TunnelMark);
    world(SHARED)
        .tunnel(INGRESS_VNI, PEER, &request)
        .reaches_task(BOB_IF, clamped(FROM, BOB_PORT));
}

#[test]
fn request_from_secondary_nic_is_flagged_for_reply_through_ingress_node() {
    let mut world = world(0);
    world.publish(8080, 80, TCP, &[RIA]);
    let request = tcp(FROM, "203.0.113.1:8080", SYN);
    let forwarded = request.clone().smac(REPLY_VIA_INGRESS_MAC).dmac(request_mac(RIA));
    world
        .frame(program::UPLINK_INGRESS, SECOND, &request.bytes())
        .enters_tunnel(INGRESS_VNI, PEER, forwarded);
}

#[test]
fn reply_is_tunnelled_if_ingress_node_forbids_dsr_or_is_in_another_subnet() {
    for (smac, flags, leaves) in [
        ([2; 6], 0, UPLINK),
        (REPLY_VIA_INGRESS_MAC, 0, VXLAN),
        ([2; 6], OFF_LINK, VXLAN),
    ] {
        let mut world = world(0);
        world.configure(REPLY_DIRECT);
        world.put(map::PEERS, ip(PEER), Peer { tunnel_mtu: 0, flags });
        world
            .tunnel(
                INGRESS_VNI,
                PEER,
                &syn(FROM, "192.0.2.12:8080").smac(smac).dmac(request_mac(BOB)),
            )
            .redirected();
        assert_eq!(
            world.task(BOB_IF, &tcp(BOB_PORT, FROM, ACK)).redirected()[1],
            leaves,
            "{smac:?}, {flags}"
        );
    }
}

#[test]
fn tunnel_packet_is_dropped_unless_sent_to_tunnel_endpoint_address() {
    let mut world = world(0);
    world.set_config(NodeConfig {
        data_path_addr: ip("203.0.113.1"),
        ..NodeConfig::default()
    });
    world
        .device_frame(BLUE, PEER, &syn("10.0.1.20:1", BOB_PORT).bytes())
        .dropped(DropReason::NoTunnelKey);
}

also_over_ipv6![
    reply_is_sent_on_same_interface_as_request_unless_request_was_spoofed,
    external_packets_with_loopback_source_are_dropped,
    external_packets_without_unicast_source_are_dropped,
];
