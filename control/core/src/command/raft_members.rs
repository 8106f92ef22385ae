//! Commands that record changes of Raft membership in the store.

use std::sync::Arc;

use mesh_model::id::NodeId;
use mesh_model::object::{ManagerStatus, Node};
use mesh_model::spec::Role;
use mesh_model::time::Timestamp;

use super::find;
use super::node::changed;
use super::quorum::raft_id;
use crate::command::refusal::Refusal;
use crate::store::{Store, Transaction, Write};

/// Builds the transaction that records that a node has joined the Raft group.
///
/// Fails if the node's role is not manager, or if the Raft ID is 0 or belongs to another node.
pub fn enter_raft(
    store: &Store,
    id: NodeId,
    status: ManagerStatus,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let known = find::node(store, id)?;
    if known.spec.role != Role::Manager {
        return Err(Refusal::NodeNotManager { node: id });
    }
    if status.raft_id == 0 {
        return Err(Refusal::invalid("raft id", "must not be 0"));
    }
    let has_raft_id = |node: &&Arc<Node>| node.id != id && raft_id(node) == Some(status.raft_id);
    if let Some(owner) = store.nodes().find(has_raft_id) {
        return Err(Refusal::RaftIdTaken {
            raft_id: status.raft_id,
            owner: owner.id,
        });
    }
    Ok(changed(
        known,
        Node {
            manager: Some(status),
            ..Node::clone(known)
        },
        now,
    ))
}

/// Builds the transaction that records that a node has left the Raft group. Fails if the node does not exist.
pub fn leave_raft(store: &Store, id: NodeId, now: Timestamp) -> Result<Transaction, Refusal> {
    let known = find::node(store, id)?;
    Ok(changed(
        known,
        Node {
            manager: None,
            ..Node::clone(known)
        },
        now,
    ))
}

/// Builds the transaction that makes `survivor` the only manager and demotes all others to workers.
///
/// Services, networks, tokens and tasks are unchanged. Fails if `survivor` does not exist.
pub fn force_new_cluster(
    store: &Store,
    survivor: NodeId,
    status: &ManagerStatus,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    find::node(store, survivor)?;
    let updated = |node: &Arc<Node>| {
        let mut updated = Node::clone(node);
        let survives = node.id == survivor;
        updated.manager = survives.then(|| status.clone());
        updated.spec.role = if survives { Role::Manager } else { Role::Worker };
        (updated != **node).then_some(updated)
    };
    // Write the demoted nodes before the remaining manager, `survivor`. That manager may reuse the Raft ID of a demoted
    // node, and the store rejects duplicate Raft IDs.
    let (promoted, demoted): (Vec<_>, Vec<_>) = store
        .nodes()
        .filter_map(updated)
        .partition(|node| node.id == survivor);
    let writes = demoted
        .into_iter()
        .chain(promoted)
        .map(|node| Write::update(node.into()))
        .collect();
    Ok(Transaction { at: now, writes })
}
