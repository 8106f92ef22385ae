//! Strangers who invent packets in anybody's name: they prove nothing, and end no flow of others.

use std::net::Ipv4Addr;

use mesh_abi::addressing::{INGRESS_VNI, reply_mac};
use mesh_abi::conntrack::{Flow, FlowKey, SECOND, idle_limit};
use mesh_abi::egress::node_port;
use mesh_abi::net::Endpoint;
use mesh_abi::{Be16, map};

use crate::packet::{ACK, FIN, RST, SYN, syn, tcp, udp};
use crate::world::{
    ANN, ANN_IF, BLUE, BOB, BOB_IF, FLOWS_ROOM, NODE, PEER, PEER2, REQUESTS_ROOM, RIA, UPLINK, World, ip,
    tuple,
};

const TCP: u8 = 6;
const UDP: u8 = 17;
const PSH: u8 = 8;
const PUBLISHED: &str = "192.0.2.11:8080";
const BOB_PORT: &str = "10.0.1.11:80";

/// Another task on the second peer.
const SUE: u32 = 5;

/// Clients that nobody is send a SYN each, to a backend here and to one elsewhere, and perhaps a guess at what follows the
/// answer: so many that all is forgotten that may be.
fn flood(world: &mut World, guesses: bool) {
    world.publish(8081, 81, TCP, &[BOB]);
    world.publish(8082, 82, TCP, &[RIA]);
    let [here, there] = ["192.0.2.11:8081", "192.0.2.11:8082"];
    let stranger = |number| {
        let from = format!("{}:1024", Ipv4Addr::from_bits(0x0a63_0001 + number));
        let guess = |to| tcp(&from, to, PSH | ACK).seq(1001, 0x7000_0000);
        let opening = [
            (UPLINK, syn(&from, here)),
            (BOB_IF, tcp("10.0.1.11:81", &from, SYN | ACK)),
            (UPLINK, syn(&from, there)),
        ];
        let more = [here, there].map(|to| (UPLINK, guess(to)));
        opening.into_iter().chain(more.into_iter().filter(move |_| guesses))
    };
    world.flood((0..REQUESTS_ROOM).flat_map(stranger));
    // The kernel may have kept one or the other.
    world.forget_requests();
}

#[test]
fn only_who_got_the_answer_has_a_connection() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    let third = |from: &str, flags, ack| tcp(from, PUBLISHED, flags).seq(1001, ack);
    // The answer has the number 1000, so that 1001 acknowledges it.
    for (port, flags, ack) in
        [(1, PSH, 0), (2, PSH, 1001), (3, 0, 1001), (4, ACK, 1000), (5, ACK | PSH, 1 << 20)]
    {
        let from = format!("10.99.0.1:{port}");
        world.uplink(&syn(&from, PUBLISHED)).way();
        world.task(BOB_IF, &tcp(BOB_PORT, &from, SYN | ACK)).way();
        world.uplink(&third(&from, flags, ack)).way();
        assert_eq!(world.flows().1, 0, "flags {flags:#x}, acknowledged {ack}");
    }
    let from = "192.0.2.200:40000";
    world.uplink(&syn(from, PUBLISHED)).way();
    world.task(BOB_IF, &tcp(BOB_PORT, from, SYN | ACK)).way();
    world.uplink(&third(from, ACK, 1001)).way();
    assert_eq!(world.flows().1, 2);
}

#[test]
fn connections_are_opened_through_a_flood() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[ANN, BOB]);
    flood(&mut world, false);
    for port in 40_000..40_004 {
        let from = format!("192.0.2.200:{port}");
        let [_, interface, ..] = world.uplink(&syn(&from, PUBLISHED)).way();
        let backend = if interface == ANN_IF { "10.0.1.10:80" } else { BOB_PORT };
        let answer = tcp(backend, &from, SYN | ACK);
        world.task(interface, &answer).leaves_by(UPLINK, tcp(PUBLISHED, &from, SYN | ACK));
        flood(&mut world, false);
        let request = |ack| tcp(&from, PUBLISHED, ACK).seq(1001, ack);
        world.uplink(&request(1001)).reaches_task(interface, tcp(&from, backend, ACK).seq(1001, 1001));
        let answer = tcp(backend, &from, ACK).seq(1001, 1006);
        world.task(interface, &answer).leaves_by(UPLINK, tcp(PUBLISHED, &from, ACK).seq(1001, 1006));
    }
    assert_eq!(world.flows().1, 8, "each is proven by its first exchange");
}

#[test]
fn what_tasks_open_outlives_a_flood_from_outside() {
    let mut world = World::new();
    world.open_networks();
    world.publish(8080, 80, TCP, &[BOB]);
    let (from, far) = ("10.0.1.10:40000", "9.9.9.9:443");
    let outside = format!("{NODE}:{}", node_port(ANN, 40_000));
    world.task(ANN_IF, &syn(from, far)).way();
    world.task(ANN_IF, &udp(from, far)).way();
    flood(&mut world, false);
    world.uplink(&tcp(far, &outside, SYN | ACK)).reaches_task(ANN_IF, tcp(far, from, SYN | ACK));
    world.uplink(&udp(far, &outside)).reaches_task(ANN_IF, udp(far, from));
}

/// Connections of clients who say nothing for now, each to a backend on one of two other nodes.
fn passed_on(world: &mut World) -> Vec<(String, [u32; 4])> {
    let sue =
        Endpoint { id: SUE, vni: BLUE, address: ip("10.0.1.21"), ifindex: 0, node: ip(PEER2), flags: 0 };
    world.endpoint(sue);
    world.publish(8080, 80, TCP, &[RIA, SUE]);
    let connect = |port| {
        let from = format!("192.0.2.200:{port}");
        let way = world.uplink(&syn(&from, PUBLISHED)).way();
        let node = if way[3] == ip(PEER).get() { PEER } else { PEER2 };
        let answer = tcp(PUBLISHED, &from, SYN | ACK).dmac(reply_mac(ip(NODE)));
        world.tunnel(INGRESS_VNI, node, &answer).leaves_by(UPLINK, &answer);
        assert_eq!(world.uplink(&tcp(&from, PUBLISHED, ACK).seq(1001, 1001)).way(), way);
        (from, way)
    };
    (40_000..40_020).map(connect).collect()
}

#[test]
fn idle_connections_to_other_nodes_outlive_a_flood() {
    let mut world = World::new();
    let idle = passed_on(&mut world);
    flood(&mut world, true);
    assert_eq!(world.flows().1, idle.len());
    // Others are the backends of new ones.
    world.publish(8080, 80, TCP, &[BOB]);
    for (from, way) in idle {
        assert_eq!(world.uplink(&tcp(&from, PUBLISHED, ACK).seq(1001, 1001)).way(), way, "{from}");
    }
}

#[test]
fn forgotten_datagrams_find_their_backend_again() {
    let mut world = World::new();
    world.publish(8080, 80, UDP, &[ANN, BOB]);
    let clients = (40_000..40_010).map(|port| format!("192.0.2.200:{port}"));
    let known: Vec<_> = clients.map(|from| (world.uplink(&udp(&from, PUBLISHED)).way(), from)).collect();
    flood(&mut world, false);
    for (way, from) in known.into_iter().rev() {
        assert_eq!(world.uplink(&udp(&from, PUBLISHED)).way(), way, "{from}");
    }
}

#[test]
fn who_guesses_is_reset_and_has_to_begin_anew() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    let from = "10.99.0.1:1";
    world.uplink(&syn(from, PUBLISHED)).way();
    world.task(BOB_IF, &tcp(BOB_PORT, from, SYN | ACK)).way();
    world.uplink(&tcp(from, PUBLISHED, ACK).seq(1001, 1 << 30)).way();
    world.task(BOB_IF, &tcp(BOB_PORT, from, RST)).way();
    world.uplink(&tcp(from, PUBLISHED, ACK).seq(1001, 1001)).way();
    assert_eq!(world.flows().1, 0);
}

#[test]
fn who_does_not_know_where_a_connection_is_does_not_end_it() {
    for (backend, here) in [(BOB, true), (RIA, false)] {
        for flags in [RST, FIN | ACK] {
            let mut world = World::new();
            world.publish(8080, 80, TCP, &[backend]);
            let from = "192.0.2.200:40000";
            let way = world.uplink(&syn(from, PUBLISHED)).way();
            if here {
                world.task(BOB_IF, &tcp(BOB_PORT, from, SYN | ACK)).way();
            } else {
                let answer = tcp(PUBLISHED, from, SYN | ACK).dmac(reply_mac(ip(NODE)));
                world.tunnel(INGRESS_VNI, PEER, &answer).way();
            }
            let sent = |flags, seq| tcp(from, PUBLISHED, flags).seq(seq, 1001);
            world.uplink(&sent(ACK, 1001)).way();
            // New connections go to another.
            world.publish(8080, 80, TCP, &[ANN]);
            for seq in [0, 1 << 20, 1 << 31] {
                world.uplink(&sent(flags, seq + 200_000)).way();
                world.uplink(&syn(from, PUBLISHED)).way();
            }
            assert_eq!(world.uplink(&sent(ACK, 1001)).way(), way, "flags {flags:#x}");
        }
    }
}

/// The backend's kernel knows more than one who has guessed right.
#[test]
fn a_reset_in_a_clients_name_leaves_it_to_the_backend_whether_that_was_all() {
    for here in [true, false] {
        let mut world = World::new();
        world.publish(8080, 80, TCP, &[if here { BOB } else { RIA }]);
        let from = "192.0.2.200:40000";
        let way = world.uplink(&syn(from, PUBLISHED)).way();
        let answer = |world: &mut World, flags, seq| {
            if here {
                world.task(BOB_IF, &tcp(BOB_PORT, from, flags).seq(seq, 1001)).way();
            } else {
                let answer = tcp(PUBLISHED, from, flags).seq(seq, 1001).dmac(reply_mac(ip(NODE)));
                world.tunnel(INGRESS_VNI, PEER, &answer).way();
            }
        };
        let sent = |flags, seq, ack| tcp(from, PUBLISHED, flags).seq(seq, ack);
        answer(&mut world, SYN | ACK, 1000);
        world.uplink(&sent(ACK, 1001, 1001)).way();
        world.uplink(&sent(RST, 1002, 0)).way();
        // New connections go to another.
        world.publish(8080, 80, TCP, &[ANN]);
        world.age(3600);
        assert_eq!(world.uplink(&syn(from, PUBLISHED)).way(), way, "forged, or the same backend again");
        assert_eq!(world.uplink(&sent(ACK, 1002, 1001)).way(), way, "the old connection");
        answer(&mut world, SYN | ACK, 5000);
        world.uplink(&sent(ACK, 1001, 5001)).way();
        assert_eq!(world.uplink(&syn(from, PUBLISHED)).way(), way, "a new one, and it is proven");
        answer(&mut world, RST, 5001);
        assert_ne!(world.uplink(&syn(from, PUBLISHED)).way(), way, "the backend has ended it");
    }
}

#[test]
fn without_room_for_proven_connections_each_finds_its_backend_again() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[ANN, BOB]);
    let mut other = tuple("10.0.1.99:80", "10.0.1.98:0");
    for number in 0..FLOWS_ROOM {
        let [high, low] = [number >> 16, number & 0xffff].map(|part| u16::try_from(part).unwrap());
        (other.sport, other.dport) = (Be16::new(high), Be16::new(low));
        world.put(map::FLOWS, FlowKey::new(BLUE, other, TCP), Flow::default());
    }
    let connect = |port| {
        let from = format!("192.0.2.200:{port}");
        let way = world.uplink(&syn(&from, PUBLISHED)).way();
        let backend = if way[1] == ANN_IF { "10.0.1.10:80" } else { BOB_PORT };
        world.task(way[1], &tcp(backend, &from, SYN | ACK)).way();
        assert_eq!(world.uplink(&tcp(&from, PUBLISHED, ACK).seq(1001, 1001)).way(), way);
        (from, way)
    };
    // The first one finds out.
    let idle: Vec<_> = (40_000..40_020).map(connect).skip(1).collect();
    world.forget_requests();
    for (from, way) in idle {
        assert_eq!(world.uplink(&tcp(&from, PUBLISHED, ACK).seq(1001, 1001)).way(), way, "{from}");
    }
}

#[test]
fn nobody_outside_has_a_tasks_connection_begin_anew() {
    let mut world = World::new();
    world.open_networks();
    let (from, far) = ("10.0.1.10:40000", "9.9.9.9:443");
    let outside = format!("{NODE}:{}", node_port(ANN, 40_000));
    world.task(ANN_IF, &syn(from, far)).way();
    world.uplink(&tcp(far, &outside, SYN | ACK)).way();
    world.task(ANN_IF, &tcp(from, far, ACK).seq(1001, 1001)).way();
    for flags in [RST, SYN | ACK] {
        world.uplink(&tcp(far, &outside, flags).seq(1005, 0)).way();
    }
    let flow = world.flow(&FlowKey::new(BLUE, tuple(from, far), TCP)).unwrap();
    assert_eq!(idle_limit(TCP, flow.state, flow.flags), 86_400 * SECOND);
}
