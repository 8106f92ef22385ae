//! Tests for egress: source NAT of traffic from tasks to external addresses and to the node itself.

use aya::maps::Array;
use mesh_abi::addressing::{HOST_DEVICE_MAC, INGRESS_VNI};
use mesh_abi::conntrack::{Flow, FlowKey, Kind, Tuple};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::egress::{PORTS, node_port};
use mesh_abi::net::BLOCK_METADATA;
use mesh_abi::{Be16, map, program};

use crate::packet::{ACK, FIN, RST, SYN, error, mac, ping, pong, raw, syn, tcp, udp};
use crate::world::{
    ANN, ANN_IF, BLUE, BOB, CID, CID_IF, GATEWAY, NODE, UPLINK, World, ip, key, request_key, tuple,
};

const TCP: u8 = 6;
const LOOPBACK: u32 = 1;
/// Index of the interface on which the node receives packets from its tasks.
const HOST_IF: u32 = 8;
const ANN_PORT: &str = "10.0.1.10:40000";
const FAR: &str = "9.9.9.9:443";
/// Source address that host processes see for traffic from tasks.
const TASKS: &str = "169.254.53.55";

/// Returns the source `IP:PORT` that a task's packet has after egress source NAT. `address` is the IP address after
/// NAT, `endpoint` is the task's endpoint ID, and `port` is the original source port.
fn mapped(address: &str, endpoint: u32, port: u16) -> String {
    format!("{address}:{}", node_port(endpoint, port))
}

fn open() -> World {
    let mut world = World::new();
    world.enable_egress();
    world.map::<Array<_, u32>>(map::HOST_DEVICE).set(0, HOST_IF, 0).unwrap();
    world
}

#[test]
fn egress_connection_uses_node_address_and_gets_replies() {
    let mut world = open();
    let outside = mapped(NODE, ANN, 40000);
    world.task(ANN_IF, &syn(ANN_PORT, FAR)).leaves_by(UPLINK, syn(&outside, FAR));
    let reply = tcp(FAR, &outside, SYN | ACK);
    world.uplink(&reply).reaches_task(ANN_IF, tcp(FAR, ANN_PORT, SYN | ACK));
    world.task(ANN_IF, &tcp(ANN_PORT, FAR, ACK)).leaves_by(UPLINK, tcp(&outside, FAR, ACK));
    assert_eq!(world.flows(), (0, 2), "the flow should be established");
    world.uplink(&tcp(FAR, &outside, ACK)).reaches_task(ANN_IF, tcp(FAR, ANN_PORT, ACK));
    world.counted(Path::EgressOut, 2);
    world.counted(Path::EgressIn, 2);
    let flow: Flow = world.get(map::FLOWS, &key(BLUE, ANN_PORT, FAR, TCP)).unwrap();
    assert_eq!((flow.kind, flow.backend, flow.partner_vni), (Kind::Egress as u8, ANN, INGRESS_VNI));
}

#[test]
fn tasks_with_same_address_and_port_get_distinct_nat_ports() {
    let mut world = open();
    // Two tasks in different networks have the same address, and both send from the same port.
    let from = "10.0.1.11:40000";
    let mut ports = vec![];
    for (interface, endpoint) in [(crate::world::BOB_IF, BOB), (CID_IF, CID)] {
        let sent = world.task(interface, &udp(from, "9.9.9.9:53"));
        let port = u16::from_be_bytes(sent.output.bytes[34..36].try_into().unwrap());
        assert_eq!(sent.redirected(), [3, UPLINK, 0, 0]);
        ports.push((interface, endpoint, port));
    }
    assert_ne!(ports[0].2, ports[1].2);
    for (interface, _, port) in ports {
        let reply = udp("9.9.9.9:53", &format!("{NODE}:{port}"));
        world.uplink(&reply).reaches_task(interface, udp("9.9.9.9:53", from));
    }
}

#[test]
fn egress_ping_identifier_is_translated() {
    let mut world = open();
    let outside = node_port(ANN, 7);
    for _ in 0..2 {
        let sent = ping(NODE, "9.9.9.9").identifier(outside);
        world.task(ANN_IF, &ping("10.0.1.10", "9.9.9.9")).leaves_by(UPLINK, sent);
        let reply = pong("9.9.9.9", NODE).identifier(outside);
        world.uplink(&reply).reaches_task(ANN_IF, pong("9.9.9.9", "10.0.1.10"));
    }
    let sent = ping(NODE, "9.9.9.9").identifier(outside);
    // A router on the path responds with an ICMP "time exceeded" error, as it would to traceroute. The error must reach
    // the task.
    let icmp = error("192.0.2.1", NODE, 11, 0, 0, &sent);
    let expected = error("192.0.2.1", "10.0.1.10", 11, 0, 0, &ping("10.0.1.10", "9.9.9.9"));
    world.uplink(&icmp).reaches_task(ANN_IF, expected);
    world.uplink(&pong("9.9.9.8", NODE).identifier(outside)).passed();
    world.uplink(&pong("9.9.9.9", NODE)).passed();
}

#[test]
fn egress_icmp_errors_are_translated_in_both_directions() {
    let mut world = open();
    let (server, outside) = ("9.9.9.9:53", mapped(NODE, ANN, 40000));
    world.task(ANN_IF, &udp(ANN_PORT, server)).leaves_by(UPLINK, udp(&outside, server));
    let icmp = error("192.0.2.1", NODE, 3, 4, 1400, &udp(&outside, server));
    let expected = error("192.0.2.1", "10.0.1.10", 3, 4, 1400, &udp(ANN_PORT, server));
    world.uplink(&icmp).reaches_task(ANN_IF, expected);
    world.uplink(&udp(server, &outside)).reaches_task(ANN_IF, udp(server, ANN_PORT));
    let refused = error("10.0.1.10", "9.9.9.9", 3, 3, 0, &udp(server, ANN_PORT));
    world.task(ANN_IF, &refused).leaves_by(UPLINK, error(NODE, "9.9.9.9", 3, 3, 0, &udp(server, &outside)));
}

#[test]
fn internal_network_rejects_egress() {
    let mut world = World::new();
    world.put(map::EGRESS_SOURCES, UPLINK, ip(NODE));
    for address in ["9.9.9.9", NODE] {
        let sent = syn(ANN_PORT, &format!("{address}:443")).dmac(mac(GATEWAY.parse().unwrap()));
        let reply = error(GATEWAY, "10.0.1.10", 3, 0, 0, &sent).generated();
        world.task(ANN_IF, &sent).rejected(DropReason::NoRoute, ANN_IF, reply);
    }
    let sent = ping("10.0.1.10", "9.9.9.9").dmac(mac(GATEWAY.parse().unwrap()));
    let reply = error(GATEWAY, "10.0.1.10", 3, 0, 0, &sent).generated();
    world.task(ANN_IF, &sent).rejected(DropReason::NoRoute, ANN_IF, reply);
}

#[test]
fn egress_rejects_unroutable_and_reserved_destinations() {
    let mut world = open();
    // Each destination is rejected for a different reason. The first has an `unreachable` route, and the second is
    // routed through an interface that is not an uplink. The third is a loopback address, the fourth is in 0.0.0.0/8,
    // and the last is reserved by the dataplane.
    for address in ["198.51.100.1", "203.0.113.1", "127.0.0.1", "0.0.0.1", "169.254.53.54"] {
        let sent = syn(ANN_PORT, &format!("{address}:443")).dmac(mac(GATEWAY.parse().unwrap()));
        let reply = error(GATEWAY, "10.0.1.10", 3, 0, 0, &sent).generated();
        world.task(ANN_IF, &sent).rejected(DropReason::NoRoute, ANN_IF, reply);
    }
    let sent = raw("10.0.1.10", "9.9.9.9", 47).dmac(mac(GATEWAY.parse().unwrap()));
    let reply = error(GATEWAY, "10.0.1.10", 3, 0, 0, &sent).generated();
    world.task(ANN_IF, &sent).rejected(DropReason::NoRoute, ANN_IF, reply);
    assert_eq!(world.flows(), (0, 0));
}

#[test]
fn metadata_setting_blocks_existing_and_new_flows() {
    let mut world = open();
    let to = |from| udp(from, "169.254.169.254:80").dmac(mac(GATEWAY.parse().unwrap()));
    world.task(ANN_IF, &to(ANN_PORT)).redirected();
    world.configure(BLOCK_METADATA);
    for sent in [to(ANN_PORT), to("10.0.1.10:40002")] {
        let reply = error(GATEWAY, "10.0.1.10", 3, 3, 0, &sent).generated();
        world.task(ANN_IF, &sent).rejected(DropReason::MetadataBlocked, ANN_IF, reply);
    }
    world.task(ANN_IF, &syn(ANN_PORT, FAR)).leaves_by(UPLINK, syn(&mapped(NODE, ANN, 40000), FAR));
}

#[test]
fn task_cannot_send_packets_to_the_vxlan_port() {
    let mut world = open();
    for node in ["192.0.2.12", "9.9.9.9", NODE] {
        let sent = udp(ANN_PORT, &format!("{node}:4789")).dmac(mac(GATEWAY.parse().unwrap()));
        let reply = error(GATEWAY, "10.0.1.10", 3, 3, 0, &sent).generated();
        world.task(ANN_IF, &sent).rejected(DropReason::ForgedTunnel, ANN_IF, reply);
    }
}

#[test]
fn source_address_of_packet_from_task_to_host_is_translated() {
    let mut world = open();
    let (own, seen) = (format!("{NODE}:9100"), mapped(TASKS, ANN, 40000));
    let sent = syn(&seen, &own).smac([0; 6]).dmac(HOST_DEVICE_MAC);
    world.task(ANN_IF, &syn(ANN_PORT, &own)).injected(HOST_IF, sent);
    let reply = tcp(&own, &seen, SYN | ACK).bytes();
    world
        .frame(program::LOOPBACK_INGRESS, LOOPBACK, &reply)
        .reaches_task(ANN_IF, tcp(&own, ANN_PORT, SYN | ACK));
    world.counted(Path::EgressHost, 1);
    // Send a packet from port 9101 on the host. The task never connected to that port, so the packet matches no flow
    // and passes to the host's network stack.
    world.frame(program::LOOPBACK_INGRESS, LOOPBACK, &tcp("192.0.2.11:9101", &seen, ACK).bytes()).passed();
}

#[test]
fn packets_matching_no_egress_flow_pass_to_host() {
    let mut world = open();
    let outside = mapped(NODE, ANN, 40000);
    world.task(ANN_IF, &syn(ANN_PORT, FAR)).redirected();
    for packet in [tcp("9.9.9.9:444", &outside, ACK), tcp("9.9.9.8:443", &outside, ACK), udp(FAR, &outside)] {
        world.uplink(&packet).passed();
    }
    world.uplink(&tcp(FAR, "192.0.2.11:40000", ACK)).passed();
}

#[test]
fn egress_connection_survives_if_its_nat_port_becomes_a_published_port() {
    let mut world = open();
    let port = node_port(ANN, 40000);
    let outside = format!("{NODE}:{port}");
    world.task(ANN_IF, &syn(ANN_PORT, FAR)).redirected();
    world.publish(port, 80, TCP, &[BOB]);
    world.uplink(&tcp(FAR, &outside, SYN | ACK)).reaches_task(ANN_IF, tcp(FAR, ANN_PORT, SYN | ACK));
    world.uplink(&syn("9.9.9.9:50000", &outside)).reaches_task(3, syn("9.9.9.9:50000", "10.0.1.11:80"));
}

#[test]
fn outgoing_tcp_segment_is_rejected_with_rst_if_it_has_no_conntrack_entry() {
    let mut world = open();
    let sent = tcp(ANN_PORT, FAR, ACK).seq(5, 77);
    let reset = tcp(FAR, ANN_PORT, RST).no_payload().seq(77, 0).generated();
    world.task(ANN_IF, &sent).rejected(DropReason::NoFlow, ANN_IF, reset);
}

#[test]
fn reply_to_egress_traffic_is_passed_to_host_if_task_was_removed() {
    let mut world = open();
    world.task(ANN_IF, &syn(ANN_PORT, FAR)).redirected();
    world.remove_endpoint(ANN);
    world.uplink(&tcp(FAR, &mapped(NODE, ANN, 40000), SYN | ACK)).passed();
}

/// Even if one task has used up all its NAT source ports for a destination, other tasks can still connect to that
/// destination.
#[test]
fn one_task_cannot_exhaust_egress_ports() {
    let mut world = open();
    let remote = tuple(FAR, &format!("{NODE}:0"));
    let held: Flow = {
        world.task(ANN_IF, &syn(ANN_PORT, FAR)).redirected();
        world.get(map::FLOWS_OPENING, &request_key(FAR, &mapped(NODE, ANN, 40000), TCP)).unwrap()
    };
    for port in 0..PORTS {
        let to = Tuple { dport: Be16::new(node_port(ANN, port)), ..remote };
        world.put(map::FLOWS, FlowKey::new(INGRESS_VNI, to, TCP), held);
    }
    world.task(ANN_IF, &syn("10.0.1.10:40001", FAR)).dropped(DropReason::NoSourcePort);
    let mut served = 0;
    for port in 0..50 {
        let sent = world.task(CID_IF, &syn(&format!("10.0.1.11:{}", 40000 + 2 * port), FAR));
        served += u32::from(sent.output.result == 7);
    }
    assert!(served > 45, "{served} of 50");
}

#[test]
fn egress_port_is_reused_after_close() {
    let mut world = open();
    let outside = mapped(NODE, ANN, 40000);
    world.task(ANN_IF, &syn(ANN_PORT, FAR)).redirected();
    world.uplink(&tcp(FAR, &outside, SYN | ACK)).redirected();
    world.task(ANN_IF, &tcp(ANN_PORT, FAR, ACK | FIN)).redirected();
    world.uplink(&tcp(FAR, &outside, ACK | FIN)).redirected();
    // Open a second connection from the task. NAT maps source ports that differ by `PORTS` to the same external port,
    // so this connection reuses the external port of the closed one.
    let again = format!("10.0.1.10:{}", 40000 - PORTS);
    world.task(ANN_IF, &syn(&again, FAR)).leaves_by(UPLINK, syn(&outside, FAR));
    assert!(world.get::<_, Flow>(map::FLOWS_OPENING, &request_key(FAR, &outside, TCP)).is_some());
    world.counted(Path::Remapped, 0);
}
