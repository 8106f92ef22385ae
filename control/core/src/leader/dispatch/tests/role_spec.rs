//! Tests of the role, manager addresses and root certificates that nodes receive.

use mesh_model::assignment::NodeRoleSpec;
use mesh_model::spec::Role;

use super::*;
use crate::command;

/// Runs `act` and returns the resulting assignment changes of nodes 1 to 3.
fn changes_caused_by(
    cluster: &mut VirtualCluster,
    act: impl FnOnce(&mut VirtualCluster),
) -> [AssignmentChanges; 3] {
    let before = [1, 2, 3].map(|number| set(cluster, number));
    act(cluster);
    cluster.check_assignments();
    let after = [1, 2, 3].map(|number| set(cluster, number));
    [0, 1, 2].map(|at| before[at].difference(&after[at]))
}

#[test]
fn role_change_is_sent_only_to_affected_node() {
    let mut cluster = VirtualCluster::new(3, 1);
    assert_eq!(set(&mut cluster, 1).role_spec.role, Role::Manager);
    assert_eq!(set(&mut cluster, 2).role_spec.role, Role::Worker);
    let received = changes_caused_by(&mut cluster, |cluster| {
        cluster
            .update_node(node(2), |spec| spec.role = Role::Manager)
            .unwrap();
    });
    assert!(
        received[0].is_empty() && received[2].is_empty(),
        "other nodes should receive no changes: {received:?}"
    );
    let role_spec = received[1].role_spec.clone().unwrap();
    assert_eq!(
        (role_spec.role, role_spec.trust.as_str(), role_spec.signer),
        (Role::Manager, "root", [1; 32])
    );
    let rest = AssignmentChanges {
        role_spec: None,
        ..received[1].clone()
    };
    assert!(rest.is_empty(), "{rest:?}");
}

#[test]
fn all_nodes_are_notified_when_raft_membership_changes() {
    let mut cluster = VirtualCluster::new(3, 1);
    cluster
        .update_node(node(2), |spec| spec.role = Role::Manager)
        .unwrap();
    let status = mesh_model::object::ManagerStatus {
        raft_id: 2,
        addr: ([172, 16, 0, 2], 2377).into(),
    };
    let received = changes_caused_by(&mut cluster, |cluster| {
        let entered = command::enter_raft(&cluster.store, node(2), status.clone(), cluster.now).unwrap();
        cluster.commit(&entered).unwrap();
    });
    for changes in &received {
        assert_eq!(changes.managers, [(node(2), Some(status.addr))].into());
        assert_eq!(changes.role_spec, None);
    }
    assert_eq!(
        set(&mut cluster, 3).managers.keys().copied().collect::<Vec<_>>(),
        [node(1), node(2)]
    );
    let received = changes_caused_by(&mut cluster, |cluster| {
        let left = command::leave_raft(&cluster.store, node(2), cluster.now).unwrap();
        cluster.commit(&left).unwrap();
    });
    assert!(
        received
            .iter()
            .all(|changes| changes.managers == [(node(2), None)].into())
    );
    // Add node 2 to the Raft group again, and then make it leave the cluster without demoting it first. The other nodes
    // must no longer list node 2 as a manager.
    let entered = command::enter_raft(&cluster.store, node(2), status, cluster.now).unwrap();
    cluster.commit(&entered).unwrap();
    cluster.leave_cluster(node(2)).unwrap();
    assert_eq!(
        set(&mut cluster, 3).managers.keys().copied().collect::<Vec<_>>(),
        [node(1)]
    );
    cluster.check_assignments();
}

#[test]
fn new_root_certificate_reaches_all_nodes() {
    let mut cluster = VirtualCluster::new(3, 1);
    let root = command::NewRoot {
        trust: "-----BEGIN CERTIFICATE-----".repeat(3),
        signer: [2; 32],
        signing_key: mesh_model::secret::SecretString::new("key"),
        worker_token: mesh_model::secret::SecretString::new("new worker"),
        manager_token: mesh_model::secret::SecretString::new("new manager"),
    };
    let received = changes_caused_by(&mut cluster, |cluster| {
        let begun = command::begin_root_rotation(&cluster.store, root.clone(), cluster.now).unwrap();
        cluster.commit(&begun).unwrap();
    });
    let roles = [Role::Manager, Role::Worker, Role::Worker];
    for (changes, role) in received.iter().zip(roles) {
        let expected = NodeRoleSpec {
            role,
            trust: root.trust.clone(),
            signer: root.signer,
            cluster_version: cluster.store.cluster_version(),
        };
        assert_eq!(changes.role_spec.as_ref(), Some(&expected));
    }
    let received = changes_caused_by(&mut cluster, |cluster| {
        let renewed = command::record_certificate(&cluster.store, node(2), root.signer, cluster.now).unwrap();
        cluster.commit(&renewed).unwrap();
    });
    assert!(
        received.iter().all(AssignmentChanges::is_empty),
        "certificate renewals should not be sent to agents: {received:?}"
    );
    // Assignments must not contain the cluster's keys or tokens.
    let text = format!("{:?}", set(&mut cluster, 2));
    assert!(!text.contains("SWMKEY") && !text.contains("SecretString"));
}
