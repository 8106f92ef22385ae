//! Tests that new flows are dropped instead of refused while their service waits for a task.

use mesh_abi::addressing::{INGRESS_VNI, request_mac, task_mac};
use mesh_abi::conntrack::{SECOND, TCP};
use mesh_abi::drop::DropReason;
use mesh_abi::map;
use mesh_abi::net::{EndpointKey, Frontend, TaskInterface};
use mesh_policy::Label;
use mesh_traffic::Counts;

use crate::edges;
use crate::family::also_over_ipv6;
use crate::packet::{ACK, Packet, RST, SYN, syn, tcp, udp};
use crate::rules::policy_of;
use crate::world::{ANN, ANN_IF, BLUE, BOB, BOB_IF, PEER, RIA, SERVICE, VIP, World, ip};

const CALLER: &str = "10.0.1.10:40000";
const CLIENT: &str = "192.0.2.200:40000";
const BOB_PORT: &str = "10.0.1.11:80";
const VIP_PORT: &str = "10.0.1.100:80";
const PUBLISHED: &str = "192.0.2.11:8080";
const POLICY: u64 = 77;

/// Returns a node whose VIP and published port are held for 30 seconds.
fn holding(backends: &[u32]) -> World {
    let mut world = edges::world();
    let hold_until = world.loaded.clock.now() + 30 * SECOND;
    let vip = Frontend {
        hold_until,
        policy: POLICY,
        ..world.frontend(0, backends)
    };
    world.put(
        map::VIPS,
        EndpointKey {
            vni: BLUE,
            address: ip(VIP),
        },
        vip,
    );
    world.guard(
        BOB,
        &policy_of(POLICY, "db", &[(Label::Allow, "app:80,app:81/udp")]),
    );
    world.set_service(ANN, "app", 0);
    world.publish(8080, 80, TCP, backends);
    world.change_ports(|port| Frontend { hold_until, ..port });
    world
}

fn refusal(from: &str, to: &str) -> Packet {
    tcp(from, to, RST | ACK).no_payload()
}

/// Returns the numbers of held and of failed attempts on the service map.
fn held_and_failed(world: &mut World) -> [u64; 2] {
    let mut total = Counts::default();
    for counts in edges::edges(world).values() {
        total.add(counts);
    }
    [total.held, total.unopened()]
}

/// Sends a packet from `ANN`, and asserts that an error returns to that task for `reason`.
#[track_caller]
fn assert_rejected(world: &mut World, packet: &Packet, reason: DropReason) {
    assert_eq!(world.task(ANN_IF, packet).output.cb[1], ANN_IF);
    assert_eq!(world.new_drops(), [reason]);
}

#[test]
fn flows_without_backend_are_dropped_until_deadline() {
    let mut world = holding(&[]);
    world.age(29);
    world
        .task(ANN_IF, &syn(CALLER, VIP_PORT))
        .dropped(DropReason::Held);
    world
        .task(ANN_IF, &udp(CALLER, "10.0.1.100:81"))
        .dropped(DropReason::Held);
    world.uplink(&syn(CLIENT, PUBLISHED)).dropped(DropReason::Held);
    assert_eq!(world.flows(), (0, 0));
    assert_eq!(held_and_failed(&mut world), [3, 0]);
    world.age(1);
    assert_rejected(&mut world, &syn(CALLER, VIP_PORT), DropReason::NoBackend);
    world.uplink(&syn(CLIENT, PUBLISHED));
    assert_eq!(world.new_drops(), [DropReason::NoBackend]);
    assert_eq!(held_and_failed(&mut world), [3, 2]);
}

#[test]
fn refusals_of_starting_backend_are_dropped_until_deadline() {
    let mut world = holding(&[BOB]);
    for _ in 0..2 {
        world.task(ANN_IF, &syn(CALLER, VIP_PORT)).bytes_to(BOB_IF);
        world
            .task(BOB_IF, &refusal(BOB_PORT, CALLER))
            .dropped(DropReason::Held);
        world.uplink(&syn(CLIENT, PUBLISHED)).bytes_to(BOB_IF);
        world
            .task(BOB_IF, &refusal(BOB_PORT, CLIENT))
            .dropped(DropReason::Held);
        world
            .tunnel(
                INGRESS_VNI,
                PEER,
                &syn(CLIENT, "192.0.2.12:8080").dmac(request_mac(BOB)),
            )
            .bytes_to(BOB_IF);
        world
            .task(BOB_IF, &refusal(BOB_PORT, CLIENT))
            .dropped(DropReason::Held);
        assert_eq!(world.flows(), (0, 0));
        world.age(15);
    }
    world.task(ANN_IF, &syn(CALLER, VIP_PORT)).bytes_to(BOB_IF);
    world.task(BOB_IF, &refusal(BOB_PORT, CALLER)).bytes_to(ANN_IF);
    assert_eq!(held_and_failed(&mut world), [6, 1]);
}

#[test]
fn refusal_from_other_node_is_dropped() {
    let mut world = holding(&[RIA]);
    world.task(ANN_IF, &syn(CALLER, VIP_PORT)).redirected();
    world
        .tunnel(BLUE, PEER, &refusal("10.0.1.20:80", CALLER).smac(task_mac(RIA)))
        .dropped(DropReason::Held);
    assert_eq!(held_and_failed(&mut world), [1, 0]);
}

#[test]
fn accepted_and_direct_connections_are_still_reset() {
    let mut world = holding(&[BOB]);
    world.task(ANN_IF, &syn(CALLER, VIP_PORT)).bytes_to(BOB_IF);
    world
        .task(BOB_IF, &tcp(BOB_PORT, CALLER, SYN | ACK).no_payload())
        .bytes_to(ANN_IF);
    world.task(BOB_IF, &refusal(BOB_PORT, CALLER)).bytes_to(ANN_IF);
    world
        .task(ANN_IF, &syn("10.0.1.10:40001", BOB_PORT))
        .bytes_to(BOB_IF);
    world
        .task(BOB_IF, &refusal(BOB_PORT, "10.0.1.10:40001"))
        .bytes_to(ANN_IF);
}

#[test]
fn denied_caller_is_not_held() {
    for backends in [&[][..], &[RIA]] {
        assert_rejected(
            &mut holding(backends),
            &syn(CALLER, "10.0.1.100:81"),
            DropReason::PolicyAllow,
        );
    }
}

#[test]
fn task_of_same_service_is_not_held() {
    let mut world = holding(&[]);
    let interface = world
        .get::<u32, TaskInterface>(map::TASK_INTERFACES, &ANN_IF)
        .unwrap();
    world.put(
        map::TASK_INTERFACES,
        ANN_IF,
        TaskInterface {
            service: SERVICE,
            ..interface
        },
    );
    assert_rejected(&mut world, &syn(CALLER, VIP_PORT), DropReason::NoBackend);
}

also_over_ipv6![
    flows_without_backend_are_dropped_until_deadline,
    refusals_of_starting_backend_are_dropped_until_deadline,
];
