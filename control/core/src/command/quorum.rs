//! Checks that prevent removing the last manager or losing the Raft quorum.

use std::collections::BTreeSet;

use mesh_model::id::NodeId;
use mesh_model::object::Node;
use mesh_model::spec::Role;

use crate::command::refusal::Refusal;
use crate::store::Store;

/// Fails if `node` is the last manager, or if demoting it would leave the other managers without a quorum.
pub(super) fn check_demotion(store: &Store, node: &Node, reachable: &BTreeSet<u64>) -> Result<(), Refusal> {
    if node.manager.is_some()
        && node.spec.role == Role::Manager
        && remaining_managers(store, node.id).is_empty()
    {
        return Err(Refusal::LastManager);
    }
    check_manager_removal(store, node, reachable)
}

/// Fails if removing the manager `node` would leave the other managers without a reachable quorum. Always succeeds if
/// `node` is not a Raft member or is already being demoted.
pub(super) fn check_manager_removal(
    store: &Store,
    node: &Node,
    reachable: &BTreeSet<u64>,
) -> Result<(), Refusal> {
    if node.manager.is_none() || node.spec.role == Role::Worker {
        return Ok(());
    }
    let remaining_managers = remaining_managers(store, node.id);
    if has_quorum(&remaining_managers, reachable) {
        Ok(())
    } else {
        Err(Refusal::QuorumLoss)
    }
}

/// Returns whether a majority of `voters` is reachable.
pub(crate) fn has_quorum(voters: &BTreeSet<u64>, reachable: &BTreeSet<u64>) -> bool {
    voters.intersection(reachable).count() > voters.len() / 2
}

/// Returns the Raft IDs of the managers. Omits the node whose ID is `without`, and any manager that is being demoted.
fn remaining_managers(store: &Store, without: NodeId) -> BTreeSet<u64> {
    let others = store
        .nodes()
        .filter(|node| node.id != without && node.spec.role == Role::Manager);
    others.filter_map(|node| raft_id(node)).collect()
}

pub(super) fn raft_id(node: &Node) -> Option<u64> {
    node.manager.as_ref().map(|manager| manager.raft_id)
}
