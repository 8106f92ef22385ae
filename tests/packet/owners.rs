//! The search for the node that owns a connection, and what nodes and strangers cannot do by it.

use aya::maps::Array;
use mesh_abi::addressing::{
    INGRESS_VNI, REQUEST_MARK, SEARCH_MARK, UNKNOWN_MARK, mac_of, marked_mac, reply_mac, request_mac,
};
use mesh_abi::balancing::HASH;
use mesh_abi::conntrack::{RequestRate, TCP};
use mesh_abi::drop::DropReason;
use mesh_abi::map;
use mesh_abi::net::{Endpoint, Frontend};
use mesh_abi::program::UPLINK_INGRESS;

use crate::packet::{ACK, Packet, SYN, error, syn, tcp};
use crate::world::{BLUE, BOB, BOB_IF, NODE, PEER, PEER2, RIA, UPLINK, VXLAN, World, ip};

const FROM: &str = "192.0.2.200:40000";
const HERE: &str = "192.0.2.11:8080";
const BOB_PORT: &str = "10.0.1.11:80";
/// A task on the second peer.
const FAR: u32 = 9;

/// BOB takes new connections, and RIA drains; so many questions were asked just now.
fn world(asked: u32) -> World {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB, RIA]);
    world.change_ports(|port| Frontend { count: 1, owners: 1, ..port });
    let rate = RequestRate { moment: u32::MAX, opened: asked };
    world.map::<Array<_, RequestRate>>(map::SEARCH_RATE).set(0, rate, 0).unwrap();
    world
}

fn marked(packet: &Packet, mark: u8, number: u32) -> Packet {
    packet.clone().smac(mac_of(ip(NODE))).dmac(marked_mac(mark, number))
}

#[test]
fn only_who_was_asked_says_no_and_what_nobody_owns_is_balanced() {
    let (mut world, segment) = (world(0), tcp(FROM, HERE, ACK));
    let no = marked(&segment, UNKNOWN_MARK, 0);
    world.tunnel(INGRESS_VNI, PEER, &no).dropped(DropReason::NoFlow);
    world.uplink(&segment).enters_tunnel(INGRESS_VNI, PEER, marked(&segment, SEARCH_MARK, RIA));
    world.tunnel(INGRESS_VNI, PEER2, &no).dropped(DropReason::NoFlow);
    world.tunnel(INGRESS_VNI, PEER, &no).injected(UPLINK, &no);
    world.uplink(&segment).reaches_task(BOB_IF, tcp(FROM, BOB_PORT, ACK));
}

#[test]
fn a_flood_sets_off_only_so_many_questions() {
    world(1 << 16).uplink(&tcp(FROM, HERE, ACK)).bytes_to(BOB_IF);
}

#[test]
fn a_node_that_does_not_own_a_connection_sends_the_packet_back_and_remembers_nothing() {
    let (mut world, segment) = (world(0), tcp(FROM, "192.0.2.12:8080", ACK));
    let back = marked(&segment, UNKNOWN_MARK, 0);
    world.tunnel(INGRESS_VNI, PEER, &marked(&segment, SEARCH_MARK, BOB)).enters_tunnel(
        INGRESS_VNI,
        PEER,
        back,
    );
    assert_eq!(world.flows(), (0, 0));
}

#[test]
fn replies_follow_a_client_to_a_node_that_knows_where_both_sides_are() {
    let (mut world, floating) = (world(0), "192.0.2.99:8080");
    let segment = |seq, ack| tcp(FROM, floating, ACK).seq(seq, ack).dmac(request_mac(BOB));
    world.tunnel(INGRESS_VNI, PEER, &syn(FROM, floating).dmac(request_mac(BOB))).way();
    world.task(BOB_IF, &tcp(BOB_PORT, FROM, SYN | ACK)).way();
    world.tunnel(INGRESS_VNI, PEER, &segment(1001, 1001)).way();
    // Wrong guesses, a right one that comes too soon, and one in time.
    for (waited, seq, ack) in [(1, 1 << 30, 1001), (1, 1001, 1 << 30), (0, 1001, 1001)] {
        world.age(waited);
        world.tunnel(INGRESS_VNI, PEER2, &segment(seq, ack)).dropped(DropReason::TunnelMark);
    }
    world.age(1);
    world.tunnel(INGRESS_VNI, PEER2, &segment(1001, 1001)).bytes_to(BOB_IF);
    assert_eq!(world.task(BOB_IF, &tcp(BOB_PORT, FROM, ACK)).way()[3], ip(PEER2).get());
}

#[test]
fn no_other_node_replies_for_a_backend_here() {
    let mut world = world(0);
    world.uplink(&syn(FROM, HERE)).bytes_to(BOB_IF);
    let invented = tcp(HERE, FROM, SYN | ACK).dmac(reply_mac(ip(NODE)));
    world.tunnel(INGRESS_VNI, PEER, &invented).dropped(DropReason::TunnelReply);
}

/// All new connections go to this task by Maglev; RIA's node may own old ones.
fn hashed(asked: u32, task: u32) -> World {
    let mut world = world(asked);
    world.endpoint(Endpoint {
        id: FAR,
        address: ip("10.0.1.30"),
        node: ip(PEER2),
        vni: BLUE,
        ..Endpoint::default()
    });
    world.publish(8080, 80, TCP, &[task, RIA]);
    world.change_ports(|port| Frontend { count: 1, owners: 1, flags: HASH, ..port });
    world
}

#[test]
fn with_maglev_nothing_is_remembered_until_the_node_of_the_hash_says_no() {
    let (mut world, segment) = (hashed(0, FAR), tcp(FROM, HERE, ACK));
    for (sent, mark) in [(&syn(FROM, HERE), REQUEST_MARK), (&segment, SEARCH_MARK), (&segment, SEARCH_MARK)] {
        world.uplink(sent).enters_tunnel(INGRESS_VNI, PEER2, marked(sent, mark, FAR));
    }
    let no = marked(&segment, UNKNOWN_MARK, 0);
    world.tunnel(INGRESS_VNI, PEER, &no).dropped(DropReason::NoFlow);
    assert_eq!(world.flows(), (0, 0));
    // The second one was under way meanwhile.
    for _ in 0..2 {
        world.tunnel(INGRESS_VNI, PEER2, &no).injected(UPLINK, &no);
        world.uplink(&segment).enters_tunnel(INGRESS_VNI, PEER, marked(&segment, SEARCH_MARK, RIA));
    }
}

#[test]
fn with_maglev_errors_and_fragments_go_the_way_of_their_connection() {
    let mut world = hashed(0, FAR);
    let told = error("192.0.2.254", NODE, 3, 4, 1400, &tcp(HERE, FROM, ACK));
    world.uplink(&told).enters_tunnel(INGRESS_VNI, PEER2, marked(&told, REQUEST_MARK, FAR));
    for fragment in tcp(FROM, HERE, ACK).payload(&[7; 2000]).fragments(1400) {
        assert_eq!(world.frame(UPLINK_INGRESS, UPLINK, &fragment).way()[3], ip(PEER2).get());
    }
    assert_eq!(world.flows(), (0, 0));
}

#[test]
fn with_maglev_a_connection_waits_for_the_end_of_a_flood_of_questions() {
    let (mut world, segment) = (hashed(1 << 16, FAR), tcp(FROM, HERE, ACK));
    world.tunnel(INGRESS_VNI, PEER2, &marked(&segment, UNKNOWN_MARK, 0)).dropped(DropReason::NoFlow);
    assert_eq!(world.flows(), (0, 0));
    drop(world);
    hashed(1 << 16, BOB).uplink(&segment).dropped(DropReason::NoFlow);
}

#[test]
fn a_syn_ack_is_acknowledged_exactly_or_not_at_all() {
    let (mut world, there) = (hashed(0, BOB), "192.0.2.12:8080");
    world.tunnel(INGRESS_VNI, PEER, &marked(&syn(FROM, there), REQUEST_MARK, BOB)).way();
    world.task(BOB_IF, &tcp(BOB_PORT, FROM, SYN | ACK)).way();
    for (ack, reaches, kept) in [(1002, VXLAN, 0), (1001, BOB_IF, 2)] {
        let guess = marked(&tcp(FROM, there, ACK).seq(1 << 30, ack), SEARCH_MARK, BOB);
        assert_eq!((world.tunnel(INGRESS_VNI, PEER, &guess).way()[1], world.flows().1), (reaches, kept));
    }
}

#[test]
fn so_is_a_bare_ack_that_a_syn_has_drawn() {
    let there = "192.0.2.12:8080";
    for first in [syn(FROM, there), tcp(FROM, there, ACK).seq(7, 1 << 20)] {
        let mut world = hashed(0, BOB);
        for sent in [first, syn(FROM, there)] {
            world.tunnel(INGRESS_VNI, PEER, &marked(&sent, REQUEST_MARK, BOB)).way();
        }
        world.task(BOB_IF, &tcp(BOB_PORT, FROM, ACK).seq(5000, 1001)).way();
        for (ack, reaches, kept) in [(5001, VXLAN, 0), (5000, BOB_IF, 2)] {
            let guess = marked(&tcp(FROM, there, ACK).seq(1 << 30, ack), SEARCH_MARK, BOB);
            assert_eq!((world.tunnel(INGRESS_VNI, PEER, &guess).way()[1], world.flows().1), (reaches, kept));
        }
    }
}

#[test]
fn a_strangers_syn_draws_no_connection_to_where_its_hash_leads_now() {
    let mut world = hashed(0, BOB);
    // Even with the numbers that the SYN has named.
    let segment = |to| tcp(FROM, to, ACK).seq(1001, 1001);
    world.uplink(&syn(FROM, HERE)).bytes_to(BOB_IF);
    world.uplink(&segment(HERE)).enters_tunnel(INGRESS_VNI, PEER, marked(&segment(HERE), SEARCH_MARK, RIA));
    let there = "192.0.2.12:8080";
    world.tunnel(INGRESS_VNI, PEER, &marked(&syn(FROM, there), REQUEST_MARK, BOB)).bytes_to(BOB_IF);
    let back = marked(&segment(there), UNKNOWN_MARK, 0);
    world.tunnel(INGRESS_VNI, PEER, &marked(&segment(there), SEARCH_MARK, BOB)).enters_tunnel(
        INGRESS_VNI,
        PEER,
        back,
    );
}
