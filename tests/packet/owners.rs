//! Tests the search for the node that owns a TCP connection, including attempts to abuse the search. The owner is the
//! node that runs the connection's backend.
//!
//! A node starts the search when it has no conntrack entry for a client's TCP segment. It queries other nodes in turn
//! by tunnelling the segment to them. A queried node sends the segment back if it does not know the connection.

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

use crate::family::also_over_ipv6;
use crate::packet::{ACK, Packet, SYN, error, syn, tcp};
use crate::world::{BLUE, BOB, BOB_IF, NODE, PEER, PEER2, RIA, UPLINK, VXLAN, World, ip};

const FROM: &str = "192.0.2.200:40000";
const HERE: &str = "192.0.2.11:8080";
const BOB_PORT: &str = "10.0.1.11:80";
/// Endpoint ID of a task on the remote node `PEER2`.
const FAR: u32 = 9;

/// Returns a test node with a published port whose only backend is the local task `BOB`. When this node has no
/// conntrack entry for a TCP connection, it queries the node `PEER` for the connection's backend. These queries are
/// rate limited, and `queries` is the initial value of the rate limiter's counter.
pub fn world(queries: u32) -> World {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB, RIA]);
    world.change_ports(|port| Frontend {
        count: 1,
        owners: 1,
        ..port
    });
    let rate = RequestRate {
        period: u32::MAX,
        opened: queries,
    };
    world
        .map::<Array<_, RequestRate>>(map::SEARCH_RATE)
        .set(0, &rate, 0)
        .unwrap();
    world
}

fn marked(packet: &Packet, mark: u8, number: u32) -> Packet {
    packet
        .clone()
        .smac(mac_of(ip(NODE)))
        .dmac(marked_mac(mark, number))
}

#[test]
fn reply_to_connection_lookup_is_dropped_if_sender_was_not_queried() {
    let (mut world, segment) = (world(0), tcp(FROM, HERE, ACK));
    let refusal = marked(&segment, UNKNOWN_MARK, 0);
    world
        .tunnel(INGRESS_VNI, PEER, &refusal)
        .dropped(DropReason::NoFlow);
    world
        .uplink(&segment)
        .enters_tunnel(INGRESS_VNI, PEER, marked(&segment, SEARCH_MARK, RIA));
    world
        .tunnel(INGRESS_VNI, PEER2, &refusal)
        .dropped(DropReason::NoFlow);
    world
        .tunnel(INGRESS_VNI, PEER, &refusal)
        .injected(UPLINK, &refusal);
    world
        .uplink(&segment)
        .reaches_task(BOB_IF, tcp(FROM, BOB_PORT, ACK));
}

#[test]
fn backend_is_chosen_locally_if_search_for_connection_owner_is_rate_limited() {
    world(1 << 16).uplink(&tcp(FROM, HERE, ACK)).bytes_to(BOB_IF);
}

#[test]
fn node_returns_forwarded_tcp_segment_of_unknown_connection_without_creating_flow() {
    let (mut world, segment) = (world(0), tcp(FROM, "192.0.2.12:8080", ACK));
    let back = marked(&segment, UNKNOWN_MARK, 0);
    world
        .tunnel(INGRESS_VNI, PEER, &marked(&segment, SEARCH_MARK, BOB))
        .enters_tunnel(INGRESS_VNI, PEER, back);
    assert_eq!(world.flows(), (0, 0));
}

#[test]
fn another_node_can_take_over_tcp_connection_only_with_valid_sequence_numbers() {
    let (mut world, floating) = (world(0), "192.0.2.99:8080");
    let segment = |seq, ack| tcp(FROM, floating, ACK).seq(seq, ack).dmac(request_mac(BOB));
    world
        .tunnel(INGRESS_VNI, PEER, &syn(FROM, floating).dmac(request_mac(BOB)))
        .redirected();
    world.task(BOB_IF, &tcp(BOB_PORT, FROM, SYN | ACK)).redirected();
    world.tunnel(INGRESS_VNI, PEER, &segment(1001, 1001)).redirected();
    // So far, the connection's traffic has come through node `PEER`. Node `PEER2` now tries to take over the connection
    // by sending three segments, all of which must be dropped. The first two have an out-of-window sequence or
    // acknowledgement number. The third is valid, but only one attempt per second is allowed.
    for (waited, seq, ack) in [(1, 1 << 30, 1001), (1, 1001, 1 << 30), (0, 1001, 1001)] {
        world.age(waited);
        world
            .tunnel(INGRESS_VNI, PEER2, &segment(seq, ack))
            .dropped(DropReason::TunnelMark);
    }
    world.age(1);
    world
        .tunnel(INGRESS_VNI, PEER2, &segment(1001, 1001))
        .bytes_to(BOB_IF);
    assert_eq!(
        world.task(BOB_IF, &tcp(BOB_PORT, FROM, ACK)).redirected()[3],
        ip(PEER2).get()
    );
}

#[test]
fn tunnelled_reply_is_dropped_if_backend_is_local() {
    let mut world = world(0);
    world.uplink(&syn(FROM, HERE)).bytes_to(BOB_IF);
    let forged = tcp(HERE, FROM, SYN | ACK).dmac(reply_mac(ip(NODE)));
    world
        .tunnel(INGRESS_VNI, PEER, &forged)
        .dropped(DropReason::TunnelReply);
}

/// Returns a test node with a published port that uses Maglev hashing. `task` is the port's only backend.
///
/// If the node has no conntrack entry for a TCP connection, it may query the node `PEER` to find the backend. These
/// queries are rate-limited. The parameter `queries` is the number of queries that the rate limiter has already
/// counted.
fn hashed(queries: u32, task: u32) -> World {
    let mut world = world(queries);
    world.endpoint(Endpoint {
        id: FAR,
        address: ip("10.0.1.30"),
        node: ip(PEER2),
        vni: BLUE,
        ..Endpoint::default()
    });
    world.publish(8080, 80, TCP, &[task, RIA]);
    world.change_ports(|port| Frontend {
        count: 1,
        owners: 1,
        flags: HASH,
        ..port
    });
    world
}

#[test]
fn maglev_flow_has_no_conntrack_entry_until_selected_node_rejects_tcp_segment() {
    let (mut world, segment) = (hashed(0, FAR), tcp(FROM, HERE, ACK));
    for (sent, mark) in [
        (&syn(FROM, HERE), REQUEST_MARK),
        (&segment, SEARCH_MARK),
        (&segment, SEARCH_MARK),
    ] {
        world
            .uplink(sent)
            .enters_tunnel(INGRESS_VNI, PEER2, marked(sent, mark, FAR));
    }
    let refusal = marked(&segment, UNKNOWN_MARK, 0);
    world
        .tunnel(INGRESS_VNI, PEER, &refusal)
        .dropped(DropReason::NoFlow);
    assert_eq!(world.flows(), (0, 0));
    // This node is looking for the peer that runs the connection's backend. `PEER2` is the wrong peer and returns the
    // TCP segment, so this node must try `PEER` next. The second iteration duplicates the response from `PEER2`. This
    // node must still try `PEER` after the duplicate.
    for _ in 0..2 {
        world
            .tunnel(INGRESS_VNI, PEER2, &refusal)
            .injected(UPLINK, &refusal);
        world
            .uplink(&segment)
            .enters_tunnel(INGRESS_VNI, PEER, marked(&segment, SEARCH_MARK, RIA));
    }
}

#[test]
fn icmp_errors_and_fragments_are_forwarded_to_backend_that_maglev_selects() {
    let mut world = hashed(0, FAR);
    let icmp = error("192.0.2.254", NODE, 3, 4, 1400, &tcp(HERE, FROM, ACK));
    world
        .uplink(&icmp)
        .enters_tunnel(INGRESS_VNI, PEER2, marked(&icmp, REQUEST_MARK, FAR));
    for fragment in tcp(FROM, HERE, ACK).payload(&[7; 2000]).fragments(1400) {
        assert_eq!(
            world.frame(UPLINK_INGRESS, UPLINK, &fragment).redirected()[3],
            ip(PEER2).get()
        );
    }
    assert_eq!(world.flows(), (0, 0));
}

#[test]
fn packet_of_unknown_maglev_connection_is_dropped_if_backend_search_is_rate_limited() {
    let (mut world, segment) = (hashed(1 << 16, FAR), tcp(FROM, HERE, ACK));
    world
        .tunnel(INGRESS_VNI, PEER2, &marked(&segment, UNKNOWN_MARK, 0))
        .dropped(DropReason::NoFlow);
    assert_eq!(world.flows(), (0, 0));
    drop(world);
    hashed(1 << 16, BOB).uplink(&segment).dropped(DropReason::NoFlow);
}

#[test]
fn node_owns_connection_only_after_client_acknowledges_syn_ack() {
    let (mut world, there) = (hashed(0, BOB), "192.0.2.12:8080");
    world
        .tunnel(INGRESS_VNI, PEER, &marked(&syn(FROM, there), REQUEST_MARK, BOB))
        .redirected();
    world.task(BOB_IF, &tcp(BOB_PORT, FROM, SYN | ACK)).redirected();
    for (ack, reaches, kept) in [(1002, VXLAN, 0), (1001, BOB_IF, 2)] {
        let guess = marked(&tcp(FROM, there, ACK).seq(1 << 30, ack), SEARCH_MARK, BOB);
        assert_eq!(
            (
                world.tunnel(INGRESS_VNI, PEER, &guess).redirected()[1],
                world.flows().1
            ),
            (reaches, kept)
        );
    }
}

#[test]
fn backend_node_tracks_connection_only_after_correct_reply_to_challenge_ack() {
    let there = "192.0.2.12:8080";
    for first in [syn(FROM, there), tcp(FROM, there, ACK).seq(7, 1 << 20)] {
        let mut world = hashed(0, BOB);
        for sent in [first, syn(FROM, there)] {
            world
                .tunnel(INGRESS_VNI, PEER, &marked(&sent, REQUEST_MARK, BOB))
                .redirected();
        }
        world
            .task(BOB_IF, &tcp(BOB_PORT, FROM, ACK).seq(5000, 1001))
            .redirected();
        for (ack, reaches, kept) in [(5001, VXLAN, 0), (5000, BOB_IF, 2)] {
            let guess = marked(&tcp(FROM, there, ACK).seq(1 << 30, ack), SEARCH_MARK, BOB);
            assert_eq!(
                (
                    world.tunnel(INGRESS_VNI, PEER, &guess).redirected()[1],
                    world.flows().1
                ),
                (reaches, kept)
            );
        }
    }
}

#[test]
fn spoofed_syn_cannot_move_maglev_connection_to_another_backend() {
    let mut world = hashed(0, BOB);
    // An attacker spoofs a SYN for an existing connection, and this node delivers the SYN to its local backend. The
    // real client's next segment must not follow the SYN there, even though the sequence numbers match. This node must
    // tunnel the segment to the node `PEER`, which may run the connection's real backend.
    let segment = |to| tcp(FROM, to, ACK).seq(1001, 1001);
    world.uplink(&syn(FROM, HERE)).bytes_to(BOB_IF);
    world
        .uplink(&segment(HERE))
        .enters_tunnel(INGRESS_VNI, PEER, marked(&segment(HERE), SEARCH_MARK, RIA));
    let there = "192.0.2.12:8080";
    world
        .tunnel(INGRESS_VNI, PEER, &marked(&syn(FROM, there), REQUEST_MARK, BOB))
        .bytes_to(BOB_IF);
    let back = marked(&segment(there), UNKNOWN_MARK, 0);
    world
        .tunnel(INGRESS_VNI, PEER, &marked(&segment(there), SEARCH_MARK, BOB))
        .enters_tunnel(INGRESS_VNI, PEER, back);
}

also_over_ipv6![
    reply_to_connection_lookup_is_dropped_if_sender_was_not_queried,
    backend_is_chosen_locally_if_search_for_connection_owner_is_rate_limited,
    node_returns_forwarded_tcp_segment_of_unknown_connection_without_creating_flow,
    another_node_can_take_over_tcp_connection_only_with_valid_sequence_numbers,
    tunnelled_reply_is_dropped_if_backend_is_local,
    maglev_flow_has_no_conntrack_entry_until_selected_node_rejects_tcp_segment,
    icmp_errors_and_fragments_are_forwarded_to_backend_that_maglev_selects,
    packet_of_unknown_maglev_connection_is_dropped_if_backend_search_is_rate_limited,
    node_owns_connection_only_after_client_acknowledges_syn_ack,
    backend_node_tracks_connection_only_after_correct_reply_to_challenge_ack,
    spoofed_syn_cannot_move_maglev_connection_to_another_backend,
];
