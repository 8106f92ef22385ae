//! Tests that spoofed packets can neither establish flows nor close or evict other clients' flows.

use std::net::Ipv4Addr;

use mesh_abi::addressing::{INGRESS_VNI, reply_mac, request_mac};
use mesh_abi::conntrack::{Flow, FlowKey, SECOND, idle_limit};
use mesh_abi::egress::node_port;
use mesh_abi::net::Endpoint;
use mesh_abi::{Be16, map};

use crate::family::also_over_ipv6;
use crate::packet::{ACK, FIN, RST, SYN, syn, tcp, udp};
use crate::world::{
    ANN, ANN_IF, BLUE, BOB, BOB_IF, FLOWS_CAPACITY, NODE, PEER, PEER2, REQUESTS_CAPACITY, RIA, UPLINK, World,
    ip, tuple,
};

const TCP: u8 = 6;
const UDP: u8 = 17;
const PSH: u8 = 8;
const PUBLISHED: &str = "192.0.2.11:8080";
const BOB_PORT: &str = "10.0.1.11:80";

/// Endpoint ID of a task that runs on the remote node `PEER2`.
const SUE: u32 = 5;

/// Floods a local and a remote backend with SYNs from spoofed addresses. This evicts the conntrack entry of every
/// client flow that is not yet established. If `guesses` is set, each spoofed client also sends an ACK with a guessed
/// acknowledgement number.
fn flood(world: &mut World, guesses: bool) {
    world.publish(8081, 81, TCP, &[BOB]);
    world.publish(8082, 82, TCP, &[RIA]);
    let [here, there] = ["192.0.2.11:8081", "192.0.2.11:8082"];
    let spoofed_client = |number| {
        let from = format!("{}:1024", Ipv4Addr::from_bits(0x0a63_0001 + number));
        let guess = |to| tcp(&from, to, PSH | ACK).seq(1001, 0x7000_0000);
        let opening = [
            (UPLINK, syn(&from, here)),
            (BOB_IF, tcp("10.0.1.11:81", &from, SYN | ACK)),
            (UPLINK, syn(&from, there)),
        ];
        let more = [here, there].map(|to| (UPLINK, guess(to)));
        opening
            .into_iter()
            .chain(more.into_iter().filter(move |_| guesses))
    };
    world.flood((0..REQUESTS_CAPACITY).flat_map(spoofed_client));
    // Evict all remaining flows that are not established. The flood should have evicted them already, but the kernel's
    // LRU eviction is only approximate.
    world.evict_requests();
}

#[test]
fn tcp_flow_is_established_only_by_correct_ack_number() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    let third = |from: &str, flags, ack| tcp(from, PUBLISHED, flags).seq(1001, ack);
    // Try to complete the TCP handshake with packets that lack the ACK flag or acknowledge the wrong number. The
    // SYN-ACK has sequence number 1000, so the only valid acknowledgement number is 1001.
    for (port, flags, ack) in [
        (1, PSH, 0),
        (2, PSH, 1001),
        (3, 0, 1001),
        (4, ACK, 1000),
        (5, ACK | PSH, 1 << 20),
    ] {
        let from = format!("10.99.0.1:{port}");
        world.uplink(&syn(&from, PUBLISHED)).redirected();
        world.task(BOB_IF, &tcp(BOB_PORT, &from, SYN | ACK)).redirected();
        world.uplink(&third(&from, flags, ack)).redirected();
        assert_eq!(world.flows().1, 0, "flags {flags:#x}, acknowledged {ack}");
    }
    let from = "192.0.2.200:40000";
    world.uplink(&syn(from, PUBLISHED)).redirected();
    world.task(BOB_IF, &tcp(BOB_PORT, from, SYN | ACK)).redirected();
    world.uplink(&third(from, ACK, 1001)).redirected();
    assert_eq!(world.flows().1, 2);
}

#[test]
fn handshakes_complete_during_syn_flood() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[ANN, BOB]);
    flood(&mut world, false);
    for port in 40_000..40_004 {
        let from = format!("192.0.2.200:{port}");
        let [_, interface, ..] = world.uplink(&syn(&from, PUBLISHED)).redirected();
        let backend = if interface == ANN_IF {
            "10.0.1.10:80"
        } else {
            BOB_PORT
        };
        let answer = tcp(backend, &from, SYN | ACK);
        world
            .task(interface, &answer)
            .leaves_by(UPLINK, tcp(PUBLISHED, &from, SYN | ACK));
        flood(&mut world, false);
        let request = |ack| tcp(&from, PUBLISHED, ACK).seq(1001, ack);
        world
            .uplink(&request(1001))
            .reaches_task(interface, tcp(&from, backend, ACK).seq(1001, 1001));
        let answer = tcp(backend, &from, ACK).seq(1001, 1006);
        world
            .task(interface, &answer)
            .leaves_by(UPLINK, tcp(PUBLISHED, &from, ACK).seq(1001, 1006));
    }
    assert_eq!(
        world.flows().1,
        8,
        "each connection should be established by its first exchange"
    );
}

#[test]
fn handshakes_complete_during_other_floods() {
    let floods: [fn(&mut World, &str) -> [u32; 4]; 3] = [
        |world, from| {
            let request = syn(from, "192.0.2.12:8080").dmac(request_mac(BOB));
            world.tunnel(INGRESS_VNI, PEER, &request).redirected()
        },
        |world, from| world.uplink(&tcp(from, PUBLISHED, ACK)).redirected(),
        |world, from| world.uplink(&udp(from, PUBLISHED)).redirected(),
    ];
    for (kind, send) in ["tunnelled SYN", "ACK", "UDP"].into_iter().zip(floods) {
        let mut world = World::new();
        world.publish(8080, 80, TCP, &[ANN, BOB]);
        world.publish(8080, 80, UDP, &[ANN, BOB]);
        for number in 0..REQUESTS_CAPACITY {
            send(
                &mut world,
                &format!("{}:1024", Ipv4Addr::from_bits(0x0a63_0001 + number)),
            );
        }
        let clients = || (40_000..40_020).map(|port| format!("192.0.2.200:{port}"));
        let chosen: Vec<_> = clients()
            .map(|from| world.uplink(&syn(&from, PUBLISHED)).redirected())
            .collect();
        world.evict_requests();
        for (from, backend) in clients().zip(chosen) {
            assert_eq!(
                world.uplink(&tcp(&from, PUBLISHED, ACK)).redirected(),
                backend,
                "{kind} flood"
            );
        }
    }
}

#[test]
fn egress_flows_survive_external_syn_flood() {
    let mut world = World::new();
    world.enable_egress();
    world.publish(8080, 80, TCP, &[BOB]);
    let (from, far) = ("10.0.1.10:40000", "9.9.9.9:443");
    let outside = format!("{NODE}:{}", node_port(ANN, 40_000));
    world.task(ANN_IF, &syn(from, far)).redirected();
    world.task(ANN_IF, &udp(from, far)).redirected();
    flood(&mut world, false);
    world
        .uplink(&tcp(far, &outside, SYN | ACK))
        .reaches_task(ANN_IF, tcp(far, from, SYN | ACK));
    world
        .uplink(&udp(far, &outside))
        .reaches_task(ANN_IF, udp(far, from));
}

/// Opens 20 client connections to backends on two other nodes. Returns one pair per connection: the client's address,
/// and the forwarding verdict for the client's packets as `[action, ifindex, vni, node]`.
fn passed_on(world: &mut World) -> Vec<(String, [u32; 4])> {
    let sue = Endpoint {
        id: SUE,
        vni: BLUE,
        address: ip("10.0.1.21"),
        ifindex: 0,
        node: ip(PEER2),
        flags: 0,
        ..Endpoint::default()
    };
    world.endpoint(sue);
    world.publish(8080, 80, TCP, &[RIA, SUE]);
    let connect = |port| {
        let from = format!("192.0.2.200:{port}");
        let verdict = world.uplink(&syn(&from, PUBLISHED)).redirected();
        let node = if verdict[3] == ip(PEER).get() { PEER } else { PEER2 };
        let answer = tcp(PUBLISHED, &from, SYN | ACK).dmac(reply_mac(ip(NODE)));
        world
            .tunnel(INGRESS_VNI, node, &answer)
            .leaves_by(UPLINK, &answer);
        assert_eq!(
            world
                .uplink(&tcp(&from, PUBLISHED, ACK).seq(1001, 1001))
                .redirected(),
            verdict
        );
        (from, verdict)
    };
    (40_000..40_020).map(connect).collect()
}

#[test]
fn idle_connections_to_remote_backends_survive_syn_flood() {
    let mut world = World::new();
    let idle = passed_on(&mut world);
    flood(&mut world, true);
    assert_eq!(world.flows().1, idle.len());
    // Change the published port's backends. If the flood evicted a connection's conntrack entry, that connection now
    // goes to the new backend and fails the check below.
    world.publish(8080, 80, TCP, &[BOB]);
    for (from, verdict) in idle {
        assert_eq!(
            world
                .uplink(&tcp(&from, PUBLISHED, ACK).seq(1001, 1001))
                .redirected(),
            verdict,
            "{from}"
        );
    }
}

#[test]
fn udp_flows_keep_their_backend_after_conntrack_eviction() {
    let mut world = World::new();
    world.publish(8080, 80, UDP, &[ANN, BOB]);
    let clients = (40_000..40_010).map(|port| format!("192.0.2.200:{port}"));
    let known: Vec<_> = clients
        .map(|from| (world.uplink(&udp(&from, PUBLISHED)).redirected(), from))
        .collect();
    flood(&mut world, false);
    for (verdict, from) in known.into_iter().rev() {
        assert_eq!(
            world.uplink(&udp(&from, PUBLISHED)).redirected(),
            verdict,
            "{from}"
        );
    }
}

#[test]
fn valid_ack_does_not_establish_flow_after_backend_has_sent_rst() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    let from = "10.99.0.1:1";
    world.uplink(&syn(from, PUBLISHED)).redirected();
    world.task(BOB_IF, &tcp(BOB_PORT, from, SYN | ACK)).redirected();
    world
        .uplink(&tcp(from, PUBLISHED, ACK).seq(1001, 1 << 30))
        .redirected();
    world.task(BOB_IF, &tcp(BOB_PORT, from, RST)).redirected();
    world
        .uplink(&tcp(from, PUBLISHED, ACK).seq(1001, 1001))
        .redirected();
    assert_eq!(world.flows().1, 0);
}

#[test]
fn out_of_window_fin_and_rst_are_ignored() {
    for (backend, here) in [(BOB, true), (RIA, false)] {
        for flags in [RST, FIN | ACK] {
            let mut world = World::new();
            world.publish(8080, 80, TCP, &[backend]);
            let from = "192.0.2.200:40000";
            let verdict = world.uplink(&syn(from, PUBLISHED)).redirected();
            if here {
                world.task(BOB_IF, &tcp(BOB_PORT, from, SYN | ACK)).redirected();
            } else {
                let answer = tcp(PUBLISHED, from, SYN | ACK).dmac(reply_mac(ip(NODE)));
                world.tunnel(INGRESS_VNI, PEER, &answer).redirected();
            }
            let sent = |flags, seq| tcp(from, PUBLISHED, flags).seq(seq, 1001);
            world.uplink(&sent(ACK, 1001)).redirected();
            // Change the published port's backend, so that the test can detect whether the forged packets below close
            // the connection. If they do, the client's next packet goes to the new backend.
            world.publish(8080, 80, TCP, &[ANN]);
            for seq in [0, 1 << 20, 1 << 31] {
                world.uplink(&sent(flags, seq + 200_000)).redirected();
                world.uplink(&syn(from, PUBLISHED)).redirected();
            }
            assert_eq!(
                world.uplink(&sent(ACK, 1001)).redirected(),
                verdict,
                "flags {flags:#x}"
            );
        }
    }
}

/// An RST from a client may be spoofed even if its sequence number is in the expected window. Only the backend can
/// therefore confirm that the connection has ended.
#[test]
fn rst_from_client_is_not_trusted_until_backend_also_sends_rst() {
    for here in [true, false] {
        let mut world = World::new();
        world.publish(8080, 80, TCP, &[if here { BOB } else { RIA }]);
        let from = "192.0.2.200:40000";
        let verdict = world.uplink(&syn(from, PUBLISHED)).redirected();
        let answer = |world: &mut World, flags, seq| {
            if here {
                world
                    .task(BOB_IF, &tcp(BOB_PORT, from, flags).seq(seq, 1001))
                    .redirected();
            } else {
                let answer = tcp(PUBLISHED, from, flags)
                    .seq(seq, 1001)
                    .dmac(reply_mac(ip(NODE)));
                world.tunnel(INGRESS_VNI, PEER, &answer).redirected();
            }
        };
        let sent = |flags, seq, ack| tcp(from, PUBLISHED, flags).seq(seq, ack);
        answer(&mut world, SYN | ACK, 1000);
        world.uplink(&sent(ACK, 1001, 1001)).redirected();
        world.uplink(&sent(RST, 1002, 0)).redirected();
        // Change the port's backend, so that the test can detect whether the connection is load-balanced again.
        world.publish(8080, 80, TCP, &[ANN]);
        world.age(3600);
        assert_eq!(
            world.uplink(&syn(from, PUBLISHED)).redirected(),
            verdict,
            "a SYN after the client's RST should go to the same backend"
        );
        assert_eq!(
            world.uplink(&sent(ACK, 1002, 1001)).redirected(),
            verdict,
            "the old connection should keep its backend"
        );
        answer(&mut world, SYN | ACK, 5000);
        world.uplink(&sent(ACK, 1001, 5001)).redirected();
        assert_eq!(
            world.uplink(&syn(from, PUBLISHED)).redirected(),
            verdict,
            "a SYN should not move the newly established connection"
        );
        answer(&mut world, RST, 5001);
        assert_ne!(
            world.uplink(&syn(from, PUBLISHED)).redirected(),
            verdict,
            "a SYN after the backend's RST should be balanced again"
        );
    }
}

#[test]
fn connections_keep_their_backend_after_eviction_from_full_conntrack() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[ANN, BOB]);
    let mut other = tuple("10.0.1.99:80", "10.0.1.98:0");
    for number in 0..FLOWS_CAPACITY {
        let [high, low] = [number >> 16, number & 0xffff].map(|part| u16::try_from(part).unwrap());
        (other.sport, other.dport) = (Be16::new(high), Be16::new(low));
        world.put(map::FLOWS, FlowKey::new(BLUE, other, TCP), Flow::default());
    }
    let connect = |port| {
        let from = format!("192.0.2.200:{port}");
        let verdict = world.uplink(&syn(&from, PUBLISHED)).redirected();
        let backend = if verdict[1] == ANN_IF {
            "10.0.1.10:80"
        } else {
            BOB_PORT
        };
        world
            .task(verdict[1], &tcp(backend, &from, SYN | ACK))
            .redirected();
        assert_eq!(
            world
                .uplink(&tcp(&from, PUBLISHED, ACK).seq(1001, 1001))
                .redirected(),
            verdict
        );
        (from, verdict)
    };
    // Open 20 connections, and check below that they keep their backends after conntrack eviction. Skip the first
    // connection, which may change its backend. The node chose that backend before it noticed that the conntrack map
    // was full.
    let idle: Vec<_> = (40_000..40_020).map(connect).skip(1).collect();
    world.evict_requests();
    for (from, verdict) in idle {
        assert_eq!(
            world
                .uplink(&tcp(&from, PUBLISHED, ACK).seq(1001, 1001))
                .redirected(),
            verdict,
            "{from}"
        );
    }
}

#[test]
fn spoofed_packets_cannot_shorten_egress_flow_timeout() {
    let mut world = World::new();
    world.enable_egress();
    let (from, far) = ("10.0.1.10:40000", "9.9.9.9:443");
    let outside = format!("{NODE}:{}", node_port(ANN, 40_000));
    world.task(ANN_IF, &syn(from, far)).redirected();
    world.uplink(&tcp(far, &outside, SYN | ACK)).redirected();
    world
        .task(ANN_IF, &tcp(from, far, ACK).seq(1001, 1001))
        .redirected();
    for flags in [RST, SYN | ACK] {
        world.uplink(&tcp(far, &outside, flags).seq(1005, 0)).redirected();
    }
    let flow = world.flow(&FlowKey::new(BLUE, tuple(from, far), TCP)).unwrap();
    assert_eq!(idle_limit(TCP, flow.state, flow.flags), 86_400 * SECOND);
}

also_over_ipv6![
    tcp_flow_is_established_only_by_correct_ack_number,
    handshakes_complete_during_syn_flood,
    handshakes_complete_during_other_floods,
    egress_flows_survive_external_syn_flood,
    idle_connections_to_remote_backends_survive_syn_flood,
    udp_flows_keep_their_backend_after_conntrack_eviction,
    valid_ack_does_not_establish_flow_after_backend_has_sent_rst,
    out_of_window_fin_and_rst_are_ignored,
    rst_from_client_is_not_trusted_until_backend_also_sends_rst,
    connections_keep_their_backend_after_eviction_from_full_conntrack,
    spoofed_packets_cannot_shorten_egress_flow_timeout,
];
