//! Injects known bugs and checks that the simulation detects each of them.

use std::sync::Arc;

use mesh_core::store::{Change, Delta};
use mesh_model::id::ServiceId;
use mesh_model::object::{Network, Service, ServiceEndpoint};
use mesh_model::time::Timestamp;

use crate::client::{new_network, new_service};
use crate::invariants::{Invariants, Violation, check_allocations};
use crate::plan::{Bug, Plan};
use crate::rng::Rng;
use crate::world::first_store;
use crate::{from_environment, run_plan};

/// Number of seeds that are searched for an injected bug before the test fails.
const SEEDS: u64 = 200;

/// Returns a seed that is known to expose `bug` in a cluster with this many managers. The search tries that seed first,
/// only to save time. If a test becomes slow, enter the seed that the test prints.
fn known_seed(bug: Bug, managers: u64) -> Option<u64> {
    match (bug, managers) {
        (Bug::DoubleVip | Bug::LostStatus, 3) => Some(1),
        (Bug::EarlyStatusAck | Bug::StaleRead, 3) => Some(2),
        (Bug::AckBeforeSync, 3) => Some(4),
        _ => None,
    }
}

/// Searches for a seed that exposes the injected bug, and returns the seed and the violation. Returns `None` without
/// searching if the environment variable `SEED` is set.
///
/// Panics if no seed exposes the bug, or if running the seed again gives a different trace.
fn find(bug_kind: Bug, managers: u64) -> Option<(u64, Violation)> {
    if from_environment("SEED").is_some() {
        return None;
    }
    let plan = |seed| Plan {
        bug: Some(bug_kind),
        managers,
        ..Plan::from_seed(seed)
    };
    let hint = known_seed(bug_kind, managers);
    let mut failures = hint
        .into_iter()
        .chain(0..SEEDS)
        .filter_map(|seed| Some((seed, run_plan(plan(seed)).err()?)));
    // The tests of these two bugs need a seed for which the bug loses data. Skip seeds for which the only symptom is a
    // stalled cluster.
    let is_stuck = |violation: &Violation| {
        matches!(bug_kind, Bug::AckBeforeSync | Bug::SkippedChangeCheck)
            && matches!(
                violation,
                Violation::NotConverged { .. } | Violation::NoLeader { .. }
            )
    };
    let found = failures.find(|(_, failure)| !is_stuck(&failure.violation));
    let (seed, failure) = found.unwrap_or_else(|| panic!("{bug_kind:?} was not found in {SEEDS} seeds"));
    println!("{bug_kind:?} with {managers} managers: seed {seed}: {failure}");
    let again = run_plan(plan(seed)).expect_err("the same seed should fail again");
    assert_eq!(
        (again.trace, again.to_string()),
        (failure.trace, failure.to_string())
    );
    Some((seed, failure.violation))
}

fn assert_found(bug_kind: Bug, managers: u64, expected: impl Fn(&Violation) -> bool) {
    if let Some((seed, violation)) = find(bug_kind, managers) {
        assert!(expected(&violation), "seed {seed}: {violation}");
    }
}

/// Returns whether the violation can result from lost or conflicting Raft state: missing data, diverged replicas, two
/// leaders in one term, a stale read or a panic.
fn is_loss(violation: &Violation) -> bool {
    matches!(
        violation,
        Violation::Forgotten { .. }
            | Violation::Diverged { .. }
            | Violation::Lost { .. }
            | Violation::TwoLeaders { .. }
            | Violation::StaleRead { .. }
            | Violation::Members { .. }
            | Violation::Panic
    )
}

#[test]
fn simulation_detects_that_raft_entry_is_acknowledged_before_disk_sync() {
    for managers in [1, 3] {
        assert_found(Bug::AckBeforeSync, managers, is_loss);
    }
}

#[test]
fn simulation_detects_membership_change_without_joint_consensus() {
    assert_found(Bug::SkippedChangeCheck, 3, is_loss);
}

#[test]
fn simulation_detects_that_unreachable_voter_was_added() {
    let is_stalled =
        |found: &Violation| matches!(found, Violation::NotConverged { .. } | Violation::NoLeader { .. });
    assert_found(Bug::UncheckedVoters, 3, is_stalled);
}

#[test]
fn simulator_detects_injected_bugs_that_lose_task_status_reports() {
    for bug_kind in [Bug::LostStatus, Bug::EarlyStatusAck] {
        assert_found(bug_kind, 3, |found| {
            matches!(found, Violation::NotConverged { .. })
        });
    }
}

#[test]
fn simulation_detects_vip_allocated_twice() {
    let twice =
        |found: &Violation| matches!(found, Violation::Duplicate { what, .. } if what.starts_with("address"));
    assert_found(Bug::DoubleVip, 3, twice);
}

#[test]
fn simulation_detects_stale_read_from_deposed_leader() {
    assert_found(Bug::StaleRead, 3, |found| {
        matches!(found, Violation::StaleRead { .. })
    });
}

#[test]
fn simulation_detects_timers_that_follow_the_wall_clock() {
    assert_found(Bug::WallClockTimers, 1, |found| {
        matches!(found, Violation::NotConverged { .. })
    });
}

#[test]
fn invariant_check_fails_if_address_or_port_is_allocated_twice() {
    let mut rng = Rng::new(1);
    let mut store = first_store(&mut rng);
    let (_, _, network) = new_network(&store, Timestamp(2), &mut rng, 2).expect("a subnet should be free");
    store.apply(2, &network).expect("the transaction should apply");
    for index in 3..40 {
        if let Ok((_, _, transaction)) = new_service(&store, Timestamp(index), &mut rng, index) {
            store
                .apply(index, &transaction)
                .expect("the transaction should apply");
        }
    }
    check_allocations(&store).expect("the commands should not allocate duplicates");
    let reached =
        |service: &&Arc<Service>| !service.endpoint.ports.is_empty() && !service.endpoint.vips.is_empty();
    let service = store
        .services()
        .find(reached)
        .expect("a service should have both a port and a VIP")
        .clone();
    let twin = |endpoint| {
        let id = ServiceId::from_bits(7);
        let twin = Service {
            id,
            endpoint,
            ..Service::clone(&service)
        };
        [Change::Service(Delta {
            old: None,
            new: Some(Arc::new(twin)),
        })]
    };
    let ServiceEndpoint { vips, ports } = service.endpoint.clone();
    for (endpoint, twice) in [
        (
            ServiceEndpoint {
                vips,
                ..ServiceEndpoint::default()
            },
            "address",
        ),
        (
            ServiceEndpoint {
                ports,
                ..ServiceEndpoint::default()
            },
            "port",
        ),
    ] {
        let mut corrupted = store.clone();
        corrupted.replay(99, &twin(endpoint));
        let violation = check_allocations(&corrupted).expect_err("the duplicate should be detected");
        assert!(
            matches!(&violation, Violation::Duplicate { what, .. } if what.starts_with(twice)),
            "{violation}"
        );
    }
}

#[test]
fn invariants_detect_duplicate_vni() {
    let mut store = first_store(&mut Rng::new(1));
    check_allocations(&store).expect("the initial store should have no duplicates");
    let ingress = store
        .ingress_network()
        .expect("the ingress network should exist")
        .clone();
    // Add a copy of the ingress network, so that two networks have the same VXLAN network identifier (VNI). Write the
    // copy directly to the store, bypassing the integrity checks that would reject it.
    let twin = |gateway| {
        let id = mesh_model::id::NetworkId::from_bits(7);
        let network = Network {
            id,
            gateway,
            ..Network::clone(&ingress)
        };
        [Change::Network(Delta {
            old: None,
            new: Some(Arc::new(network)),
        })]
    };
    store.replay(2, &twin(ingress.gateway));
    let mut checker = Invariants::default();
    let violation = checker
        .applied(1, 2, &store)
        .expect_err("the duplicate VNI should be detected");
    assert!(
        matches!(&violation, Violation::Duplicate { what, .. } if what.contains("VNI")),
        "{violation}"
    );
}
