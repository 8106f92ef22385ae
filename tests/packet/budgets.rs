//! Tests the budgets of tasks and clients in the connection table.

use mesh_abi::budget::{Budget, Owner};
use mesh_abi::drop::DropReason;
use mesh_abi::map;

use crate::family::{also_over_ipv6, client};
use crate::packet::{ACK, SYN, syn, tcp, udp};
use crate::world::{ANN, ANN_IF, BOB, BOB_IF, World};

const PUBLISHED: &str = "192.0.2.11:8080";
const BOB_PORT: &str = "10.0.1.11:80";
const ONE_FLOW: Budget = Budget {
    granted: 2,
    spent: 0,
    expires: u64::MAX,
    tcp_reserve: 0,
    is_blocked: 0,
    is_tcp_blocked: 0,
};

#[test]
fn client_cannot_exceed_own_or_group_budget() {
    let mut world = World::new();
    world.publish(8080, 80, 6, &[BOB]);
    world.put(map::FLOW_BUDGETS, client("192.0.2.200"), ONE_FLOW);
    world.put(
        map::FLOW_BUDGETS,
        Owner::CLIENTS,
        Budget {
            granted: 4,
            ..ONE_FLOW
        },
    );
    for (host, entries) in [("200:4000", 2), ("200:4001", 2), ("201:4000", 4), ("202:4000", 4)] {
        let from = format!("192.0.2.{host}");
        world.uplink(&syn(&from, PUBLISHED)).redirected();
        world.task(BOB_IF, &tcp(BOB_PORT, &from, SYN | ACK)).redirected();
        world
            .uplink(&tcp(&from, PUBLISHED, ACK).seq(1001, 1001))
            .redirected();
        assert_eq!(world.flows().1, entries, "{from}");
    }
}

#[test]
fn blocked_task_opens_no_flow_until_budget_expires() {
    let mut world = World::new();
    let (old, new) = ("10.0.1.10:4000", "10.0.1.10:4001");
    world.task(ANN_IF, &syn(old, BOB_PORT)).bytes_to(BOB_IF);
    world.put(
        map::FLOW_BUDGETS,
        Owner::task(ANN),
        Budget {
            is_tcp_blocked: 1,
            ..ONE_FLOW
        },
    );
    world
        .task(ANN_IF, &syn(new, BOB_PORT))
        .dropped(DropReason::FlowBudget);
    world.task(ANN_IF, &tcp(old, BOB_PORT, ACK)).bytes_to(BOB_IF);
    world
        .task(BOB_IF, &syn("10.0.1.11:4000", "10.0.1.10:80"))
        .bytes_to(ANN_IF);
    world.put(
        map::FLOW_BUDGETS,
        Owner::task(ANN),
        Budget {
            is_tcp_blocked: 1,
            expires: 0,
            ..ONE_FLOW
        },
    );
    world.task(ANN_IF, &syn(new, BOB_PORT)).bytes_to(BOB_IF);
}

#[test]
fn udp_flows_leave_reserve_to_tcp() {
    let (mut world, from) = (World::new(), "10.0.1.10:4000");
    world.put(
        map::FLOW_BUDGETS,
        Owner::task(ANN),
        Budget {
            tcp_reserve: 2,
            ..ONE_FLOW
        },
    );
    for (interface, from, to) in [
        (ANN_IF, from, BOB_PORT),
        (BOB_IF, BOB_PORT, from),
        (ANN_IF, from, BOB_PORT),
    ] {
        world.task(interface, &udp(from, to)).redirected();
    }
    assert_eq!(world.flows(), (2, 0));
    world.put(
        map::FLOW_BUDGETS,
        Owner::task(ANN),
        Budget {
            tcp_reserve: 2,
            is_blocked: 1,
            ..ONE_FLOW
        },
    );
    world
        .task(ANN_IF, &udp("10.0.1.10:4001", BOB_PORT))
        .dropped(DropReason::FlowBudget);
    world.task(ANN_IF, &syn(from, BOB_PORT)).bytes_to(BOB_IF);
    world
        .task(BOB_IF, &tcp(BOB_PORT, from, SYN | ACK))
        .bytes_to(ANN_IF);
    world
        .task(ANN_IF, &tcp(from, BOB_PORT, ACK).seq(1001, 1001))
        .bytes_to(BOB_IF);
    assert_eq!(world.flows(), (2, 2));
}

also_over_ipv6![client_cannot_exceed_own_or_group_budget,];
