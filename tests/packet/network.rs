//! Tests for forwarding within one network, and for the ARP and ICMP replies that the dataplane generates.

use mesh_abi::conntrack::Kind;
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::program;
use mesh_abi::record::Event;

use crate::packet::{ACK, RST, arp, arp_reply, error, mac, ping, pong, raw, syn, tcp, udp};
use crate::world::{ANN_IF, BLUE, BOB, BOB_IF, CID_IF, GATEWAY, PEER, UPLINK_MAC, VIP, World, tuple};

const ANN_MAC: [u8; 6] = [2, 0x42, 10, 0, 1, 10];

#[test]
fn tcp_segment_reaches_local_task() {
    let mut world = World::new();
    let sent = tcp("10.0.1.10:40000", "10.0.1.11:80", ACK).dmac(mac(GATEWAY.parse().unwrap()));
    world
        .task(ANN_IF, &sent)
        .reaches_task(BOB_IF, tcp("10.0.1.10:40000", "10.0.1.11:80", ACK));
    world.counted(Path::Local, 1);
}

#[test]
fn datagram_to_remote_task_is_tunnelled() {
    let mut world = World::new();
    let sent = udp("10.0.1.10:40000", "10.0.1.20:53");
    world.task(ANN_IF, &sent).enters_tunnel(BLUE, PEER, &sent);
    world.counted(Path::OverlayOut, 1);
}

#[test]
fn datagram_without_checksum_is_forwarded_unchanged() {
    let mut world = World::new();
    let sent = udp("10.0.1.10:40000", "10.0.1.11:53").no_checksum();
    world.task(ANN_IF, &sent).reaches_task(BOB_IF, &sent);
}

#[test]
fn ping_to_remote_task_is_tunnelled_without_conntrack() {
    let mut world = World::new();
    let sent = ping("10.0.1.10", "10.0.1.20");
    world.task(ANN_IF, &sent).enters_tunnel(BLUE, PEER, &sent);
    assert_eq!(world.flows(), (0, 0));
}

#[test]
fn packet_without_ports_is_forwarded_by_ip_address() {
    let mut world = World::new();
    let sent = raw("10.0.1.10", "10.0.1.11", 47);
    world.task(ANN_IF, &sent).reaches_task(BOB_IF, &sent);
}

#[test]
fn gateway_answers_ping() {
    let mut world = World::new();
    let reply = pong(GATEWAY, "10.0.1.10");
    world
        .task(ANN_IF, &ping("10.0.1.10", GATEWAY))
        .reaches_task(ANN_IF, reply);
    world.counted(Path::Echo, 1);
}

#[test]
fn vip_answers_ping() {
    let mut world = World::new();
    world.vip(&[]);
    let reply = pong(VIP, "10.0.1.10");
    world
        .task(ANN_IF, &ping("10.0.1.10", VIP))
        .reaches_task(ANN_IF, reply);
}

#[test]
fn tcp_connection_to_network_gateway_is_refused() {
    let mut world = World::new();
    let sent = syn("10.0.1.10:40000", "10.0.1.1:22").seq(7, 0);
    let reply = tcp("10.0.1.1:22", "10.0.1.10:40000", RST | ACK)
        .no_payload()
        .seq(0, 8)
        .generated();
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::NoEndpoint, ANN_IF, reply);
    world.counted(Path::Rejected, 1);
}

#[test]
fn packet_to_unassigned_address_is_rejected_with_icmp_host_unreachable() {
    let mut world = World::new();
    for sent in [
        syn("10.0.1.10:40000", "10.0.1.77:80"),
        udp("10.0.1.10:40000", "10.0.1.77:80"),
    ] {
        let reply = error(GATEWAY, "10.0.1.10", 3, 1, 0, &sent)
            .generated()
            .smac(sent.dmac);
        world
            .task(ANN_IF, &sent)
            .rejected(DropReason::NoEndpoint, ANN_IF, reply);
    }
}

#[test]
fn ping_to_unassigned_address_returns_host_unreachable() {
    let mut world = World::new();
    let sent = ping("10.0.1.10", "10.0.1.77");
    let reply = error(GATEWAY, "10.0.1.10", 3, 1, 0, &sent)
        .generated()
        .smac(sent.dmac);
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::NoEndpoint, ANN_IF, reply);
}

#[test]
fn external_address_is_unreachable_if_task_has_no_egress() {
    let mut world = World::new();
    let sent = syn("10.0.1.10:40000", "1.1.1.1:443").dmac(mac(GATEWAY.parse().unwrap()));
    let reply = error(GATEWAY, "10.0.1.10", 3, 0, 0, &sent).generated();
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::NoRoute, ANN_IF, reply);
}

#[test]
fn task_cannot_reach_address_in_other_network() {
    let mut world = World::new();
    // Send a datagram to an address that is in use only in another network. No task in the sender's network has that
    // address, so the gateway replies with ICMP host unreachable.
    let sent = udp("10.0.1.11:40000", "10.0.1.10:53");
    let reply = error(GATEWAY, "10.0.1.11", 3, 1, 0, &sent)
        .generated()
        .smac(sent.dmac);
    world
        .task(CID_IF, &sent)
        .rejected(DropReason::NoEndpoint, CID_IF, reply);
}

#[test]
fn multicast_and_broadcast_are_dropped() {
    let mut world = World::new();
    for group in ["224.0.0.251:5353", "255.255.255.255:67", "10.0.1.255:137"] {
        world
            .task(ANN_IF, &udp("10.0.1.10:40000", group))
            .dropped(DropReason::NotUnicast);
    }
}

#[test]
fn arp_requests_for_subnet_addresses_and_for_dns_server_are_answered() {
    let mut world = World::new();
    for target in [GATEWAY, "10.0.1.20", "10.0.1.77", "169.254.53.53"] {
        let request = arp(ANN_MAC, "10.0.1.10", target);
        let reply = arp_reply(ANN_MAC, "10.0.1.10", target);
        world
            .frame(program::TASK_EGRESS, ANN_IF, &request)
            .reaches_task(ANN_IF, reply);
    }
    world.counted(Path::Arp, 4);
}

#[test]
fn arp_probe_is_answered() {
    let mut world = World::new();
    let request = arp(ANN_MAC, "0.0.0.0", "10.0.1.20");
    let reply = arp_reply(ANN_MAC, "0.0.0.0", "10.0.1.20");
    world
        .frame(program::TASK_EGRESS, ANN_IF, &request)
        .reaches_task(ANN_IF, reply);
}

#[test]
fn arp_request_is_dropped_if_target_is_sender_or_in_another_subnet() {
    let mut world = World::new();
    for target in ["10.0.1.10", "10.0.2.1"] {
        let request = arp(ANN_MAC, "10.0.1.10", target);
        world
            .frame(program::TASK_EGRESS, ANN_IF, &request)
            .dropped(DropReason::ArpUnanswered);
    }
}

#[test]
fn spoofed_arp_request_is_dropped() {
    let mut world = World::new();
    let request = arp(ANN_MAC, "10.0.1.11", "10.0.1.1");
    world
        .frame(program::TASK_EGRESS, ANN_IF, &request)
        .dropped(DropReason::SpoofedArp);
    let mut forged = arp(ANN_MAC, "10.0.1.10", "10.0.1.1");
    forged[22..28].copy_from_slice(&UPLINK_MAC);
    world
        .frame(program::TASK_EGRESS, ANN_IF, &forged)
        .dropped(DropReason::SpoofedArp);
}

#[test]
fn vip_rejects_unsupported_protocols() {
    let mut world = World::new();
    world.vip(&[2]);
    let sent = raw("10.0.1.10", VIP, 132);
    let reply = error(GATEWAY, "10.0.1.10", 3, 2, 0, &sent)
        .generated()
        .smac(sent.dmac);
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::Protocol, ANN_IF, reply);
}

#[test]
fn packet_too_short_for_icmp_error_is_dropped_silently() {
    let mut world = World::new();
    let mut frame = raw("10.0.1.10", "10.0.1.77", 47).bytes();
    frame.truncate(34);
    frame[16..18].copy_from_slice(&[0, 20]);
    world
        .frame(program::TASK_EGRESS, ANN_IF, &frame)
        .dropped(DropReason::Helper);
}

#[test]
fn connection_between_tasks_emits_flow_record() {
    let mut world = World::new();
    let sent = syn("10.0.1.10:40000", "10.0.1.11:80");
    world.task(ANN_IF, &sent).reaches_task(BOB_IF, &sent);
    let records = world.records();
    assert_eq!(records.len(), 1);
    let fields = (records[0].vni, records[0].backend, records[0].service);
    assert_eq!(fields, (BLUE, BOB, 0));
    assert_eq!(
        (records[0].kind, records[0].event),
        (Kind::Direct as u8, Event::New as u8)
    );
    assert_eq!(records[0].original, tuple("10.0.1.10:40000", "10.0.1.11:80"));
}
