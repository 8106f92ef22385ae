//! Tests how a node handles client requests to a published port, and the replies of the backends that run on the node.

use mesh_abi::addressing::{INGRESS_VNI, reply_mac, request_mac};
use mesh_abi::conntrack::{Flow, Kind, State};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::REPLY_DIRECT;
use mesh_abi::{map, program};

use crate::family::also_over_ipv6;
use crate::packet::{ACK, FIN, Packet, RST, SYN, arp, clamped, error, mac, ping, syn, tcp, tunnel_mss, udp};
use crate::world::{
    BLUE, BOB, BOB_IF, CLIENT, NODE, PEER, RIA, UPLINK, UPLINK_MAC, World, ip, request_key, tuple,
};

const TCP: u8 = 6;
const UDP: u8 = 17;
pub const FROM: &str = "192.0.2.200:40000";
pub const PUBLISHED: &str = "192.0.2.11:8080";
pub const THERE: &str = "192.0.2.12:8080";
const BOB_PORT: &str = "10.0.1.11:80";

/// Returns a copy of `packet` as it looks inside the tunnel when a client's request is forwarded to `backend`. Only the
/// MAC addresses change.
fn request(packet: &Packet, backend: u32) -> Packet {
    packet
        .clone()
        .smac(mac(NODE.parse().unwrap()))
        .dmac(request_mac(backend))
}

/// Treats `packet` as a backend's reply, and returns a copy with the MAC addresses that the reply has inside the tunnel
/// to `node`. Nothing else changes.
fn reply(packet: &Packet, node: &str) -> Packet {
    packet
        .clone()
        .smac(mac(NODE.parse().unwrap()))
        .dmac(reply_mac(ip(node)))
}

#[test]
fn published_port_preserves_client_address() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    world
        .uplink(&syn(FROM, PUBLISHED))
        .reaches_task(BOB_IF, syn(FROM, BOB_PORT));
    world.counted(Path::IngressLocal, 1);
    let flow: Flow = world
        .get(map::REQUEST_FLOWS, &request_key(FROM, PUBLISHED, TCP))
        .unwrap();
    assert_eq!(
        (flow.node, flow.partner_vni, flow.kind),
        (ip(NODE), BLUE, Kind::Published as u8)
    );
}

#[test]
fn local_backend_reply_leaves_through_uplink() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    world
        .uplink(&syn(FROM, PUBLISHED))
        .reaches_task(BOB_IF, syn(FROM, BOB_PORT));
    // The connection does not use the tunnel, so the MSS is not clamped.
    let answer = tcp(BOB_PORT, FROM, SYN | ACK).tcp_options(&[2, 4, 0x05, 0xb4]);
    let sent = tcp(PUBLISHED, FROM, SYN | ACK).tcp_options(&[2, 4, 0x05, 0xb4]);
    world.task(BOB_IF, &answer).leaves_by(UPLINK, sent);
    world.counted(Path::ReplyLocal, 1);
}

#[test]
fn request_and_reply_are_forwarded_through_published_udp_port() {
    let mut world = World::new();
    world.publish(5353, 53, UDP, &[BOB]);
    let incoming = udp(FROM, "192.0.2.11:5353");
    world
        .uplink(&incoming)
        .reaches_task(BOB_IF, udp(FROM, "10.0.1.11:53"));
    world
        .task(BOB_IF, &udp("10.0.1.11:53", FROM))
        .leaves_by(UPLINK, udp("192.0.2.11:5353", FROM));
}

#[test]
fn request_for_remote_backend_is_tunnelled_unmodified() {
    let mut world = World::new();
    world.publish(5353, 53, UDP, &[RIA]);
    let incoming = udp(FROM, "192.0.2.11:5353");
    world
        .uplink(&incoming)
        .enters_tunnel(INGRESS_VNI, PEER, request(&incoming, RIA));
    world.counted(Path::IngressOut, 1);
    assert_eq!(world.flows(), (1, 0));
}

#[test]
fn mss_of_tunnelled_syn_is_clamped() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    world
        .tunnel(INGRESS_VNI, PEER, &request(&syn(FROM, THERE), BOB))
        .reaches_task(BOB_IF, clamped(FROM, BOB_PORT));
    world.counted(Path::MssClamped, 1);
}

#[test]
fn mss_is_clamped_when_other_tcp_options_precede_it() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    for (port, before) in [
        (1, &[1, 1][..]),
        (2, &[1, 3, 3, 7]),
        (3, &[1]),
        (4, &[4, 2, 8, 10, 1, 2, 3, 4, 5, 6, 7, 8]),
    ] {
        let from = format!("192.0.2.200:{port}");
        let options = |size: [u8; 2]| {
            let mut bytes = [before, &[2, 4], &size].concat();
            bytes.resize(bytes.len().next_multiple_of(4), 0);
            bytes
        };
        let sent = syn(&from, THERE).tcp_options(&options([0x05, 0xb4]));
        let expected = syn(&from, BOB_PORT).tcp_options(&options(tunnel_mss()));
        world
            .tunnel(INGRESS_VNI, PEER, &request(&sent, BOB))
            .reaches_task(BOB_IF, expected);
    }
}

#[test]
fn mss_is_not_clamped_if_already_small_or_options_are_malformed() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    for (port, options) in [
        (1, [2, 4, 0x02, 0x18]),
        (2, [3, 0, 2, 4]),
        (3, [0, 2, 4, 9]),
        (4, [2, 3, 9, 9]),
    ] {
        let to = |to| syn(&format!("192.0.2.200:{port}"), to).tcp_options(&options);
        world
            .tunnel(INGRESS_VNI, PEER, &request(&to(THERE), BOB))
            .reaches_task(BOB_IF, to(BOB_PORT));
    }
    world.counted(Path::MssClamped, 0);
}

#[test]
fn forwarded_flow_keeps_its_backend_when_backend_list_changes() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[RIA]);
    world
        .uplink(&syn(FROM, PUBLISHED))
        .enters_tunnel(INGRESS_VNI, PEER, request(&syn(FROM, PUBLISHED), RIA));
    // Change the published port's backend from the task `RIA` to the task `BOB`. The existing connection must still go
    // to `RIA`.
    world.publish(8080, 80, TCP, &[BOB]);
    let next = tcp(FROM, PUBLISHED, ACK);
    world
        .uplink(&next)
        .enters_tunnel(INGRESS_VNI, PEER, request(&next, RIA));
    let flow: Flow = world
        .get(map::REQUEST_FLOWS, &request_key(FROM, PUBLISHED, TCP))
        .unwrap();
    assert_eq!(
        (flow.backend, flow.kind, flow.state),
        (RIA, Kind::Remote as u8, State::Opening as u8)
    );
}

#[test]
fn forwarded_connection_is_tracked_as_established_after_tcp_handshake() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[RIA]);
    world.uplink(&syn(FROM, PUBLISHED)).redirected();
    let answer = tcp(PUBLISHED, FROM, SYN | ACK).dmac(reply_mac(ip(NODE)));
    world
        .tunnel(INGRESS_VNI, PEER, &answer)
        .leaves_by(UPLINK, &answer);
    assert_eq!(world.flows(), (1, 0));
    world.uplink(&tcp(FROM, PUBLISHED, ACK)).redirected();
    assert_eq!(world.flows(), (0, 1));
    let flow: Flow = world.get(map::FLOWS, &request_key(FROM, PUBLISHED, TCP)).unwrap();
    assert_eq!((flow.backend, flow.state), (RIA, State::Established as u8));
    // Check that this node has not logged the connection. It only forwards the packets, and the node that runs the
    // backend emits the flow record.
    assert_eq!(world.records().len(), 0);
}

#[test]
fn connections_to_published_port_are_distributed_round_robin() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB, RIA]);
    let mut verdicts = vec![];
    for port in 1..5 {
        verdicts.push(
            world
                .uplink(&syn(&format!("192.0.2.200:{port}"), PUBLISHED))
                .redirected(),
        );
    }
    assert_eq!((verdicts[0], verdicts[1]), (verdicts[2], verdicts[3]));
    assert_ne!(verdicts[0], verdicts[1]);
}

#[test]
fn ack_without_conntrack_entry_is_forwarded_to_remote_backend() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[RIA]);
    let sent = tcp(FROM, PUBLISHED, ACK);
    world
        .uplink(&sent)
        .enters_tunnel(INGRESS_VNI, PEER, request(&sent, RIA));
    // Change the published port's backend from the task `RIA` to the task `BOB`. The connection must still go to `RIA`,
    // because the ACK above created a conntrack entry.
    world.publish(8080, 80, TCP, &[BOB]);
    world
        .uplink(&sent)
        .enters_tunnel(INGRESS_VNI, PEER, request(&sent, RIA));
}

#[test]
fn ack_without_conntrack_entry_is_delivered_to_local_backend() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    world
        .uplink(&tcp(FROM, PUBLISHED, ACK))
        .reaches_task(BOB_IF, tcp(FROM, BOB_PORT, ACK));
    let reset = tcp(BOB_PORT, FROM, RST).no_payload();
    world
        .task(BOB_IF, &reset)
        .leaves_by(UPLINK, tcp(PUBLISHED, FROM, RST).no_payload());
    assert_eq!(
        world.flow(&request_key(FROM, PUBLISHED, TCP)).unwrap().state,
        State::Closing as u8
    );
}

#[test]
fn published_port_ignores_tcp_rst_for_unknown_connection() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    world
        .uplink(&tcp(FROM, PUBLISHED, RST))
        .dropped(DropReason::NoFlow);
}

#[test]
fn published_port_without_backends_rejects_requests() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[]);
    world.publish(5353, 53, UDP, &[]);
    let sent = syn(FROM, PUBLISHED).seq(41, 0);
    let reset = tcp(PUBLISHED, FROM, RST | ACK)
        .no_payload()
        .seq(0, 42)
        .generated();
    world
        .uplink(&sent)
        .rejected_to_uplink(DropReason::NoBackend, reset);
    let sent = udp(FROM, "192.0.2.11:5353");
    let unreachable = error(NODE, CLIENT, 3, 3, 0, &sent).generated();
    world
        .uplink(&sent)
        .rejected_to_uplink(DropReason::NoBackend, unreachable);
}

#[test]
fn unrelated_uplink_traffic_passes_to_host() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    world.uplink(&syn(FROM, "192.0.2.11:22")).passed();
    world.uplink(&udp(FROM, PUBLISHED)).passed();
    world.uplink(&syn(FROM, "192.0.2.12:8080")).passed();
    world.uplink(&ping(CLIENT, NODE)).passed();
    world
        .uplink(&error(CLIENT, NODE, 3, 3, 0, &udp("192.0.2.11:9", FROM)))
        .passed();
    let question = arp([2; 6], CLIENT, NODE);
    world.frame(program::UPLINK_INGRESS, UPLINK, &question).passed();
    let mut malformed = syn(FROM, PUBLISHED).bytes();
    malformed[14] = 0x44;
    world.frame(program::UPLINK_INGRESS, UPLINK, &malformed).passed();
    world.counted(Path::Pass, 7);
}

#[test]
fn packet_that_has_ip_options_is_dropped_only_if_port_is_published() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    world
        .uplink(&syn(FROM, PUBLISHED).ip_options())
        .dropped(DropReason::IpOptions);
    world.uplink(&syn(FROM, "192.0.2.11:22").ip_options()).passed();
}

/// Opens a flow to the local backend `BOB` through another node. That node, `PEER`, receives the client's SYN on its
/// published port and tunnels it to this node.
fn receive_from_peer(world: &mut World) {
    world.publish(8080, 80, TCP, &[RIA]);
    let incoming = syn(FROM, "192.0.2.12:8080").dmac(request_mac(BOB));
    world
        .tunnel(INGRESS_VNI, PEER, &incoming)
        .reaches_task(BOB_IF, clamped(FROM, BOB_PORT));
}

#[test]
fn reply_is_tunnelled_to_node_that_received_request() {
    let mut world = World::new();
    receive_from_peer(&mut world);
    let answer = tcp(BOB_PORT, FROM, ACK);
    let sent = reply(&tcp("192.0.2.12:8080", FROM, ACK), PEER);
    world.task(BOB_IF, &answer).enters_tunnel(INGRESS_VNI, PEER, sent);
    world.counted(Path::ReplyOut, 1);
}

#[test]
fn tunnelled_syn_ack_has_mss_clamped() {
    let mut world = World::new();
    receive_from_peer(&mut world);
    let answer = tcp(BOB_PORT, FROM, SYN | ACK).tcp_options(&[2, 4, 0x05, 0xb4]);
    let sent = tcp("192.0.2.12:8080", FROM, SYN | ACK).tcp_options(&[[2, 4], tunnel_mss()].concat());
    world
        .task(BOB_IF, &answer)
        .enters_tunnel(INGRESS_VNI, PEER, reply(&sent, PEER));
}

#[test]
fn direct_server_return_uses_ingress_node_address_as_source() {
    let mut world = World::new();
    world.configure(REPLY_DIRECT);
    receive_from_peer(&mut world);
    world.task(BOB_IF, &tcp(BOB_PORT, FROM, SYN | ACK)).redirected();
    world
        .task(BOB_IF, &tcp(BOB_PORT, FROM, ACK))
        .leaves_by(UPLINK, tcp("192.0.2.12:8080", FROM, ACK));
    world.counted(Path::ReplyDirect, 1);
}

#[test]
fn handshake_and_teardown_packets_from_backend_are_sent_through_ingress_node() {
    let mut world = World::new();
    world.configure(REPLY_DIRECT);
    receive_from_peer(&mut world);
    for flags in [SYN | ACK, FIN | ACK, RST] {
        let sent = reply(&tcp("192.0.2.12:8080", FROM, flags), PEER);
        world
            .task(BOB_IF, &tcp(BOB_PORT, FROM, flags))
            .enters_tunnel(INGRESS_VNI, PEER, sent);
    }
}

#[test]
fn reply_is_delivered_to_host_if_client_and_backend_share_node() {
    let mut world = World::new();
    world.configure(REPLY_DIRECT);
    world.publish(8080, 80, TCP, &[RIA]);
    let incoming = syn("192.0.2.11:40000", "192.0.2.12:8080").dmac(request_mac(BOB));
    world
        .tunnel(INGRESS_VNI, PEER, &incoming)
        .reaches_task(BOB_IF, clamped("192.0.2.11:40000", BOB_PORT));
    let answer = tcp(BOB_PORT, "192.0.2.11:40000", ACK);
    let sent = tcp("192.0.2.12:8080", "192.0.2.11:40000", ACK).dmac(UPLINK_MAC);
    world.task(BOB_IF, &answer).injected(UPLINK, sent);
    world.counted(Path::ReplyInject, 1);
}

#[test]
fn connection_to_published_port_is_reset_if_backend_is_removed() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    world
        .uplink(&syn(FROM, PUBLISHED))
        .reaches_task(BOB_IF, syn(FROM, BOB_PORT));
    world.remove_endpoint(BOB);
    let sent = tcp(FROM, PUBLISHED, ACK | FIN).seq(5, 77);
    let reset = tcp(PUBLISHED, FROM, RST).no_payload().seq(77, 0).generated();
    world
        .uplink(&sent)
        .rejected_to_uplink(DropReason::BackendGone, reset);
}

#[test]
fn flow_record_contains_client_address() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    world
        .uplink(&syn(FROM, PUBLISHED))
        .reaches_task(BOB_IF, syn(FROM, BOB_PORT));
    let record = world.records()[0];
    assert_eq!(
        (record.vni, record.node, record.service),
        (INGRESS_VNI, ip(NODE), 7)
    );
    assert_eq!(
        (record.original, record.translated),
        (tuple(FROM, PUBLISHED), tuple(FROM, BOB_PORT))
    );
}

also_over_ipv6![
    published_port_preserves_client_address,
    local_backend_reply_leaves_through_uplink,
    request_and_reply_are_forwarded_through_published_udp_port,
    request_for_remote_backend_is_tunnelled_unmodified,
    mss_of_tunnelled_syn_is_clamped,
    mss_is_clamped_when_other_tcp_options_precede_it,
    mss_is_not_clamped_if_already_small_or_options_are_malformed,
    forwarded_flow_keeps_its_backend_when_backend_list_changes,
    forwarded_connection_is_tracked_as_established_after_tcp_handshake,
    connections_to_published_port_are_distributed_round_robin,
    ack_without_conntrack_entry_is_forwarded_to_remote_backend,
    ack_without_conntrack_entry_is_delivered_to_local_backend,
    published_port_ignores_tcp_rst_for_unknown_connection,
    published_port_without_backends_rejects_requests,
    unrelated_uplink_traffic_passes_to_host,
    reply_is_tunnelled_to_node_that_received_request,
    tunnelled_syn_ack_has_mss_clamped,
    handshake_and_teardown_packets_from_backend_are_sent_through_ingress_node,
    connection_to_published_port_is_reset_if_backend_is_removed,
    flow_record_contains_client_address,
];
