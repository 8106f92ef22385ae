//! Tests for the UDP probes that nodes send to each other. Liveness probes are sent directly, and path checks are sent
//! through the VXLAN tunnel.

use aya::maps::Array;
use mesh_abi::drop::DropReason;
use mesh_abi::map;
use mesh_abi::probe::{ACCEPTS_REPORT, CHECK_VNI, ProbedPeer, WithdrawalReport};
use mesh_dataplane::Withdrawals;

use crate::outcome::PASSED;
use crate::packet::udp;
use crate::world::{PEER, UPLINK, World, ip};

const TOKEN: [u8; 8] = *b"a secret";

#[test]
fn earlier_udp_traffic_does_not_prevent_reply_to_liveness_probe() {
    let mut world = World::new();
    let (there, here) = ("192.0.2.12:40000", "192.0.2.11:7946");
    world.uplink(&udp(there, here).payload(&[0; 40])).passed();
    world
        .uplink(&udp(there, here).payload(&TOKEN))
        .leaves_by(UPLINK, udp(here, there).payload(&TOKEN));
}

#[test]
fn probes_from_unknown_hosts_or_to_broadcast_are_passed_to_host() {
    let mut world = World::new();
    world
        .uplink(&udp("192.0.2.66:40000", "192.0.2.11:7946").payload(&TOKEN))
        .passed();
    world
        .uplink(&udp("192.0.2.12:40000", "192.0.2.255:7946").payload(&TOKEN))
        .passed();
}

#[test]
fn liveness_probe_reply_without_valid_token_is_not_counted() {
    let mut world = World::new();
    world.put(
        map::PROBED_PEERS,
        ip(PEER),
        ProbedPeer {
            token: u64::from_ne_bytes(TOKEN),
            ..ProbedPeer::default()
        },
    );
    for (token, answers, result) in [(*b"a guess!", 0, PASSED), (TOKEN, 1, 2)] {
        let answer = udp("192.0.2.12:7946", "192.0.2.11:7946").payload(&token);
        assert_eq!(world.uplink(&answer).output.result, result);
        assert_eq!(
            world
                .get::<_, ProbedPeer>(map::PROBED_PEERS, &ip(PEER))
                .unwrap()
                .answers,
            answers
        );
    }
}

#[test]
fn reply_carries_withdrawals_only_if_requested_and_present() {
    let mut world = World::new();
    let there = "192.0.2.12:40000";
    let here = "192.0.2.11:7946";
    let request = [&ACCEPTS_REPORT[..], b"secret"].concat();
    let report = Withdrawals::all().to_report();
    let extended = [&request, report.bytes.as_flattened()].concat();
    for (report, probe, reply) in [
        (report, &request[..], &extended[..]),
        (report, &TOKEN, &TOKEN),
        (WithdrawalReport::default(), &request, &request),
    ] {
        let mut own: Array<_, WithdrawalReport> = world.map(map::WITHDRAWALS);
        own.set(0, &report, 0).unwrap();
        world
            .uplink(&udp(there, here).payload(probe))
            .leaves_by(UPLINK, udp(here, there).payload(reply));
    }
}

#[test]
fn withdrawals_follow_the_latest_reply_with_the_token() {
    let mut world = World::new();
    let peer = ProbedPeer {
        token: u64::from_ne_bytes(TOKEN),
        ..ProbedPeer::default()
    };
    world.put(map::PROBED_PEERS, ip(PEER), peer);
    let report = Withdrawals::all().to_report();
    let report = report.bytes.as_flattened();
    for (token, rest, answers, expected) in [
        (*b"a guess!", &report[..40], 0, Withdrawals::default()),
        (*b"a guess!", report, 0, Withdrawals::default()),
        (TOKEN, report, 1, Withdrawals::all()),
        (*b"a guess!", &[], 1, Withdrawals::all()),
        (TOKEN, &[], 2, Withdrawals::default()),
    ] {
        world.uplink(&udp("192.0.2.12:7946", "192.0.2.11:40000").payload(&[&token, rest].concat()));
        let peer: ProbedPeer = world.get(map::PROBED_PEERS, &ip(PEER)).unwrap();
        assert_eq!(peer.answers, answers);
        assert_eq!(
            Withdrawals::decode(peer.report.bytes.as_flattened()),
            Some(expected)
        );
    }
}

#[test]
fn tunnelled_liveness_probe_is_echoed_and_not_passed_to_host() {
    let mut world = World::new();
    let mut check = |from, to| {
        world
            .device_frame(CHECK_VNI, PEER, &udp(from, to).bytes())
            .redirected()
    };
    assert_eq!(
        check("192.0.2.12:40000", "192.0.2.11:7946")[2..],
        [CHECK_VNI, ip(PEER).get()]
    );
    for to in ["192.0.2.11:53", "192.0.2.11:7946"] {
        assert_eq!(
            world
                .device_frame(CHECK_VNI, PEER, &udp("192.0.2.12:7946", to).bytes())
                .output
                .result,
            2
        );
    }
    let spoofed = udp("192.0.2.13:40000", "192.0.2.11:7946");
    world
        .device_frame(CHECK_VNI, PEER, &spoofed.bytes())
        .dropped(DropReason::TunnelMark);
}
