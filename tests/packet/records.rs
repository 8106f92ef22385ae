//! Tests the flow records of dropped packets, and their rate limit.

use mesh_abi::addressing::INGRESS_VNI;
use mesh_abi::conntrack::{ICMP, TCP, UDP};
use mesh_abi::drop::DropReason;
use mesh_abi::program;
use mesh_abi::record::{
    DROP_RECORD_BURST, DROP_RECORDS_PER_SECOND, Event, FLOW_BACKLOG_MAX, RATE_LIMITED, RING_FULL,
};

use crate::packet::{ping, syn, udp};
use crate::world::{ANN, ANN_IF, BLUE, BOB, BOB_IF, PEER, World, tuple};

/// Asserts that the last packet has produced exactly one record. `expected` has its VNI, opener and protocol.
#[track_caller]
fn assert_recorded(world: &mut World, reason: DropReason, from: &str, to: &str, expected: (u32, u32, u8)) {
    let [record] = world.records()[..] else {
        panic!("there should be one record of {reason:?}")
    };
    assert_eq!(
        (record.event, record.reason),
        (Event::Dropped as u8, reason as u8)
    );
    assert_eq!(
        (record.original, (record.vni, record.opener, record.protocol)),
        (tuple(from, to), expected)
    );
}

#[test]
fn silently_dropped_packets_are_recorded() {
    let mut world = World::new();
    let (spoofed, to) = ("10.8.0.1:1000", "10.0.1.11:80");
    let smac = [2, 0x42, 10, 0, 1, 10];
    world
        .task(ANN_IF, &syn(spoofed, to).smac(smac))
        .dropped(DropReason::SpoofedAddress);
    assert_recorded(
        &mut world,
        DropReason::SpoofedAddress,
        spoofed,
        to,
        (BLUE, ANN, TCP),
    );
    world
        .task(ANN_IF, &udp("10.0.1.10:1000", to).ip_options())
        .dropped(DropReason::IpOptions);
    assert_recorded(
        &mut world,
        DropReason::IpOptions,
        "10.0.1.10:1000",
        to,
        (BLUE, ANN, UDP),
    );
    world
        .tunnel(BLUE, PEER, &udp(spoofed, to))
        .dropped(DropReason::SourceElsewhere);
    assert_recorded(
        &mut world,
        DropReason::SourceElsewhere,
        spoofed,
        to,
        (BLUE, 0, UDP),
    );
    world.publish(8080, 80, TCP, &[BOB]);
    world
        .uplink(&syn("127.0.0.1:1000", "192.0.2.11:8080"))
        .dropped(DropReason::Martian);
    assert_recorded(
        &mut world,
        DropReason::Martian,
        "127.0.0.1:1000",
        "192.0.2.11:8080",
        (INGRESS_VNI, 0, TCP),
    );
    world
        .frame(program::TASK_INGRESS, ANN_IF, &[0xee; 60])
        .dropped(DropReason::HostToTask);
    assert_recorded(
        &mut world,
        DropReason::HostToTask,
        "0.0.0.0:0",
        "0.0.0.0:0",
        (BLUE, 0, 0),
    );
    let _ = world.task(ANN_IF, &ping("10.0.1.10", "10.0.1.99"));
    assert_recorded(
        &mut world,
        DropReason::NoEndpoint,
        "10.0.1.10:0",
        "10.0.1.99:0",
        (BLUE, 0, ICMP),
    );
}

#[test]
fn drop_flood_hides_no_other_sender_or_reason() {
    let mut world = World::new();
    let flood = |world: &mut World| {
        for host in 0..100 {
            let spoofed = udp(&format!("10.8.0.{host}:1"), "10.0.1.11:80").smac([2, 0x42, 10, 0, 1, 10]);
            world.task(ANN_IF, &spoofed).dropped(DropReason::SpoofedAddress);
        }
        let flags: Vec<_> = world.records().iter().map(|record| record.flags).collect();
        assert_eq!((flags[0], flags.last()), (0, Some(&RATE_LIMITED)));
        flags.len() as u64
    };
    assert_eq!(flood(&mut world), DROP_RECORD_BURST);
    let spoofed = udp("10.8.0.1:1", "10.0.1.10:80").smac([2, 0x42, 10, 0, 1, 11]);
    world.task(BOB_IF, &spoofed).dropped(DropReason::SpoofedAddress);
    world
        .task(ANN_IF, &udp("10.0.1.10:1", "10.0.1.11:80").ip_options())
        .dropped(DropReason::IpOptions);
    assert_eq!(world.records().len(), 2);
    world.age(1);
    assert_eq!(flood(&mut world), DROP_RECORDS_PER_SECOND);
}

#[test]
fn drop_is_recorded_while_successful_flows_fill_ring_buffer() {
    let mut world = World::new();
    for flow in 0..FLOW_BACKLOG_MAX / 96 * 2 {
        world
            .task(
                ANN_IF,
                &udp(&format!("10.0.1.10:{}", 1_000 + flow), "10.0.1.11:80"),
            )
            .redirected();
    }
    let _ = world.task(ANN_IF, &syn("10.0.1.10:1", "10.0.1.99:80"));
    let [.., flow, dropped] = world.records()[..] else {
        panic!("there should be records")
    };
    assert_eq!(
        (flow.flags, dropped.reason),
        (RING_FULL, DropReason::NoEndpoint as u8)
    );
}
