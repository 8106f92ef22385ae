//! Tests that truncated, malformed and spoofed packets are dropped.

use mesh_abi::drop::DropReason;
use mesh_abi::net::NodeConfig;
use mesh_abi::program;

use crate::packet::{ACK, SYN, mac, ping, raw, tcp, udp};
use crate::world::{ANN_IF, BLUE, CID_IF, PEER, UPLINK, World};

/// Byte offset of the IP header in an Ethernet frame.
const IP: usize = 14;
/// Byte offset of the TCP or UDP header in an Ethernet frame without IP options.
const L4: usize = 34;

/// Builds a valid TCP segment from task `ANN` to task `BOB`, and corrupts it with `change`. Asserts that the
/// `task_egress` program drops it with `reason`.
fn assert_dropped_after(reason: DropReason, change: impl Fn(&mut Vec<u8>)) {
    let mut world = World::new();
    let mut frame = tcp("10.0.1.10:40000", "10.0.1.11:80", ACK).bytes();
    change(&mut frame);
    world.frame(program::TASK_EGRESS, ANN_IF, &frame).dropped(reason);
}

#[test]
fn wrong_ip_version_is_dropped() {
    assert_dropped_after(DropReason::BadIpHeader, |frame| frame[IP] = 0x55);
}

#[test]
fn short_ip_header_is_dropped() {
    assert_dropped_after(DropReason::BadIpHeader, |frame| frame[IP] = 0x44);
}

#[test]
fn packet_with_ip_length_below_header_size_is_dropped() {
    assert_dropped_after(DropReason::BadLength, |frame| {
        frame[IP + 2..IP + 4].copy_from_slice(&[0, 19]);
    });
}

#[test]
fn packet_with_ip_length_above_frame_size_is_dropped() {
    assert_dropped_after(DropReason::BadLength, |frame| {
        frame[IP + 2..IP + 4].copy_from_slice(&[0, 46]);
    });
}

#[test]
fn packet_from_task_is_dropped_if_it_has_ip_options() {
    let mut world = World::new();
    let sent = tcp("10.0.1.10:40000", "10.0.1.11:80", SYN).ip_options();
    world.task(ANN_IF, &sent).dropped(DropReason::IpOptions);
}

#[test]
fn short_tcp_header_is_dropped() {
    assert_dropped_after(DropReason::BadTransport, |frame| frame[L4 + 12] = 0x40);
}

#[test]
fn tcp_header_longer_than_packet_is_dropped() {
    assert_dropped_after(DropReason::BadTransport, |frame| frame[L4 + 12] = 0xf0);
}

#[test]
fn tcp_header_cut_off_by_ip_total_length_is_dropped() {
    // The frame contains the whole TCP header, but the IP total length cuts it short.
    assert_dropped_after(DropReason::BadTransport, |frame| {
        frame[IP + 2..IP + 4].copy_from_slice(&[0, 36]);
    });
}

#[test]
fn udp_packet_with_invalid_length_is_dropped() {
    for length in [[0, 7], [0, 17], [0xff, 0xff]] {
        let mut world = World::new();
        let mut frame = udp("10.0.1.10:40000", "10.0.1.11:80").bytes();
        frame[L4 + 4..L4 + 6].copy_from_slice(&length);
        world
            .frame(program::TASK_EGRESS, ANN_IF, &frame)
            .dropped(DropReason::BadTransport);
    }
}

#[test]
fn packet_with_truncated_icmp_header_is_dropped() {
    let mut world = World::new();
    let mut frame = ping("10.0.1.10", "10.0.1.11").bytes();
    frame.truncate(L4 + 4);
    frame[IP + 2..IP + 4].copy_from_slice(&[0, 24]);
    world
        .frame(program::TASK_EGRESS, ANN_IF, &frame)
        .dropped(DropReason::BadTransport);
}

#[test]
fn ipv6_from_task_is_dropped() {
    assert_dropped_after(DropReason::Ipv6, |frame| {
        frame[12..14].copy_from_slice(&[0x86, 0xdd]);
    });
}

#[test]
fn unknown_ether_type_is_dropped() {
    assert_dropped_after(DropReason::EtherType, |frame| {
        frame[12..14].copy_from_slice(&[0x88, 0xcc]);
    });
}

#[test]
fn truncated_arp_is_dropped() {
    assert_dropped_after(DropReason::Runt, |frame| {
        frame[12..14].copy_from_slice(&[8, 6]);
        frame.truncate(40);
    });
}

#[test]
fn packet_from_unknown_interface_is_dropped() {
    let mut world = World::new();
    let sent = tcp("10.0.1.10:40000", "10.0.1.11:80", SYN);
    world.task(UPLINK, &sent).dropped(DropReason::UnknownInterface);
}

#[test]
fn spoofed_source_mac_is_dropped() {
    let mut world = World::new();
    let sent = tcp("10.0.1.10:40000", "10.0.1.11:80", SYN).smac(mac("10.0.1.11".parse().unwrap()));
    world.task(ANN_IF, &sent).dropped(DropReason::SpoofedMac);
}

#[test]
fn spoofed_source_address_is_dropped() {
    let mut world = World::new();
    let sent = raw("10.0.1.11", "10.0.1.20", 17).smac(mac("10.0.1.10".parse().unwrap()));
    world.task(ANN_IF, &sent).dropped(DropReason::SpoofedAddress);
    // Task `CID` owns 10.0.1.11 in another network, so its packet from that address does not count as spoofed. The
    // packet is dropped only because its UDP header is invalid.
    let own = raw("10.0.1.11", "10.0.1.255", 17);
    world.task(CID_IF, &own).dropped(DropReason::BadTransport);
}

#[test]
fn unconfigured_node_drops_packets() {
    let mut world = World::new();
    world.set_config(NodeConfig::default());
    let sent = tcp("10.0.1.10:40000", "10.0.1.11:80", SYN);
    world.task(ANN_IF, &sent).dropped(DropReason::NotConfigured);
    world.tunnel(BLUE, PEER, &sent).dropped(DropReason::NotConfigured);
}
