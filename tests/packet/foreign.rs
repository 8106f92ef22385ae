//! Tests for the port bitmaps, with which the hooks pass the host's own traffic without looking it up.

use mesh_abi::conntrack::UDP;
use mesh_abi::drop::DropReason;
use mesh_abi::probe::ProbedPeer;
use mesh_abi::{map, program};

use crate::packet::{error, udp};
use crate::world::{BOB, BOB_IF, CLIENT, NODE, PEER, UPLINK, World, ip};

const FROM: &str = "192.0.2.200:40000";
const PUBLISHED: &str = "192.0.2.11:5060";

/// Publishes a port and marks it as foreign, which meshd never does. A packet for this port shows whether the bitmap or
/// the slow path has decided.
fn with_hidden_port() -> World {
    let mut world = World::new();
    world.publish(5060, 5060, UDP, &[BOB]);
    world.fill_ports(map::FOREIGN_PORTS, u64::MAX);
    world
}

#[test]
fn foreign_port_is_passed_without_lookup() {
    for (hook, ifindex) in [(program::UPLINK_INGRESS, UPLINK), (program::LOOPBACK_INGRESS, 1)] {
        let (mut world, frame) = (with_hidden_port(), udp(FROM, PUBLISHED).bytes());
        world.frame(hook, ifindex, &frame).passed();
        world.fill_ports(map::FOREIGN_PORTS, 0);
        world.frame(hook, ifindex, &frame).bytes_to(BOB_IF);
    }
}

#[test]
fn fragments_errors_and_options_take_slow_path() {
    let mut world = with_hidden_port();
    for fragment in udp(FROM, PUBLISHED).payload(&[1; 2000]).fragments(1408) {
        world
            .frame(program::UPLINK_INGRESS, UPLINK, &fragment)
            .bytes_to(BOB_IF);
    }
    world
        .uplink(&error(CLIENT, NODE, 3, 3, 0, &udp(PUBLISHED, FROM)))
        .bytes_to(BOB_IF);
    world
        .uplink(&udp(FROM, PUBLISHED).ip_options())
        .dropped(DropReason::IpOptions);
}

#[test]
fn egress_flow_keeps_removed_port() {
    let (mut world, task) = (with_hidden_port(), "10.0.1.11:5060");
    world.enable_egress();
    world
        .task(BOB_IF, &udp(task, FROM))
        .leaves_by(UPLINK, udp(PUBLISHED, FROM));
    world.unpublish(5060, UDP);
    world
        .uplink(&udp(FROM, PUBLISHED))
        .reaches_task(BOB_IF, udp(FROM, task));
}

#[test]
fn probe_reply_to_foreign_port_is_counted() {
    let mut world = World::new();
    world.put(
        map::PROBED_PEERS,
        ip(PEER),
        ProbedPeer {
            token: 7,
            ..ProbedPeer::default()
        },
    );
    world.uplink(&udp("192.0.2.12:7946", "192.0.2.11:40000").payload(&7_u64.to_ne_bytes()));
    assert_eq!(
        world
            .get::<_, ProbedPeer>(map::PROBED_PEERS, &ip(PEER))
            .unwrap()
            .answers,
        1
    );
}
