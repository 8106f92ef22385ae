//! Tests for egress: source NAT of traffic from tasks to external addresses and to the node itself.

use std::net::UdpSocket;

use aya::maps::Array;
use mesh_abi::addressing::{HOST_DEVICE_MAC, INGRESS_VNI};
use mesh_abi::allowance::Table;
use mesh_abi::budget::Owner;
use mesh_abi::conntrack::{Flow, FlowKey, Kind, Tuple};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::egress::{MAX_PORT_ATTEMPTS, PORTS, is_node_port, node_port, retry_port};
use mesh_abi::ipv6::Address;
use mesh_abi::net::{BLOCK_METADATA, EGRESS, Endpoint, NodeAddress};
use mesh_abi::{Be16, map, program};

use crate::family::{address, also_over_ipv6, is_ipv6, select_ipv6, short, transport_offset};
use crate::packet::{ACK, Body, FIN, Packet, RST, SYN, error, mac, ping, pong, raw, syn, tcp, udp};
use crate::run::{Context, test_run};
use crate::world::{
    ANN, ANN_IF, BLUE, BOB, BOB_IF, CID, CID_IF, GATEWAY, HOST_IF, NODE, RED, SENDER, UPLINK, UPLINK_MAC,
    World, ip, key, request_key, tuple, with_task_mac,
};

const TCP: u8 = 6;
const UDP: u8 = 17;
const LOOPBACK: u32 = 1;
const ANN_PORT: &str = "10.0.1.10:40000";
const FAR: &str = "9.9.9.9:443";
/// Source address that host processes see for traffic from tasks.
const TASKS: &str = "169.254.53.55";

/// Returns the source `IP:PORT` that a task's packet has after egress source NAT. `address` is the IP address after
/// NAT, `endpoint` is the task's endpoint ID, and `port` is the original source port.
fn mapped(address: &str, endpoint: u32, port: u16) -> String {
    format!("{address}:{}", node_port(endpoint, port))
}

impl World {
    /// Allows the tasks on all interfaces to send traffic to external networks (egress).
    pub fn enable_egress(&mut self) {
        self.interface(ANN_IF, BLUE, "10.0.1.10", "198.18.0.1", EGRESS);
        self.interface(BOB_IF, BLUE, "10.0.1.11", "0.0.0.0", EGRESS);
        self.interface(CID_IF, RED, "10.0.1.11", "198.18.0.2", EGRESS);
        self.set_egress_source(NODE);
        self.map::<Array<_, u32>>(map::HOST_DEVICE)
            .set(0, &HOST_IF, 0)
            .unwrap();
    }

    fn set_egress_source(&mut self, source: &str) {
        self.put(map::EGRESS_SOURCES, UPLINK, ip(source));
        self.put(map::EGRESS_SOURCES6, UPLINK, Address::from(address(source)));
    }
}

fn open() -> World {
    let mut world = World::new();
    world.enable_egress();
    world
}

#[test]
fn egress_connection_uses_node_address_and_gets_replies() {
    let mut world = open();
    let outside = mapped(NODE, ANN, 40000);
    world
        .task(ANN_IF, &syn(ANN_PORT, FAR))
        .leaves_by(UPLINK, syn(&outside, FAR));
    let reply = tcp(FAR, &outside, SYN | ACK);
    world
        .uplink(&reply)
        .reaches_task(ANN_IF, tcp(FAR, ANN_PORT, SYN | ACK));
    world
        .task(ANN_IF, &tcp(ANN_PORT, FAR, ACK))
        .leaves_by(UPLINK, tcp(&outside, FAR, ACK));
    assert_eq!(world.flows(), (0, 2), "the flow should be established");
    world
        .uplink(&tcp(FAR, &outside, ACK))
        .reaches_task(ANN_IF, tcp(FAR, ANN_PORT, ACK));
    world.counted(Path::EgressOut, 2);
    world.counted(Path::EgressIn, 2);
    let flow: Flow = world.get(map::FLOWS, &key(BLUE, ANN_PORT, FAR, TCP)).unwrap();
    assert_eq!(
        (flow.kind, flow.backend, flow.partner_vni),
        (Kind::Egress as u8, ANN, INGRESS_VNI)
    );
}

#[test]
fn tasks_with_same_address_and_port_get_distinct_nat_ports() {
    let mut world = open();
    // Two tasks in different networks have the same address, and both send from the same port.
    let from = "10.0.1.11:40000";
    let mut ports = vec![];
    for (interface, endpoint) in [(BOB_IF, BOB), (CID_IF, CID)] {
        let sent = world.task(interface, &udp(from, "9.9.9.9:53"));
        let port = source_port(&sent.output.bytes);
        assert_eq!(sent.redirected(), [3, UPLINK, 0, 0]);
        ports.push((interface, endpoint, port));
    }
    assert_ne!(ports[0].2, ports[1].2);
    for (interface, _, port) in ports {
        let reply = udp("9.9.9.9:53", &format!("{NODE}:{port}"));
        world
            .uplink(&reply)
            .reaches_task(interface, udp("9.9.9.9:53", from));
    }
}

#[test]
fn egress_ping_identifier_is_translated() {
    let mut world = open();
    let outside = node_port(ANN, 7);
    for _ in 0..2 {
        let sent = ping(NODE, "9.9.9.9").identifier(outside);
        world
            .task(ANN_IF, &ping("10.0.1.10", "9.9.9.9"))
            .leaves_by(UPLINK, sent);
        let reply = pong("9.9.9.9", NODE).identifier(outside);
        world
            .uplink(&reply)
            .reaches_task(ANN_IF, pong("9.9.9.9", "10.0.1.10"));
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
    world
        .task(ANN_IF, &udp(ANN_PORT, server))
        .leaves_by(UPLINK, udp(&outside, server));
    let icmp = error("192.0.2.1", NODE, 3, 4, 1400, &udp(&outside, server));
    let expected = error("192.0.2.1", "10.0.1.10", 3, 4, 1400, &udp(ANN_PORT, server));
    world.uplink(&icmp).reaches_task(ANN_IF, expected);
    world
        .uplink(&udp(server, &outside))
        .reaches_task(ANN_IF, udp(server, ANN_PORT));
    let refused = error("10.0.1.10", "9.9.9.9", 3, 3, 0, &udp(server, ANN_PORT));
    world
        .task(ANN_IF, &refused)
        .leaves_by(UPLINK, error(NODE, "9.9.9.9", 3, 3, 0, &udp(server, &outside)));
}

#[test]
fn internal_network_rejects_egress() {
    let mut world = World::new();
    world.put(map::EGRESS_SOURCES, UPLINK, ip(NODE));
    for address in ["9.9.9.9", NODE] {
        let sent = syn(ANN_PORT, &format!("{address}:443")).dmac(mac(GATEWAY.parse().unwrap()));
        let reply = error(GATEWAY, "10.0.1.10", 3, 0, 0, &sent).generated();
        world
            .task(ANN_IF, &sent)
            .rejected(DropReason::NoRoute, ANN_IF, reply);
    }
    let sent = ping("10.0.1.10", "9.9.9.9").dmac(mac(GATEWAY.parse().unwrap()));
    let reply = error(GATEWAY, "10.0.1.10", 3, 0, 0, &sent).generated();
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::NoRoute, ANN_IF, reply);
}

#[test]
fn egress_rejects_unroutable_and_reserved_destinations() {
    let mut world = open();
    // Each destination is rejected for a different reason. The first has an `unreachable` route, and the second is
    // routed through an interface that is not an uplink. The third is a loopback address, the fourth is in 0.0.0.0/8,
    // and the last is reserved by the dataplane.
    for address in [
        "198.51.100.1",
        "203.0.113.1",
        "127.0.0.1",
        "0.0.0.1",
        "169.254.53.54",
    ] {
        for packet in [syn, udp] {
            let (to, gateway) = (format!("{address}:443"), mac(GATEWAY.parse().unwrap()));
            let sent = packet(ANN_PORT, &to).dmac(gateway);
            // An IPv6 client must be able to fall back to IPv4 at once.
            let is_routed = ["198.51.100.1", "203.0.113.1"].contains(&address);
            let reply = if is_ipv6() && is_routed && matches!(sent.body, Body::Tcp { .. }) {
                tcp(&to, ANN_PORT, RST | ACK)
                    .no_payload()
                    .seq(0, 1001)
                    .smac(gateway)
            } else {
                error(
                    GATEWAY,
                    "10.0.1.10",
                    3,
                    if is_ipv6() && is_routed { 3 } else { 0 },
                    0,
                    &sent,
                )
            };
            world
                .task(ANN_IF, &sent)
                .rejected(DropReason::NoRoute, ANN_IF, reply.generated());
        }
    }
    let sent = raw("10.0.1.10", "9.9.9.9", 47).dmac(mac(GATEWAY.parse().unwrap()));
    let reply = error(GATEWAY, "10.0.1.10", 3, 0, 0, &sent).generated();
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::NoRoute, ANN_IF, reply);
    assert_eq!(world.flows(), (0, 0));
}

#[test]
fn blocking_cloud_metadata_rejects_existing_and_new_flows() {
    let mut world = open();
    let to = |from| udp(from, "169.254.169.254:80").dmac(mac(GATEWAY.parse().unwrap()));
    world.task(ANN_IF, &to(ANN_PORT)).redirected();
    world.configure(BLOCK_METADATA);
    for sent in [to(ANN_PORT), to("10.0.1.10:40002")] {
        let reply = error(GATEWAY, "10.0.1.10", 3, 3, 0, &sent).generated();
        world
            .task(ANN_IF, &sent)
            .rejected(DropReason::MetadataBlocked, ANN_IF, reply);
    }
    world
        .task(ANN_IF, &syn(ANN_PORT, FAR))
        .leaves_by(UPLINK, syn(&mapped(NODE, ANN, 40000), FAR));
}

#[test]
fn blocking_cloud_metadata_covers_all_clouds_but_not_dns() {
    let mut world = open();
    world.configure(BLOCK_METADATA);
    for address in [
        "169.254.169.254",
        "169.254.42.42",
        "100.100.100.200",
        "168.63.129.16",
        "192.0.0.192",
    ] {
        for packet in [syn, udp] {
            world.task(ANN_IF, &packet(ANN_PORT, &format!("{address}:80")));
            assert_eq!(world.new_drops(), [DropReason::MetadataBlocked], "{address}");
            world
                .task(ANN_IF, &packet(ANN_PORT, &format!("{address}:53")))
                .redirected();
        }
    }
    world
        .task(ANN_IF, &syn(ANN_PORT, "100.100.100.100:80"))
        .redirected();
}

#[test]
fn last_hop_packet_reaches_host_but_no_task() {
    let mut world = open();
    world.publish(8080, 80, UDP, &[ANN]);
    let outside = mapped(NODE, ANN, 40000);
    world.task(ANN_IF, &syn(ANN_PORT, FAR)).redirected();
    world.uplink(&tcp(FAR, &outside, SYN | ACK)).redirected();
    world.task(ANN_IF, &tcp(ANN_PORT, FAR, ACK)).redirected();
    for sent in [tcp(FAR, &outside, ACK), udp(FAR, "192.0.2.11:8080")] {
        // The second round finds the flow in the cache.
        for ttl in [0, 1] {
            world
                .uplink(&Packet { ttl, ..sent.clone() })
                .dropped(DropReason::TtlExceeded);
            world
                .uplink(&Packet {
                    ttl: 2,
                    ..sent.clone()
                })
                .bytes_to(ANN_IF);
        }
    }
    world
        .uplink(&Packet {
            ttl: 1,
            ..tcp("9.9.9.8:443", &outside, ACK)
        })
        .passed();
}

#[test]
fn task_cannot_send_packets_to_the_vxlan_port() {
    let mut world = open();
    for node in ["192.0.2.12", "9.9.9.9", NODE] {
        let sent = udp(ANN_PORT, &format!("{node}:4789")).dmac(mac(GATEWAY.parse().unwrap()));
        let reply = error(GATEWAY, "10.0.1.10", 3, 3, 0, &sent).generated();
        world
            .task(ANN_IF, &sent)
            .rejected(DropReason::ForgedTunnel, ANN_IF, reply);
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
    world
        .frame(
            program::LOOPBACK_INGRESS,
            LOOPBACK,
            &tcp("192.0.2.11:9101", &seen, ACK).bytes(),
        )
        .passed();
}

#[test]
fn packets_matching_no_egress_flow_pass_to_host() {
    let mut world = open();
    let outside = mapped(NODE, ANN, 40000);
    world.task(ANN_IF, &syn(ANN_PORT, FAR)).redirected();
    for packet in [
        tcp("9.9.9.9:444", &outside, ACK),
        tcp("9.9.9.8:443", &outside, ACK),
        udp(FAR, &outside),
    ] {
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
    world
        .uplink(&tcp(FAR, &outside, SYN | ACK))
        .reaches_task(ANN_IF, tcp(FAR, ANN_PORT, SYN | ACK));
    world
        .uplink(&syn("9.9.9.9:50000", &outside))
        .reaches_task(3, syn("9.9.9.9:50000", "10.0.1.11:80"));
}

#[test]
fn outgoing_tcp_segment_is_rejected_with_rst_if_it_has_no_conntrack_entry() {
    let mut world = open();
    let sent = tcp(ANN_PORT, FAR, ACK).seq(5, 77);
    let reset = tcp(FAR, ANN_PORT, RST).no_payload().seq(77, 0).generated();
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::NoFlow, ANN_IF, reset);
}

#[test]
fn reply_to_egress_traffic_is_passed_to_host_if_task_was_removed() {
    let mut world = open();
    world.task(ANN_IF, &syn(ANN_PORT, FAR)).redirected();
    world.remove_endpoint(ANN);
    world
        .uplink(&tcp(FAR, &mapped(NODE, ANN, 40000), SYN | ACK))
        .passed();
}

/// Even if one task has used up all its NAT source ports for a destination, other tasks can still connect to that
/// destination.
#[test]
fn one_task_cannot_exhaust_egress_ports() {
    let mut world = open();
    let remote = tuple(FAR, &format!("{NODE}:0"));
    let held: Flow = {
        world.task(ANN_IF, &syn(ANN_PORT, FAR)).redirected();
        world
            .get(
                map::FLOWS_OPENING,
                &request_key(FAR, &mapped(NODE, ANN, 40000), TCP),
            )
            .unwrap()
    };
    let last_resort = (0..PORTS.into()).map(|random| retry_port(ANN, MAX_PORT_ATTEMPTS - 1, random));
    for port in (0..30_000).filter(|port| is_node_port(*port)).chain(last_resort) {
        let to = Tuple {
            dport: Be16::new(port),
            ..remote
        };
        world.put(map::FLOWS, FlowKey::new(INGRESS_VNI, to, TCP), held);
    }
    world
        .task(ANN_IF, &syn("10.0.1.10:40001", FAR))
        .dropped(DropReason::NoSourcePort);
    assert_eq!(
        crate::allowances::limited(&mut world, Table::SourcePorts),
        [Owner::task(ANN)]
    );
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
    // Open a second connection from the task. NAT ignores the lowest bit of the source port, so this connection reuses
    // the external port of the closed one.
    world
        .task(ANN_IF, &syn("10.0.1.10:40001", FAR))
        .leaves_by(UPLINK, syn(&outside, FAR));
    assert!(
        world
            .get::<_, Flow>(map::FLOWS_OPENING, &request_key(FAR, &outside, TCP))
            .is_some()
    );
    world.counted(Path::Remapped, 0);
}

#[test]
fn one_task_connects_from_every_ephemeral_port_to_one_destination() {
    let mut world = open();
    let (task, uplink) = (program::TASK_EGRESS, program::UPLINK_INGRESS);
    let [task, uplink] = [task, uplink].map(|name| world.loaded.program(name));
    let run = |program, ifindex, packet: Packet| {
        let frame = with_task_mac(ifindex, packet.bytes(), SENDER);
        test_run(
            program,
            Context {
                ifindex,
                ..Context::default()
            },
            &frame,
        )
        .unwrap()
        .bytes
    };
    let connect = |port| {
        let from = format!("10.0.1.10:{port}");
        let outside = source_port(&run(task, ANN_IF, syn(&from, FAR)));
        run(uplink, UPLINK, tcp(FAR, &format!("{NODE}:{outside}"), SYN | ACK));
        run(task, ANN_IF, tcp(&from, FAR, ACK).seq(1001, 1001));
    };
    let is_ipv6 = is_ipv6();
    let connect_all = || {
        select_ipv6(is_ipv6);
        (32_768..61_000).for_each(connect);
    };
    world.loaded.netns.run(connect_all).unwrap();
    assert_eq!(world.new_drops(), []);
    assert_eq!(world.flows(), (0, 2 * 28_232));
}

fn source_port(frame: &[u8]) -> u16 {
    u16::from_be_bytes([frame[transport_offset()], frame[transport_offset() + 1]])
}

#[test]
fn udp_flow_and_ping_follow_new_node_address() {
    let mut world = open();
    let send_from = |world: &mut World, address: &str| {
        let outside = mapped(address, ANN, 40000);
        world
            .task(ANN_IF, &udp(ANN_PORT, FAR))
            .leaves_by(UPLINK, udp(&outside, FAR));
        world
            .uplink(&udp(FAR, &outside))
            .reaches_task(ANN_IF, udp(FAR, ANN_PORT));
        let sent = ping(address, "9.9.9.9").identifier(node_port(ANN, 7));
        world
            .task(ANN_IF, &ping("10.0.1.10", "9.9.9.9"))
            .leaves_by(UPLINK, sent);
    };
    send_from(&mut world, NODE);
    // Give the uplink a second address. The flows must keep the old address until it is removed. The new address comes
    // from `EGRESS_SOURCES`, which is also the fallback on kernels whose route lookup returns no source address.
    world.put(
        map::NODE_ADDRESSES,
        short("192.0.2.5"),
        NodeAddress {
            ifindex: UPLINK,
            mac: UPLINK_MAC,
            flags: 0,
        },
    );
    world.set_egress_source("192.0.2.5");
    send_from(&mut world, NODE);
    world.remove::<_, NodeAddress>(map::NODE_ADDRESSES, &short(NODE));
    send_from(&mut world, "192.0.2.5");
    assert_eq!(world.flows(), (4, 0), "the old translations should be removed");
}

#[test]
fn egress_nat_rewrites_source_port_unless_task_publishes_it() {
    let mut world = open();
    let ann: Endpoint = world.get(map::ENDPOINTS_BY_ID, &ANN).unwrap();
    world.endpoint(Endpoint { flags: 0, ..ann });
    world.publish(5060, 5060, UDP, &[BOB]);
    for port in [5060, 4789, 7946, 0, 53, 700, 2377] {
        let sent = udp(&format!("10.0.1.10:{port}"), FAR);
        world
            .task(ANN_IF, &sent)
            .leaves_by(UPLINK, udp(&mapped(NODE, ANN, port), FAR));
    }
    // `BOB` publishes port 5070, but with the target port 5080. NAT must therefore not preserve the source port 5070.
    world.publish(5070, 5080, UDP, &[BOB]);
    world
        .task(BOB_IF, &udp("10.0.1.11:5070", FAR))
        .leaves_by(UPLINK, udp(&mapped(NODE, BOB, 5070), FAR));
}

#[test]
fn random_nat_port_avoids_ports_bound_on_host() {
    let mut world = open();
    // Bind host sockets to 500 of the NAT ports. The task's source ports 5000 and 5001 map to the same NAT port, so the
    // second flow gets a random port, which must not be one of the bound ports.
    let bind = |port| UdpSocket::bind(("::", port)).unwrap();
    let _sockets = world
        .loaded
        .netns
        .run(|| (20_000..20_500).map(bind).collect::<Vec<_>>())
        .unwrap();
    for server in 1..=300 {
        let server = format!("9.9.9.9:{server}");
        world.task(ANN_IF, &udp("10.0.1.10:5000", &server));
        let port = source_port(&world.task(ANN_IF, &udp("10.0.1.10:5001", &server)).output.bytes);
        assert!(
            port != node_port(ANN, 5000) && !(20_000..20_500).contains(&port),
            "{port}"
        );
    }
}

#[test]
fn replacement_task_takes_over_nat_mapping_of_published_port() {
    for sends_first in [true, false] {
        let mut world = open();
        let (old, new, outside) = ("10.0.1.10:5060", "10.0.1.11:5060", "192.0.2.11:5060");
        world.publish(5060, 5060, UDP, &[ANN]);
        world
            .task(ANN_IF, &udp(old, FAR))
            .leaves_by(UPLINK, udp(outside, FAR));
        world
            .uplink(&udp(FAR, outside))
            .reaches_task(ANN_IF, udp(FAR, old));
        world.remove_endpoint(ANN);
        world.publish(5060, 5060, UDP, &[BOB]);
        if sends_first {
            world
                .task(BOB_IF, &udp(new, FAR))
                .leaves_by(UPLINK, udp(outside, FAR));
        }
        world
            .uplink(&udp(FAR, outside))
            .reaches_task(BOB_IF, udp(FAR, new));
    }
}

#[test]
fn new_egress_flow_invalidates_cached_host_delivery_verdict() {
    let mut world = open();
    let (outside, reply) = (mapped(NODE, ANN, 5000), |to: &str| {
        udp(FAR, to).payload(&[1; 100])
    });
    // The verdict is cached only for a port that is not foreign.
    world.fill_ports(map::FOREIGN_PORTS, 0);
    world.uplink(&reply(&outside)).passed();
    world.task(ANN_IF, &udp("10.0.1.10:5000", FAR)).redirected();
    world
        .uplink(&reply(&outside))
        .reaches_task(ANN_IF, reply("10.0.1.10:5000"));
}

#[test]
fn fragmented_egress_ping_is_translated() {
    let mut world = open();
    let split = |packet: Packet| packet.payload(&[1; 2000]).fragments(1408);
    let outside = node_port(ANN, 7);
    let requests = split(ping("10.0.1.10", "9.9.9.9"));
    world
        .frame(program::TASK_EGRESS, ANN_IF, &requests[1])
        .dropped(DropReason::FragmentUnknown);
    for (frame, expected) in requests
        .iter()
        .zip(split(ping(NODE, "9.9.9.9").identifier(outside)))
    {
        world
            .frame(program::TASK_EGRESS, ANN_IF, frame)
            .leaves_by(UPLINK, expected);
    }
    let replies = split(pong("9.9.9.9", NODE).identifier(outside));
    for (frame, expected) in replies.iter().zip(split(pong("9.9.9.9", "10.0.1.10"))) {
        world
            .frame(program::UPLINK_INGRESS, UPLINK, frame)
            .reaches_task(ANN_IF, expected);
    }
    for frame in [split(pong("9.9.9.8", NODE)), split(ping("9.9.9.7", NODE))].concat() {
        world.frame(program::UPLINK_INGRESS, UPLINK, &frame).passed();
    }
}

also_over_ipv6![
    egress_connection_uses_node_address_and_gets_replies,
    tasks_with_same_address_and_port_get_distinct_nat_ports,
    egress_ping_identifier_is_translated,
    egress_icmp_errors_are_translated_in_both_directions,
    internal_network_rejects_egress,
    egress_rejects_unroutable_and_reserved_destinations,
    blocking_cloud_metadata_rejects_existing_and_new_flows,
    last_hop_packet_reaches_host_but_no_task,
    task_cannot_send_packets_to_the_vxlan_port,
    source_address_of_packet_from_task_to_host_is_translated,
    packets_matching_no_egress_flow_pass_to_host,
    egress_connection_survives_if_its_nat_port_becomes_a_published_port,
    outgoing_tcp_segment_is_rejected_with_rst_if_it_has_no_conntrack_entry,
    reply_to_egress_traffic_is_passed_to_host_if_task_was_removed,
    one_task_cannot_exhaust_egress_ports,
    egress_port_is_reused_after_close,
    one_task_connects_from_every_ephemeral_port_to_one_destination,
    udp_flow_and_ping_follow_new_node_address,
    egress_nat_rewrites_source_port_unless_task_publishes_it,
    random_nat_port_avoids_ports_bound_on_host,
    replacement_task_takes_over_nat_mapping_of_published_port,
    new_egress_flow_invalidates_cached_host_delivery_verdict,
    fragmented_egress_ping_is_translated,
];
