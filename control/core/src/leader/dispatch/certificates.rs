//! Sends certificates, their private keys and HTTP-01 challenges to the nodes that run the gateway.

use mesh_model::assignment::{AssignmentChanges, AssignmentSet};
use mesh_model::id::NodeId;

use super::{ChangesByNode, Dispatcher, Entry};
use crate::features::gateway::is_gateway_node;
use crate::store::{Change, Store};

/// Returns `set` with the certificates and challenges that `node` receives.
pub(super) fn add(store: &Store, node: NodeId, mut set: AssignmentSet) -> AssignmentSet {
    if is_gateway_node(store, node) {
        let table = store.certificate_table();
        (set.certificates, set.challenges) = (table.served.clone(), table.challenges.clone());
    }
    set
}

impl Dispatcher {
    /// Adds the changed certificates and challenges to `updates`, which must already hold the gateway's settings.
    pub(super) fn queue_certificates(
        &self,
        entry: Entry<'_>,
        updates: &mut ChangesByNode,
        changes: &[Change],
    ) {
        let nodes: Vec<_> = if changes
            .iter()
            .any(|change| matches!(change, Change::Certificate(_)))
        {
            self.convergence.sessions().map(|(node, _)| node).collect()
        } else {
            updates
                .iter()
                .filter(|(_, update)| update.gateway.is_some())
                .map(|(node, _)| *node)
                .collect()
        };
        for node in nodes {
            let [old, new] =
                [entry.before, entry.after].map(|store| add(store, node, AssignmentSet::default()));
            let AssignmentChanges {
                certificates,
                challenges,
                ..
            } = old.difference(&new);
            let update = updates.entry(node).or_default();
            (update.certificates, update.challenges) = (certificates, challenges);
        }
    }
}
