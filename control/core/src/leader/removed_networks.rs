//! Finishes the removal of networks that still had stopping tasks when the user removed them. Once a network's last
//! task has ended, the network is deleted and its subnet is freed.

use std::collections::BTreeSet;

use mesh_model::id::NetworkId;

use crate::leader::draft::Draft;
use crate::store::{Change, Delta, Store};

/// The networks that the user has removed, but that cannot be deleted yet because tasks are still attached.
#[derive(Debug, Default)]
pub(super) struct RemovedNetworks {
    waiting: BTreeSet<NetworkId>,
    /// Removed networks to check again, because their last task may have ended.
    changed: BTreeSet<NetworkId>,
}

impl RemovedNetworks {
    pub(super) fn new(store: &Store) -> Self {
        let waiting: BTreeSet<_> = store.removed_networks().map(|network| network.id).collect();
        Self {
            changed: waiting.clone(),
            waiting,
        }
    }

    /// Updates the set of networks that await deletion, after a change to a network or task was committed.
    pub(super) fn observe(&mut self, change: &Change) {
        match change {
            Change::Network(Delta {
                new: Some(network), ..
            }) if network.is_removed => {
                self.waiting.insert(network.id);
                self.changed.insert(network.id);
            }
            Change::Network(Delta {
                old: Some(network),
                new: None,
            }) => {
                self.waiting.remove(&network.id);
                self.changed.remove(&network.id);
            }
            Change::Task(Delta { old: Some(task), .. }) => {
                let left = task.endpoints.iter().map(|endpoint| endpoint.network);
                self.changed
                    .extend(left.filter(|network| self.waiting.contains(network)));
            }
            _ => {}
        }
    }

    pub(super) fn has_work(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Queues `network` for another deletion attempt. Call this when the transaction with the previous attempt failed
    /// to commit.
    pub(super) fn requeue(&mut self, network: NetworkId) {
        self.changed.insert(network);
    }

    /// Deletes the networks that are marked as removed and are no longer used by any task or service. The deletions are
    /// added to the transaction `draft`.
    pub(super) fn plan(&mut self, draft: &mut Draft<'_>) {
        for id in std::mem::take(&mut self.changed) {
            // Check the committed store for tasks and services that use the network, and ignore the uncommitted writes
            // in `draft`. The network must not be deleted until the write that ends its last task is applied.
            let base = draft.base();
            let is_unused =
                base.network_tasks(id).next().is_none() && base.network_services(id).next().is_none();
            if let Some(network) = base
                .network(id)
                .filter(|network| network.is_removed && is_unused)
                .cloned()
            {
                draft.delete_network(&network);
            }
        }
    }
}
