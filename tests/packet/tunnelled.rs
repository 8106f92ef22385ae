//! Tests for packets that arrive from other nodes through the VXLAN tunnel.

use mesh_abi::addressing::{INGRESS_VNI, reply_mac, request_mac};
use mesh_abi::conntrack::State;
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{DRAINING, Endpoint, HAS_IPV6, PUBLISHED_ONLY};
use mesh_abi::program;

use crate::family::also_over_ipv6;
use crate::packet::{ACK, FIN, Packet, RST, SYN, clamped, mac, ping, syn, tcp, udp};
use crate::wire;
use crate::world::{
    ANN_IF, BLUE, BOB, BOB_IF, CID_IF, NODE, PEER, PEER2, RED, RIA, SERVICE, UPLINK, VXLAN, World, ip,
    request_key,
};

const TCP: u8 = 6;
const FROM: &str = "192.0.2.200:40000";
const THERE: &str = "192.0.2.12:8080";
const HERE: &str = "192.0.2.11:8080";
const BOB_PORT: &str = "10.0.1.11:80";

#[test]
fn tunnelled_segment_reaches_local_task() {
    let mut world = World::new();
    let sent = tcp("10.0.1.20:80", "10.0.1.10:40000", ACK);
    world.tunnel(BLUE, PEER, &sent).reaches_task(ANN_IF, &sent);
    world.counted(Path::OverlayIn, 1);
}

#[test]
fn tunnelled_ping_reaches_local_task() {
    let mut world = World::new();
    let sent = ping("10.0.1.20", "10.0.1.11");
    world.tunnel(BLUE, PEER, &sent).reaches_task(BOB_IF, &sent);
}

#[test]
fn vni_distinguishes_tasks_with_same_address() {
    let mut world = World::new();
    let ron = Endpoint {
        id: 5,
        vni: RED,
        address: ip("10.0.1.20"),
        ifindex: 0,
        node: ip(PEER),
        flags: 0,
        ..Endpoint::default()
    };
    world.endpoint(ron);
    let sent = udp("10.0.1.20:53", "10.0.1.11:40000");
    world.tunnel(BLUE, PEER, &sent).reaches_task(BOB_IF, &sent);
    world.tunnel(RED, PEER, &sent).reaches_task(CID_IF, &sent);
}

#[test]
fn packet_is_dropped_unless_source_task_runs_on_sending_node() {
    let mut world = World::new();
    // Send tunnel packets with spoofed inner source addresses. The first address belongs to a task that does not run on
    // the sending node. The second belongs to a local task, the third to no task, and the fourth to a task in another
    // network.
    for (vni, node, from) in [
        (BLUE, PEER2, "10.0.1.20"),
        (BLUE, PEER, "10.0.1.10"),
        (BLUE, PEER, "10.0.1.77"),
        (RED, PEER, "10.0.1.20"),
    ] {
        let sent = udp(&format!("{from}:53"), "10.0.1.11:40000");
        world
            .tunnel(vni, node, &sent)
            .dropped(DropReason::SourceElsewhere);
        world
            .tunnel(vni, node, &ping(from, "10.0.1.11"))
            .dropped(DropReason::SourceElsewhere);
    }
}

#[test]
fn packet_without_tunnel_metadata_is_dropped() {
    let mut world = World::new();
    let sent = udp("10.0.1.20:53", "10.0.1.10:40000");
    world
        .frame(program::OVERLAY_INGRESS, VXLAN, &sent.bytes())
        .dropped(DropReason::NoTunnelKey);
}

#[test]
fn tunnel_packet_from_non_peer_is_dropped() {
    let mut world = World::new();
    let sent = udp("10.0.1.20:53", "10.0.1.10:40000");
    world
        .tunnel(BLUE, "192.0.2.66", &sent)
        .dropped(DropReason::NotPeer);
}

#[test]
fn tunnel_packet_for_non_local_endpoint_is_dropped() {
    let mut world = World::new();
    world
        .tunnel(BLUE, PEER, &udp("10.0.1.20:53", "10.0.1.77:1"))
        .dropped(DropReason::NotLocal);
    // The destination is a task on another node. The packet is dropped, because a node does not relay overlay traffic
    // between other nodes.
    world
        .tunnel(BLUE, PEER, &udp("10.0.1.20:53", "10.0.1.20:1"))
        .dropped(DropReason::NotLocal);
}

#[test]
fn tunnelled_ipv6_and_arp_are_dropped() {
    let mut world = World::new();
    let mut frame = udp("10.0.1.20:53", "10.0.1.10:40000").payload(&[0; 40]).bytes();
    frame[12..14].copy_from_slice(&[0x86, 0xdd]);
    world.tunnel_frame(BLUE, PEER, &frame).dropped(DropReason::Ipv6);
    frame[12..14].copy_from_slice(&[8, 6]);
    world
        .tunnel_frame(BLUE, PEER, &frame)
        .dropped(DropReason::EtherType);
}

#[test]
fn tunnelled_packet_is_dropped_if_it_has_ip_options_or_bad_header() {
    let mut world = World::new();
    let sent = udp("10.0.1.20:53", "10.0.1.10:40000");
    world
        .tunnel(BLUE, PEER, &sent.clone().ip_options())
        .dropped(DropReason::IpOptions);
    let mut frame = sent.bytes();
    frame[14] = 0x65;
    world
        .tunnel_frame(BLUE, PEER, &frame)
        .dropped(DropReason::BadIpHeader);
}

#[test]
fn nonstandard_vxlan_packets_are_left_to_kernel_vxlan_device() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    let sent = udp("10.0.1.20:53", "10.0.1.10:40000");
    let forwarded = request(syn(FROM, THERE), BOB);
    world
        .device_frame(BLUE, PEER, &sent.bytes())
        .reaches_task(ANN_IF, &sent);
    world
        .device_frame(INGRESS_VNI, PEER, &forwarded.bytes())
        .reaches_task(BOB_IF, clamped(FROM, BOB_PORT));
    let wire = |change: fn(&mut Vec<u8>)| {
        let mut frame = wire::wrap(BLUE, PEER, &sent.bytes());
        change(&mut frame);
        frame
    };
    // Send unusual VXLAN packets. The eBPF program on the node's NIC must not decapsulate them, because the kernel's
    // VXLAN device handles such packets. The cases are, in order: ECN congestion mark, IP options, fragment flag,
    // addressed to another host, nonzero UDP checksum, non-VXLAN port, unknown VXLAN flags, inner ARP packet, unknown
    // sender.
    for frame in [
        wire(|frame| frame[15] = 3),
        wire(|frame| frame[14] = 0x46),
        wire(|frame| frame[20] = 0x20),
        wire(|frame| frame[33] = 99),
        wire(|frame| frame[41] = 1),
        wire(|frame| frame[37] = 1),
        wire(|frame| frame[42] = 0x88),
        wire(|frame| frame[63] = 6),
        wire::wrap(BLUE, "192.0.2.66", &sent.bytes()),
    ] {
        world.frame(program::UPLINK_INGRESS, UPLINK, &frame).passed();
    }
}

/// Makes `packet` look like a published-port request that was forwarded by another node. To do so, encodes the endpoint
/// ID `backend` in the destination MAC address.
fn request(packet: Packet, backend: u32) -> Packet {
    packet.dmac(request_mac(backend))
}

#[test]
fn forwarded_request_reaches_local_backend() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[]);
    world
        .tunnel(INGRESS_VNI, PEER, &request(syn(FROM, THERE), BOB))
        .reaches_task(BOB_IF, clamped(FROM, BOB_PORT));
    world.counted(Path::IngressIn, 1);
}

#[test]
fn existing_flow_continues_after_its_port_is_unpublished() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    world
        .tunnel(INGRESS_VNI, PEER, &request(syn(FROM, THERE), BOB))
        .reaches_task(BOB_IF, clamped(FROM, BOB_PORT));
    world.unpublish(8080, TCP);
    let next = request(tcp(FROM, THERE, ACK), BOB);
    world
        .tunnel(INGRESS_VNI, PEER, &next)
        .reaches_task(BOB_IF, tcp(FROM, BOB_PORT, ACK));
}

#[test]
fn forwarded_request_for_unknown_backend_is_rejected_with_tcp_reset() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[]);
    let sent = request(syn(FROM, THERE).seq(41, 0), 99);
    let reset = reset_by_peer(42);
    world
        .tunnel(INGRESS_VNI, PEER, &sent)
        .rejected_to_tunnel(DropReason::UnknownBackend, PEER, reset);
}

/// Builds the TCP reset that this node sends when it rejects a forwarded client request. The reset is addressed to
/// `PEER`, the node that forwarded the request.
fn reset_by_peer(acknowledged: u32) -> Packet {
    let reset = tcp(THERE, FROM, RST | ACK)
        .no_payload()
        .seq(0, acknowledged)
        .generated();
    reset.smac(mac(NODE.parse().unwrap())).dmac(reply_mac(ip(PEER)))
}

#[test]
fn node_returns_tcp_reset_if_backend_of_forwarded_request_is_not_local() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[]);
    let sent = request(syn(FROM, THERE).seq(41, 0), RIA);
    world
        .tunnel(INGRESS_VNI, PEER, &sent)
        .rejected_to_tunnel(DropReason::NotLocal, PEER, reset_by_peer(42));
}

#[test]
fn forwarded_syn_gets_tcp_reset_if_backend_does_not_serve_published_port() {
    let bob = |flags| Endpoint {
        id: BOB,
        vni: BLUE,
        address: ip("10.0.1.11"),
        ifindex: BOB_IF,
        node: ip("0.0.0.0"),
        flags,
        ..Endpoint::default()
    };
    let sent = request(syn(FROM, THERE).seq(41, 0), BOB);
    for flags in [
        0,
        PUBLISHED_ONLY | DRAINING,
        Endpoint::publishes(SERVICE + 1),
        PUBLISHED_ONLY,
    ] {
        let mut world = World::new();
        world.publish(8080, 80, TCP, &[]);
        world.endpoint(bob(flags));
        let outcome = world.tunnel(INGRESS_VNI, PEER, &sent);
        outcome.rejected_to_tunnel(DropReason::UnknownBackend, PEER, reset_by_peer(42));
    }
    // A forwarded request must still reach a draining backend, because the forwarding node may not know about the drain
    // yet.
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[]);
    world.endpoint(bob(Endpoint::publishes(SERVICE) | DRAINING | HAS_IPV6));
    world.tunnel(INGRESS_VNI, PEER, &sent).bytes_to(BOB_IF);
}

#[test]
fn tunnelled_request_is_dropped_if_destination_is_this_nodes_address() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    let sent = request(syn(FROM, HERE), BOB);
    world
        .tunnel(INGRESS_VNI, PEER, &sent)
        .dropped(DropReason::TunnelMark);
    assert_eq!(world.flows(), (0, 0));
}

#[test]
fn node_returns_tcp_reset_for_forwarded_request_to_unpublished_port() {
    let mut world = World::new();
    let sent = request(syn(FROM, THERE).seq(41, 0), BOB);
    let reset = reset_by_peer(42);
    world
        .tunnel(INGRESS_VNI, PEER, &sent)
        .rejected_to_tunnel(DropReason::UnknownPublished, PEER, reset);
}

#[test]
fn tunnelled_tcp_segment_reaches_backend_even_if_conntrack_has_no_entry() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[]);
    let sent = request(tcp(FROM, THERE, ACK), BOB);
    world
        .tunnel(INGRESS_VNI, PEER, &sent)
        .reaches_task(BOB_IF, tcp(FROM, BOB_PORT, ACK));
    let reset = tcp(THERE, FROM, RST)
        .smac(mac(NODE.parse().unwrap()))
        .dmac(reply_mac(ip(PEER)));
    world
        .task(BOB_IF, &tcp(BOB_PORT, FROM, RST))
        .enters_tunnel(INGRESS_VNI, PEER, reset);
}

#[test]
fn ping_is_dropped_if_it_arrives_through_ingress_tunnel() {
    let mut world = World::new();
    world
        .tunnel(
            INGRESS_VNI,
            PEER,
            &request(ping("192.0.2.200", "192.0.2.12"), BOB),
        )
        .dropped(DropReason::Protocol);
}

#[test]
fn forwarded_request_is_dropped_if_destination_mac_contains_no_backend_id() {
    let mut world = World::new();
    world
        .tunnel(INGRESS_VNI, PEER, &syn(FROM, THERE))
        .dropped(DropReason::TunnelMark);
}

#[test]
fn tunnelled_reply_reaches_client_unmodified() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[RIA]);
    let sent = tcp(HERE, FROM, SYN | ACK).dmac(reply_mac(ip(NODE)));
    world.tunnel(INGRESS_VNI, PEER2, &sent).leaves_by(UPLINK, &sent);
    world.counted(Path::ReplyIn, 1);
}

#[test]
fn tunnelled_reply_is_dropped_if_source_is_another_nodes_address() {
    let mut world = World::new();
    let sent = tcp("192.0.2.13:8080", FROM, ACK).dmac(reply_mac(ip(NODE)));
    world
        .tunnel(INGRESS_VNI, PEER2, &sent)
        .dropped(DropReason::TunnelReply);
}

#[test]
fn forwarded_flow_enters_closing_state_after_both_sides_send_fin() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[RIA]);
    let state = |world: &mut World| world.flow(&request_key(FROM, HERE, TCP)).unwrap().state;
    world.uplink(&syn(FROM, HERE)).redirected();
    world
        .tunnel(
            INGRESS_VNI,
            PEER,
            &tcp(HERE, FROM, SYN | ACK).dmac(reply_mac(ip(NODE))),
        )
        .redirected();
    world.uplink(&tcp(FROM, HERE, ACK)).redirected();
    world.uplink(&tcp(FROM, HERE, FIN | ACK)).redirected();
    assert_eq!(state(&mut world), State::Established as u8);
    let fin = tcp(HERE, FROM, FIN | ACK).dmac(reply_mac(ip(NODE)));
    world.tunnel(INGRESS_VNI, PEER, &fin).leaves_by(UPLINK, &fin);
    assert_eq!(state(&mut world), State::Closing as u8);
}

also_over_ipv6![
    forwarded_request_reaches_local_backend,
    existing_flow_continues_after_its_port_is_unpublished,
    forwarded_request_for_unknown_backend_is_rejected_with_tcp_reset,
    node_returns_tcp_reset_if_backend_of_forwarded_request_is_not_local,
    forwarded_syn_gets_tcp_reset_if_backend_does_not_serve_published_port,
    node_returns_tcp_reset_for_forwarded_request_to_unpublished_port,
    tunnelled_tcp_segment_reaches_backend_even_if_conntrack_has_no_entry,
    ping_is_dropped_if_it_arrives_through_ingress_tunnel,
    forwarded_request_is_dropped_if_destination_mac_contains_no_backend_id,
    tunnelled_reply_reaches_client_unmodified,
    tunnelled_reply_is_dropped_if_source_is_another_nodes_address,
    forwarded_flow_enters_closing_state_after_both_sides_send_fin,
];
