//! Subscriptions to the log entries that are applied to the store.

use std::sync::Arc;

use mesh_core::store::Change;
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};

use crate::Committed;

/// A stream of the entries applied on this manager, in log order. See [`Raft::commits`](crate::Raft::commits).
pub type CommitStream = broadcast::Receiver<Arc<Committed>>;

/// A predicate that selects the store changes in which a subscriber is interested.
pub type ChangeFilter = fn(&Change) -> bool;

/// The subscribers of [`Raft::watch_changes`](crate::Raft::watch_changes). Dropping this value closes their channels.
#[derive(Default)]
pub struct ChangeWatchers(Mutex<Vec<(ChangeFilter, watch::Sender<()>)>>);

impl ChangeWatchers {
    /// Registers `sender` to be notified of the changes that match `filter`.
    pub fn add(&self, filter: ChangeFilter, sender: watch::Sender<()>) {
        let mut watchers = self.0.lock();
        watchers.retain(|(_, sender)| !sender.is_closed());
        watchers.push((filter, sender));
    }

    /// Notifies each subscriber whose filter matches a change in `committed`. Notifies all subscribers if a snapshot
    /// has replaced the store.
    pub fn notify(&self, committed: &Committed) {
        for (filter, sender) in &*self.0.lock() {
            if committed.replaced || committed.changes.iter().any(filter) {
                sender.send_replace(());
            }
        }
    }
}
