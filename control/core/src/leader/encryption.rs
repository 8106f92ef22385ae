//! Moves the cluster through the stages of encryption, and keeps the nodes' numbers unique.

use std::collections::BTreeSet;

use mesh_model::encryption::Stage;
use mesh_model::object::{Cluster, Node, NodeState};

use crate::command::tunnel::assign_number;
use crate::features::encryption::{tunnel_only_nodes, wants_encryption};
use crate::leader::draft::Draft;
use crate::store::Store;

/// Returns whether encryption is on or is being switched. Otherwise [`plan`] has no work.
pub(super) fn is_active(store: &Store) -> bool {
    wants_encryption(store) || store.encryption() != Stage::Off
}

/// Advances the stage by at most one step. The changes need a batch of their own.
pub(super) fn plan(draft: &mut Draft<'_>) {
    let store = draft.base();
    let Some(cluster) = store.cluster().filter(|_| is_active(store)) else {
        return;
    };
    if wants_encryption(store) {
        renumber_duplicates(draft);
    }
    // A node that needs the tunnel can join at the moment at which the user turns encryption off.
    let is_wanted = wants_encryption(store) || !tunnel_only_nodes(store).is_empty();
    let mut live = store.nodes().filter(|node| !node.status.state.is_down_or_left());
    let is_complete = live.all(|node| node.description.engine.has_completed(cluster.encryption));
    let encryption = cluster.encryption.next(is_wanted, is_complete);
    if encryption != cluster.encryption {
        draft.put_cluster(Cluster {
            encryption,
            ..Cluster::clone(cluster)
        });
    }
}

/// Assigns numbers so that no two members have the same one, as happens when a new machine takes the address of a node
/// that is down. The oldest live node keeps the address as its number.
fn renumber_duplicates(draft: &mut Draft<'_>) {
    let mut members: Vec<_> = draft
        .base()
        .nodes()
        .filter(|node| node.status.state != NodeState::Disconnected)
        .collect();
    members.sort_by_key(|node| (node.status.state == NodeState::Down, node.meta.created_version));
    let mut seen = BTreeSet::new();
    for duplicate in members
        .into_iter()
        .filter(|node| !seen.insert(node.status.number()))
    {
        let mut node = Node::clone(duplicate);
        assign_number(draft.store(), &mut node);
        draft.put_node(node);
    }
}
