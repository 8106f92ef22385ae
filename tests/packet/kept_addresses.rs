//! Tests for kept addresses. A service keeps the IP address of a task that is stopping or gone, and new TCP connections
//! to that address go to the service's current backends. In these tests, `RIA` is the old task and `BOB` is the current
//! backend.

use mesh_abi::drop::DropReason;
use mesh_abi::kept::{GIVEN_UP, KeptAddress};
use mesh_abi::map;
use mesh_abi::net::EndpointKey;

use crate::packet::{ACK, Packet, RST, SYN, error, ping, syn, tcp, udp};
use crate::world::{ANN_IF, BLUE, BOB, BOB_IF, CID_IF, GATEWAY, PEER, RIA, VIP, World, ip};

const ANN_PORT: &str = "10.0.1.10:40000";
const BOB_PORT: &str = "10.0.1.11:80";
const RIA_PORT: &str = "10.0.1.20:80";

fn keep(world: &mut World, address: &str, vip: &str, flags: u32) {
    let [key, frontend] = [address, vip].map(|address| EndpointKey {
        vni: BLUE,
        address: ip(address),
    });
    world.put(map::KEPT_ADDRESSES, key, KeptAddress { frontend, flags });
}

fn give_up(mut world: World) -> World {
    world.vip(&[BOB]);
    keep(&mut world, "10.0.1.20", VIP, GIVEN_UP);
    world
}

fn reaches_ria(world: &mut World, packet: Packet) {
    world.task(ANN_IF, &packet).enters_tunnel(BLUE, PEER, packet);
}

fn connected_to_ria() -> World {
    let mut world = World::new();
    reaches_ria(&mut world, syn(ANN_PORT, RIA_PORT));
    let answer = tcp(RIA_PORT, ANN_PORT, SYN | ACK);
    world.tunnel(BLUE, PEER, &answer).reaches_task(ANN_IF, answer);
    reaches_ria(&mut world, tcp(ANN_PORT, RIA_PORT, ACK));
    world
}

fn connects_to_bob(world: &mut World) {
    world
        .task(ANN_IF, &syn(ANN_PORT, RIA_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    let answer = tcp(BOB_PORT, ANN_PORT, SYN | ACK);
    world
        .task(BOB_IF, &answer)
        .reaches_task(ANN_IF, tcp(RIA_PORT, ANN_PORT, SYN | ACK));
    continues_with_bob(world);
}

fn continues_with_bob(world: &mut World) {
    world
        .task(ANN_IF, &tcp(ANN_PORT, RIA_PORT, ACK))
        .reaches_task(BOB_IF, tcp(ANN_PORT, BOB_PORT, ACK));
}

fn is_refused(world: &mut World, reason: DropReason) {
    let reset = tcp(RIA_PORT, ANN_PORT, RST | ACK)
        .no_payload()
        .seq(0, 42)
        .generated();
    world
        .task(ANN_IF, &syn(ANN_PORT, RIA_PORT).seq(41, 0))
        .rejected(reason, ANN_IF, reset);
}

fn all_but_syn() -> [Packet; 3] {
    [
        tcp(ANN_PORT, RIA_PORT, ACK),
        udp(ANN_PORT, RIA_PORT),
        ping("10.0.1.10", "10.0.1.20"),
    ]
}

#[test]
fn syn_to_old_task_address_reaches_current_backend() {
    connects_to_bob(&mut give_up(World::new()));
}

#[test]
fn non_syn_packets_still_reach_running_task_after_its_address_is_redirected() {
    let mut world = give_up(connected_to_ria());
    for packet in all_but_syn() {
        reaches_ria(&mut world, packet);
    }
    reaches_ria(&mut world, tcp("10.0.1.10:80", "10.0.1.20:40000", SYN | ACK));
}

#[test]
fn non_syn_packets_to_address_of_removed_task_are_rejected() {
    let mut world = give_up(World::new());
    world.remove_endpoint(RIA);
    for sent in all_but_syn() {
        let answer = error(GATEWAY, "10.0.1.10", 3, 1, 0, &sent)
            .generated()
            .smac(sent.dmac);
        world
            .task(ANN_IF, &sent)
            .rejected(DropReason::NoEndpoint, ANN_IF, answer);
    }
    connects_to_bob(&mut world);
}

#[test]
fn syn_to_old_task_address_is_reset_if_service_has_no_backends() {
    let mut world = give_up(World::new());
    world.vip(&[]);
    is_refused(&mut world, DropReason::NoBackend);
}

#[test]
fn task_cannot_connect_to_old_address_of_replica_of_same_service() {
    let mut world = give_up(World::new());
    for flags in [0, GIVEN_UP] {
        keep(&mut world, "10.0.1.10", VIP, flags);
        is_refused(&mut world, DropReason::NoEndpoint);
    }
    keep(&mut world, "10.0.1.10", "10.0.1.101", 0);
    connects_to_bob(&mut world);
}

#[test]
fn syn_is_not_sent_to_old_task_despite_stale_conntrack_entry() {
    connects_to_bob(&mut give_up(connected_to_ria()));
}

#[test]
fn retry_of_unanswered_syn_goes_to_current_backend() {
    let mut world = World::new();
    reaches_ria(&mut world, syn(ANN_PORT, RIA_PORT));
    world.age(1);
    connects_to_bob(&mut give_up(world));
}

#[test]
fn connection_redirected_from_old_task_ip_survives_reuse_of_that_ip() {
    let mut world = give_up(World::new());
    connects_to_bob(&mut world);
    keep(&mut world, "10.0.1.20", VIP, 0);
    continues_with_bob(&mut world);
    reaches_ria(&mut world, syn("10.0.1.10:40001", RIA_PORT));
}

#[test]
fn old_task_address_is_unreachable_from_other_networks() {
    let sent = syn("10.0.1.11:40000", RIA_PORT);
    let answer = error(GATEWAY, "10.0.1.11", 3, 1, 0, &sent)
        .generated()
        .smac(sent.dmac);
    give_up(World::new())
        .task(CID_IF, &sent)
        .rejected(DropReason::NoEndpoint, CID_IF, answer);
}
