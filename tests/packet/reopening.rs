//! Tests when an existing flow is moved to a new backend. A TCP SYN or a UDP datagram can trigger such a move.

use std::time::Duration;

use mesh_abi::addressing::{INGRESS_VNI, reply_mac, request_mac};
use mesh_abi::conntrack::{Flow, SECOND};
use mesh_abi::counter::Path;
use mesh_abi::map;

use crate::family::also_over_ipv6;
use crate::packet::{ACK, FIN, RST, SYN, mac, syn, tcp, udp};
use crate::world::{ANN, ANN_IF, BLUE, BOB, BOB_IF, NODE, PEER, RIA, World, ip, key, request_key};

const TCP: u8 = 6;
const UDP: u8 = 17;
const ANN_PORT: &str = "10.0.1.10:40000";
const VIP_PORT: &str = "10.0.1.100:80";
const BOB_PORT: &str = "10.0.1.11:80";
const RIA_PORT: &str = "10.0.1.20:80";
const CLIENT: &str = "192.0.2.200:40000";
const PUBLISHED: &str = "192.0.2.11:8080";

/// Returns a node on which task `ANN` has an established connection through a VIP to task `BOB`. The VIP's backend has
/// since been changed to task `RIA`, so new connections go there.
fn connected() -> World {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    let answer = tcp(BOB_PORT, ANN_PORT, SYN | ACK);
    world
        .task(BOB_IF, &answer)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, SYN | ACK));
    let last = tcp(ANN_PORT, VIP_PORT, ACK);
    world
        .task(ANN_IF, &last)
        .reaches_task(BOB_IF, tcp(ANN_PORT, BOB_PORT, ACK));
    world.vip(&[RIA]);
    world
}

fn goes_to_bob(world: &mut World) {
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
}

fn goes_to_ria(world: &mut World) {
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .enters_tunnel(BLUE, PEER, syn(ANN_PORT, RIA_PORT));
}

#[test]
fn forged_syn_does_not_change_backend_of_established_connection() {
    let mut world = connected();
    world.age(3600);
    goes_to_bob(&mut world);
    world.counted(Path::Reopened, 0);
}

#[test]
fn syn_after_connection_reset_gets_a_new_backend() {
    let mut world = connected();
    world
        .task(BOB_IF, &tcp(BOB_PORT, ANN_PORT, RST))
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, RST));
    goes_to_ria(&mut world);
    world.counted(Path::Reopened, 1);
    // The flow has been load-balanced to a new backend, so the conntrack entries for the old backend must be gone.
    assert!(
        world
            .get::<_, Flow>(map::FLOWS, &key(BLUE, BOB_PORT, ANN_PORT, TCP))
            .is_none()
    );
    assert_eq!(world.flows(), (2, 0));
}

#[test]
fn half_closed_connection_keeps_its_backend() {
    let mut world = connected();
    let fin = tcp(ANN_PORT, VIP_PORT, FIN | ACK);
    world
        .task(ANN_IF, &fin)
        .reaches_task(BOB_IF, tcp(ANN_PORT, BOB_PORT, FIN | ACK));
    world.age(3600);
    goes_to_bob(&mut world);
}

#[test]
fn syn_goes_to_same_backend_if_retransmitted_within_one_second() {
    let mut world = World::new();
    world.vip(&[BOB]);
    goes_to_bob(&mut world);
    world.vip(&[RIA]);
    goes_to_bob(&mut world);
}

#[test]
fn syn_to_vip_gets_new_backend_when_retried_after_one_second() {
    let mut world = World::new();
    world.vip(&[BOB]);
    goes_to_bob(&mut world);
    world.vip(&[RIA]);
    world.age(1);
    goes_to_ria(&mut world);
}

#[test]
fn syn_to_vip_gets_new_backend_if_old_one_was_removed() {
    let mut world = connected();
    world.remove_endpoint(BOB);
    goes_to_ria(&mut world);
}

#[test]
fn udp_flow_is_rebalanced_after_idle_timeout() {
    let mut world = World::new();
    world.vip(&[BOB]);
    let sent = udp(ANN_PORT, VIP_PORT);
    world
        .task(ANN_IF, &sent)
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    world.vip(&[RIA]);
    world.age(29);
    world
        .task(ANN_IF, &sent)
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    world.age(31);
    world
        .task(ANN_IF, &sent)
        .enters_tunnel(BLUE, PEER, udp(ANN_PORT, RIA_PORT));
}

#[test]
fn replies_keep_udp_flow_alive() {
    let mut world = World::new();
    world.vip(&[BOB]);
    let sent = udp(ANN_PORT, VIP_PORT);
    world
        .task(ANN_IF, &sent)
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    world.age(40);
    world
        .task(BOB_IF, &udp(BOB_PORT, ANN_PORT))
        .reaches_task(ANN_IF, udp(VIP_PORT, ANN_PORT));
    world.vip(&[RIA]);
    world
        .task(ANN_IF, &sent)
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
}

#[test]
fn conntrack_timestamp_is_updated_at_most_once_per_second() {
    let mut world = World::new();
    world.vip(&[BOB]);
    let seen = |world: &mut World| {
        world
            .get::<_, Flow>(map::FLOWS_OPENING, &key(BLUE, ANN_PORT, VIP_PORT, UDP))
            .unwrap()
            .seen
    };
    let sent = udp(ANN_PORT, VIP_PORT);
    world
        .task(ANN_IF, &sent)
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    let first = seen(&mut world);
    world.loaded.clock.advance(Duration::from_millis(999));
    world
        .task(ANN_IF, &sent)
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    assert_eq!(seen(&mut world), first);
    world.loaded.clock.advance(Duration::from_millis(1));
    world.invalidate_flow_cache();
    world
        .task(ANN_IF, &sent)
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    assert_eq!(seen(&mut world), first + SECOND);
}

/// Returns a test node that has forwarded a client's connection to task `RIA`, the backend of a published port. The
/// port's backend has since been changed to task `BOB`. If `established` is `true`, the connection has completed its
/// TCP handshake.
fn forwarded(established: bool) -> World {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[RIA]);
    world.uplink(&syn(CLIENT, PUBLISHED)).redirected();
    if established {
        let answer = tcp(PUBLISHED, CLIENT, SYN | ACK).dmac(reply_mac(ip(NODE)));
        world.tunnel(INGRESS_VNI, PEER, &answer).redirected();
        world.uplink(&tcp(CLIENT, PUBLISHED, ACK)).redirected();
    }
    world.publish(8080, 80, TCP, &[BOB]);
    world
}

#[test]
fn established_connection_to_published_port_keeps_its_backend_after_new_syn() {
    let mut world = forwarded(true);
    world.age(3600);
    world.uplink(&syn(CLIENT, PUBLISHED)).redirected();
    assert_eq!(
        world.flow(&request_key(CLIENT, PUBLISHED, TCP)).unwrap().backend,
        RIA
    );
    world.counted(Path::IngressOut, 3);
}

#[test]
fn syn_to_published_port_gets_new_backend_after_reset() {
    let mut world = forwarded(true);
    let reset = tcp(PUBLISHED, CLIENT, RST).dmac(reply_mac(ip(NODE)));
    world.tunnel(INGRESS_VNI, PEER, &reset).redirected();
    world
        .uplink(&syn(CLIENT, PUBLISHED))
        .reaches_task(BOB_IF, syn(CLIENT, BOB_PORT));
}

#[test]
fn draining_backend_is_not_chosen_when_client_reconnects_after_rst() {
    let mut world = forwarded(true);
    world.uplink(&tcp(CLIENT, PUBLISHED, RST)).redirected();
    world.drain(RIA);
    world
        .uplink(&syn(CLIENT, PUBLISHED))
        .reaches_task(BOB_IF, syn(CLIENT, BOB_PORT));
}

#[test]
fn unanswered_syn_is_sent_to_new_backend_when_retransmitted_after_one_second() {
    let mut world = forwarded(false);
    world.age(1);
    world
        .uplink(&syn(CLIENT, PUBLISHED))
        .reaches_task(BOB_IF, syn(CLIENT, BOB_PORT));
}

#[test]
fn answered_syn_to_vip_keeps_serving_backend_for_ten_seconds() {
    for (answer, seconds, drains, stays) in [
        (SYN | ACK, 1, false, true),
        (SYN | ACK, 8, false, true),
        (SYN | ACK, 10, false, false),
        (SYN | ACK, 1, true, false),
        (ACK, 1, false, false),
    ] {
        let mut world = World::new();
        world.vip(&[BOB]);
        goes_to_bob(&mut world);
        world.task(BOB_IF, &tcp(BOB_PORT, ANN_PORT, answer)).redirected();
        world.vip(&[RIA]);
        if drains {
            world.drain(BOB);
        }
        world.age(seconds);
        if stays {
            goes_to_bob(&mut world);
        } else {
            goes_to_ria(&mut world);
        }
    }
}

#[test]
fn late_syn_ack_completes_handshake_on_published_port() {
    for (old, new) in [(BOB, RIA), (RIA, BOB)] {
        let mut world = World::new();
        world.publish(8080, 80, TCP, &[old]);
        let backend = world.uplink(&syn(CLIENT, PUBLISHED)).redirected();
        if old == BOB {
            world.task(BOB_IF, &tcp(BOB_PORT, CLIENT, SYN | ACK)).redirected();
        } else {
            let answer = tcp(PUBLISHED, CLIENT, SYN | ACK).dmac(reply_mac(ip(NODE)));
            world.tunnel(INGRESS_VNI, PEER, &answer).redirected();
        }
        world.publish(8080, 80, TCP, &[new]);
        world.age(1);
        for packet in [syn(CLIENT, PUBLISHED), tcp(CLIENT, PUBLISHED, ACK)] {
            assert_eq!(world.uplink(&packet).redirected(), backend);
        }
        assert_eq!(world.flows().0, 0, "the flow should be established");
    }
}

#[test]
fn answered_syn_follows_new_choice_of_receiving_node() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[ANN, BOB]);
    let request = |backend| syn(CLIENT, "192.0.2.12:8080").dmac(request_mac(backend));
    world.tunnel(INGRESS_VNI, PEER, &request(BOB)).redirected();
    world.task(BOB_IF, &tcp(BOB_PORT, CLIENT, SYN | ACK)).redirected();
    world.age(1);
    world.tunnel(INGRESS_VNI, PEER, &request(BOB)).redirected();
    world.counted(Path::Reopened, 0);
    world.age(1);
    assert_eq!(
        world.tunnel(INGRESS_VNI, PEER, &request(ANN)).redirected()[1],
        ANN_IF
    );
}

#[test]
fn syn_to_published_port_gets_new_backend_if_old_one_was_removed() {
    let mut world = forwarded(true);
    world.remove_endpoint(RIA);
    world
        .uplink(&syn(CLIENT, PUBLISHED))
        .reaches_task(BOB_IF, syn(CLIENT, BOB_PORT));
}

#[test]
fn retried_syn_to_vip_avoids_draining_backend() {
    let mut world = World::new();
    world.vip(&[BOB]);
    goes_to_bob(&mut world);
    world.vip(&[RIA]);
    world.drain(BOB);
    goes_to_ria(&mut world);
}

#[test]
fn retried_syn_to_published_port_avoids_draining_backend() {
    let mut world = forwarded(false);
    world.drain(RIA);
    world
        .uplink(&syn(CLIENT, PUBLISHED))
        .reaches_task(BOB_IF, syn(CLIENT, BOB_PORT));
}

#[test]
fn forged_syn_does_not_move_connection_off_draining_backend() {
    let mut world = connected();
    world.drain(BOB);
    goes_to_bob(&mut world);
}

#[test]
fn draining_a_backend_moves_its_udp_flows_but_not_tcp_connections() {
    let mut world = connected();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &udp(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    world
        .task(BOB_IF, &udp(BOB_PORT, ANN_PORT))
        .reaches_task(ANN_IF, udp(VIP_PORT, ANN_PORT));
    world
        .task(ANN_IF, &udp(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    world.vip(&[RIA]);
    world.drain(BOB);
    let sent = udp(ANN_PORT, VIP_PORT);
    world
        .task(ANN_IF, &sent)
        .enters_tunnel(BLUE, PEER, udp(ANN_PORT, RIA_PORT));
    world
        .task(ANN_IF, &sent)
        .enters_tunnel(BLUE, PEER, udp(ANN_PORT, RIA_PORT));
    world.counted(Path::Reopened, 1);
    let segment = tcp(ANN_PORT, VIP_PORT, ACK);
    world
        .task(ANN_IF, &segment)
        .reaches_task(BOB_IF, tcp(ANN_PORT, BOB_PORT, ACK));
}

#[test]
fn udp_flow_to_published_port_is_moved_when_its_backend_is_draining() {
    for (old, new) in [(BOB, RIA), (RIA, BOB)] {
        let mut world = World::new();
        world.publish(8080, 80, UDP, &[old]);
        let sent = udp(CLIENT, PUBLISHED);
        let to_bob = |world: &mut World, bob: bool| {
            let tunnelled = sent
                .clone()
                .smac(mac(NODE.parse().unwrap()))
                .dmac(request_mac(RIA));
            let outcome = world.uplink(&sent);
            if bob {
                outcome.reaches_task(BOB_IF, udp(CLIENT, BOB_PORT));
            } else {
                outcome.enters_tunnel(INGRESS_VNI, PEER, tunnelled);
            }
        };
        to_bob(&mut world, old == BOB);
        world.publish(8080, 80, UDP, &[new]);
        to_bob(&mut world, old == BOB);
        world.drain(old);
        to_bob(&mut world, new == BOB);
        to_bob(&mut world, new == BOB);
    }
}

#[test]
fn udp_packets_addressed_directly_to_a_draining_task_still_reach_it() {
    let mut world = World::new();
    world.drain(BOB);
    for _ in 0..3 {
        world
            .task(ANN_IF, &udp(ANN_PORT, BOB_PORT))
            .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    }
    world.counted(Path::Reopened, 0);
}

also_over_ipv6![
    established_connection_to_published_port_keeps_its_backend_after_new_syn,
    syn_to_published_port_gets_new_backend_after_reset,
    draining_backend_is_not_chosen_when_client_reconnects_after_rst,
    late_syn_ack_completes_handshake_on_published_port,
    answered_syn_follows_new_choice_of_receiving_node,
    syn_to_published_port_gets_new_backend_if_old_one_was_removed,
    retried_syn_to_published_port_avoids_draining_backend,
    udp_flow_to_published_port_is_moved_when_its_backend_is_draining,
];
