//! Tests for promoting, demoting and removing managers.

use super::*;

/// Returns a cluster in which nodes 1 to `count` are managers. Node N is a Raft member with Raft ID N.
fn managers(count: u32) -> Fixture {
    let mut fixture = Fixture::new();
    for number in 2..=count {
        let id = fixture
            .join(number, |join| join.spec.role = Role::Manager)
            .unwrap();
        let entered = enter_raft(&fixture.store, id, status(number.into()), AT).unwrap();
        fixture.apply(&entered);
    }
    fixture
}

fn node(number: u128) -> NodeId {
    NodeId::from_bits(number)
}

impl Fixture {
    fn set_role(&mut self, number: u128, role: Role, reachable: &[u64]) -> Result<(), Refusal> {
        let node = self.node(number);
        let (id, version, spec) = (
            node.id,
            node.meta.version,
            NodeSpec {
                role,
                ..node.spec.clone()
            },
        );
        let reachable = reachable.iter().copied().collect();
        let transaction = update_node(&self.store, id, version, spec, &reachable, AT)?;
        self.apply(&transaction);
        Ok(())
    }

    fn remove(&mut self, number: u128, force: bool, reachable: &[u64]) -> Result<(), Refusal> {
        let reachable = reachable.iter().copied().collect();
        let transaction = remove_node(&self.store, node(number), force, &reachable, AT)?;
        self.apply(&transaction);
        Ok(())
    }
}

const LAST: &str = "attempting to demote the last manager of the swarm";
const QUORUM: &str = "can't remove member from the raft: this would result in a loss of quorum";

fn precondition(text: &str) -> (RefusalKind, String) {
    (RefusalKind::FailedPrecondition, text.to_owned())
}

#[test]
fn node_can_join_raft_group_only_after_promotion_to_manager() {
    let mut fixture = Fixture::new();
    let id = fixture.join(2, |_| {}).unwrap();
    let early = enter_raft(&fixture.store, id, status(2), AT);
    assert_eq!(
        kind_and_message(early),
        precondition(&format!(
            "node {id} does not have the manager role; promote it first"
        ))
    );
    fixture.set_role(2, Role::Manager, &[1]).unwrap();
    assert_eq!(
        (fixture.node(2).spec.role, &fixture.node(2).manager),
        (Role::Manager, &None)
    );
    let entered = enter_raft(&fixture.store, id, status(2), AT).unwrap();
    fixture.apply(&entered);
    assert_eq!(fixture.node(2).manager, Some(status(2)));
    let again = enter_raft(&fixture.store, id, status(2), AT).unwrap();
    assert!(again.writes.is_empty(), "entering is idempotent");
    let moved = ManagerStatus {
        addr: ([192, 0, 2, 99], 2377).into(),
        ..status(2)
    };
    let moved = enter_raft(&fixture.store, id, moved, AT).unwrap();
    assert_eq!(moved.writes.len(), 1, "a new address is written");
}

#[test]
fn raft_ids_are_unique_and_nonzero() {
    let mut fixture = managers(2);
    let id = fixture.join(3, |join| join.spec.role = Role::Manager).unwrap();
    let taken = enter_raft(&fixture.store, id, status(2), AT);
    assert_eq!(
        kind_and_message(taken),
        precondition(&format!("raft id 2 belongs to node {}", node(2)))
    );
    let nobody = enter_raft(&fixture.store, id, status(0), AT);
    assert_eq!(
        kind_and_message(nobody),
        (
            RefusalKind::InvalidArgument,
            "invalid raft id: must not be 0".into()
        )
    );
    // Two nodes join the Raft group concurrently with the same Raft ID. The second transaction conflicts when it is
    // applied.
    let other = fixture.join(4, |join| join.spec.role = Role::Manager).unwrap();
    let first = enter_raft(&fixture.store, id, status(9), AT).unwrap();
    let second = enter_raft(&fixture.store, other, status(9), AT).unwrap();
    fixture.apply(&first);
    let conflict = fixture
        .store
        .clone()
        .apply(fixture.store.index() + 1, &second)
        .unwrap_err();
    assert_eq!(
        conflict.to_string(),
        format!("node {other} cannot use raft id 9, which belongs to node {id}")
    );
    let left = leave_raft(&fixture.store, id, AT).unwrap();
    fixture.apply(&left);
    fixture.apply(&second);
    assert!(
        leave_raft(&fixture.store, id, AT).unwrap().writes.is_empty(),
        "leaving is idempotent"
    );
}

#[test]
fn last_manager_cannot_be_demoted() {
    let mut fixture = managers(1);
    assert_eq!(
        kind_and_message(fixture.set_role(1, Role::Worker, &[1])),
        precondition(LAST)
    );
    // Add node 2 with the manager role, but do not add it to the Raft group. It does not count as a manager yet, so
    // node 1 still cannot be demoted. Demoting node 2 is allowed.
    fixture.join(2, |join| join.spec.role = Role::Manager).unwrap();
    assert_eq!(
        kind_and_message(fixture.set_role(1, Role::Worker, &[1])),
        precondition(LAST)
    );
    fixture.set_role(2, Role::Worker, &[1]).unwrap();
    let entered = enter_raft(&fixture.store, node(2), status(2), AT);
    assert_eq!(kind_and_message(entered).0, RefusalKind::FailedPrecondition);
    // Demote node 2, but leave it in the Raft group. It no longer counts as a manager, so node 1 is the last manager
    // and cannot be demoted.
    let mut fixture = managers(2);
    fixture.set_role(2, Role::Worker, &[1, 2]).unwrap();
    assert_eq!(
        kind_and_message(fixture.set_role(1, Role::Worker, &[1, 2])),
        precondition(LAST)
    );
    let leaving = leave_cluster(&fixture.store, node(1), false, &[1, 2].into(), AT);
    assert_eq!(kind_and_message(leaving), precondition(LAST));
    let back = rejoin_node(&fixture.store, join_request(1), &[1, 2].into(), AT);
    assert_eq!(
        kind_and_message(back),
        precondition(LAST),
        "rejoining with a worker token is a demotion"
    );
    leave_cluster(&fixture.store, node(1), true, &[1, 2].into(), AT)
        .expect("the last manager can leave with force");
}

#[test]
fn demotion_is_rejected_if_remaining_managers_would_lack_quorum() {
    // Each case is: number of managers, reachable managers, node to demote, and whether that is allowed.
    let cases: [(u32, &[u64], u128, bool); 10] = [
        (2, &[1, 2], 2, true),
        (2, &[1], 2, true),
        (3, &[1, 2, 3], 3, true),
        (3, &[1, 2], 3, true),
        (3, &[1, 2], 2, false),
        (4, &[1, 2, 3], 2, true),
        (5, &[1, 2, 3], 3, false),
        (5, &[1, 2, 3], 4, true),
        (5, &[1, 2, 3, 4], 4, true),
        (5, &[], 4, false),
    ];
    for (count, reachable, number, allowed) in cases {
        let case = format!("{count} managers, {reachable:?} reachable, demoting {number}");
        let outcome = managers(count).set_role(number, Role::Worker, reachable);
        match outcome {
            Ok(()) => assert!(allowed, "{case}"),
            Err(_) => {
                assert_eq!(
                    (kind_and_message(outcome), allowed),
                    (precondition(QUORUM), false),
                    "{case}"
                );
            }
        }
        let leaves = leave_cluster(
            &managers(count).store,
            node(number),
            false,
            &reachable.iter().copied().collect(),
            AT,
        );
        assert_eq!(
            leaves.is_ok(),
            allowed,
            "{case}: leaving has the same quorum check"
        );
        assert_eq!(
            managers(count).remove(number, true, reachable).is_ok(),
            allowed,
            "{case}: removal has the same quorum check"
        );
    }
}

#[test]
fn quorum_check_excludes_managers_being_demoted() {
    let mut fixture = managers(3);
    fixture.set_role(3, Role::Worker, &[1, 2]).unwrap();
    fixture.set_role(2, Role::Worker, &[1, 2]).unwrap();
    fixture
        .set_role(2, Role::Worker, &[])
        .expect("demoting a worker needs no quorum check");
    fixture
        .set_role(3, Role::Manager, &[])
        .expect("a promotion needs no quorum check");
}

#[test]
fn manager_removal_requires_force_and_quorum() {
    let mut fixture = managers(3);
    let refusal = format!(
        "node {} is a cluster manager and is a member of the raft cluster. It must be demoted to worker before removal",
        node(3)
    );
    assert_eq!(
        kind_and_message(fixture.remove(3, false, &[1, 2, 3])),
        precondition(&refusal)
    );
    assert_eq!(
        kind_and_message(fixture.remove(3, true, &[1])),
        precondition(QUORUM)
    );
    fixture.remove(3, true, &[1, 2]).unwrap();
    assert!(fixture.store.node(node(3)).is_none());
    assert_eq!(
        kind_and_message(managers(1).remove(1, true, &[1])),
        precondition(QUORUM),
        "the last manager cannot be removed"
    );
    let mut fixture = managers(2);
    fixture.join(3, |join| join.spec.role = Role::Manager).unwrap();
    let refusal = format!("node {} is not down and can't be removed", node(3));
    assert_eq!(
        kind_and_message(fixture.remove(3, false, &[1, 2])),
        precondition(&refusal),
        "a manager that is not yet a Raft member is removed like a worker"
    );
}

#[test]
fn manager_that_leaves_cluster_becomes_disconnected_worker() {
    let mut fixture = managers(3);
    let left = leave_cluster(&fixture.store, node(3), false, &[1, 2, 3].into(), AT).unwrap();
    fixture.apply(&left);
    let node = fixture.node(3);
    assert_eq!((node.spec.role, &node.manager), (Role::Worker, &None));
    assert_eq!(node.status.state, NodeState::Disconnected);
    fixture.remove(3, false, &[1, 2]).unwrap();
}

#[test]
fn force_new_cluster_demotes_all_other_managers() {
    let mut fixture = managers(3);
    let worker = fixture.join(4, |_| {}).unwrap();
    let service = fixture.service(publishing("web", &[tcp(8080)])).unwrap();
    let before = fixture.store.clone();
    // Force a new cluster with node 2 as its only manager. Give node 2 the Raft ID of manager 3, to check that the ID
    // of a lost manager can be reused.
    let transaction = force_new_cluster(&fixture.store, node(2), &status(3), AT).unwrap();
    fixture.apply(&transaction);
    let parts = (1..=4).map(|number| {
        (
            fixture.node(number).spec.role,
            fixture.node(number).manager.clone(),
        )
    });
    let survivor = (Role::Manager, Some(status(3)));
    let others = || (Role::Worker, None);
    assert_eq!(
        parts.collect::<Vec<_>>(),
        [others(), survivor, others(), others()]
    );
    let store = &fixture.store;
    assert_eq!(store.service(service), before.service(service));
    assert_eq!(store.node(worker), before.node(worker), "a worker is not touched");
    assert_eq!(
        store.cluster().unwrap().worker_token,
        before.cluster().unwrap().worker_token
    );
    assert_eq!(store.networks().count(), before.networks().count());
    let again = force_new_cluster(store, node(2), &status(3), AT).unwrap();
    assert!(again.writes.is_empty(), "forcing a new cluster is idempotent");
    // A node that was demoted by `force_new_cluster` can be promoted again. It joins the Raft group with a new Raft ID.
    fixture.set_role(1, Role::Manager, &[3]).unwrap();
    let entered = enter_raft(&fixture.store, node(1), status(8), AT).unwrap();
    fixture.apply(&entered);
}
