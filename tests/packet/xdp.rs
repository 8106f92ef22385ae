//! Tests that the XDP program either produces the same output as the tc ingress program or passes the packet on
//! unchanged.

use std::time::Duration;

use mesh_abi::addressing::{INGRESS_VNI, reply_mac};
use mesh_abi::balancing::{HASH, LOOPBACK_ONLY};
use mesh_abi::conntrack::{TCP, UDP};
use mesh_abi::net::{ENCRYPTED, Endpoint, Frontend};
use mesh_abi::program::{UPLINK_INGRESS, UPLINK_XDP};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::packet::{ACK, FIN, RST, SYN, checksum, tcp, udp};
use crate::run::{Context, Output, test_run};
use crate::world::{At, BOB, NEIGHBOUR, NODE, PEER, RIA, UPLINK, World, ip, stay_on_one_cpu};

const XDP_PASS: i32 = 2;
const XDP_TX: i32 = 3;
const PACKETS: usize = 100_000;

/// Builds a random request or reply for one of a few flows. Some frames are oversized, corrupted or truncated.
fn random_frame(random: &mut StdRng) -> Vec<u8> {
    let client = format!("{NEIGHBOUR}:{}", random.random_range(40_000..40_004));
    let published = format!("{NODE}:{}", random.random_range(8080..8083));
    let is_reply = random.random_bool(0.5);
    let (from, to) = if is_reply {
        (&published, &client)
    } else {
        (&client, &published)
    };
    let packet = match random.random_range(0..64) {
        0..4 => tcp(from, to, if is_reply { SYN | ACK } else { SYN }),
        4 => tcp(from, to, [RST, FIN | ACK][random.random_range(0..2)]),
        5..24 => udp(from, to),
        _ => tcp(from, to, ACK).seq(1001, 1001),
    };
    let packet = packet.payload(&vec![7; random.random_range(0..1460)]);
    let (.., mut frame) = if is_reply {
        At::Tunnel(INGRESS_VNI).frame(&packet.dmac(reply_mac(ip(NODE))))
    } else {
        At::Uplink.frame(&packet)
    };
    let place = random.random_range(14..frame.len().min(110));
    match random.random_range(0..16) {
        0..3 => frame[place] ^= 1 << random.random_range(0..8),
        3 => frame.truncate(place.max(34)),
        _ => {}
    }
    frame
}

/// Removes the MAC addresses from a program's output frame, so that frames can be compared. An output frame that is
/// longer than the input frame `sent` has been encapsulated. In such a frame, this function also zeroes the random
/// identification and the checksum of the outer IP header.
fn comparable(Output { mut bytes, .. }: Output, sent: &[u8]) -> Vec<u8> {
    if bytes.len() > sent.len() {
        assert_eq!(checksum(&bytes[14..34]), 0);
        bytes[18..20].fill(0);
        bytes[24..26].fill(0);
    }
    bytes.split_off(12)
}

#[test]
fn xdp_and_tc_produce_same_output_for_random_packets() {
    assert_eq!(compare(0), 0);
}

#[test]
fn xdp_and_tc_produce_identical_packets_when_backends_are_selected_by_hash() {
    assert!(compare(HASH) > PACKETS / 500);
}

#[test]
fn loopback_only_port_is_not_served_on_an_uplink() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[RIA]);
    let (.., frame) = At::Uplink.frame(&tcp(&format!("{NEIGHBOUR}:40000"), &format!("{NODE}:8080"), SYN));
    let mut is_forwarded = |name, flags| {
        world.change_ports(|port| Frontend { flags, ..port });
        let context = Context {
            ifindex: UPLINK,
            xdp: name == UPLINK_XDP,
            ..Context::default()
        };
        world.run(Some(name), context, &frame).bytes != frame
    };
    // The tc program runs first, because it caches the next hop that XDP needs.
    for name in [UPLINK_INGRESS, UPLINK_XDP] {
        assert!(is_forwarded(name, HASH), "{name}");
        assert!(!is_forwarded(name, HASH | LOOPBACK_ONLY), "{name}");
    }
}

#[test]
fn xdp_does_not_forward_to_encrypted_backend() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[RIA]);
    world.change_ports(|port| Frontend { flags: HASH, ..port });
    let (.., frame) = At::Uplink.frame(&tcp(&format!("{NEIGHBOUR}:40000"), &format!("{NODE}:8080"), SYN));
    let is_forwarded = |world: &mut World, name| {
        let context = Context {
            ifindex: UPLINK,
            xdp: name == UPLINK_XDP,
            ..Context::default()
        };
        world.run(Some(name), context, &frame).bytes != frame
    };
    assert!(is_forwarded(&mut world, UPLINK_INGRESS) && is_forwarded(&mut world, UPLINK_XDP));
    world.endpoint(Endpoint {
        id: RIA,
        node: ip(PEER),
        flags: ENCRYPTED,
        ..Endpoint::default()
    });
    assert!(!is_forwarded(&mut world, UPLINK_XDP));
}

#[test]
fn xdp_relays_long_download_without_slow_path() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[RIA]);
    let mut run = |name, seq| {
        let reply = tcp(&format!("{NODE}:8080"), &format!("{NEIGHBOUR}:40000"), ACK).seq(seq, 1);
        let (.., frame) = At::Tunnel(INGRESS_VNI).frame(&reply.dmac(reply_mac(ip(NODE))));
        let context = Context {
            ifindex: UPLINK,
            xdp: name == UPLINK_XDP,
            ..Context::default()
        };
        world.run(Some(name), context, &frame).result
    };
    run(UPLINK_INGRESS, 1);
    assert_eq!(run(UPLINK_XDP, 1_000_000), XDP_TX);
}

/// Runs the XDP and tc programs on the same random packets and compares their output. `flags` selects the load
/// balancing method. Returns the number of SYNs that XDP forwarded.
fn compare(flags: u16) -> usize {
    let mut world = World::new();
    for protocol in [TCP, UDP] {
        world.publish(8080, 80, protocol, &[RIA]);
        world.publish(8081, 80, protocol, if flags == 0 { &[BOB] } else { &[BOB, RIA] });
    }
    world.change_ports(|port| Frontend { flags, ..port });
    let (netns, loaded) = (world.loaded.netns.clone(), &mut *world.loaded);
    let compare = || {
        stay_on_one_cpu();
        let (mut random, mut forwarded, mut differ, mut opened) = (StdRng::seed_from_u64(1), [0; 2], 0, 0);
        for _ in 0..PACKETS {
            // Advance the clock so that flow cache entries expire during the test. The XDP and tc programs process each
            // packet at the same simulated time, so both see the same entries.
            loaded.clock.advance(Duration::from_micros(50));
            let frame = random_frame(&mut random);
            let run = |name, xdp| {
                test_run(
                    loaded.program(name),
                    Context {
                        ifindex: UPLINK,
                        xdp,
                        ..Context::default()
                    },
                    &frame,
                )
                .unwrap()
            };
            let (by_xdp, by_tc) = (run(UPLINK_XDP, true), run(UPLINK_INGRESS, false));
            if by_xdp.result == XDP_PASS {
                assert_eq!(by_xdp.bytes, frame);
                continue;
            }
            let is_reply = by_xdp.bytes.len() < frame.len();
            assert_eq!(
                (by_xdp.result, by_xdp.bytes[5]),
                (XDP_TX, if is_reply { 0x99 } else { 0x12 })
            );
            forwarded[usize::from(is_reply)] += 1;
            opened += usize::from(!is_reply && frame[23] == TCP && frame[47] == SYN);
            let is_same = by_tc.result == 7 && comparable(by_xdp, &frame) == comparable(by_tc, &frame);
            differ += usize::from(!is_same);
        }
        (forwarded, differ, opened)
    };
    let (forwarded, differ, opened) = netns.run(compare).unwrap();
    assert!(
        differ == 0 && forwarded.iter().all(|count| *count > PACKETS / 50),
        "{differ} results differ; XDP forwarded [requests, replies] = {forwarded:?}"
    );
    opened
}
