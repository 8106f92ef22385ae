//! The trait through which handlers read and follow a manager's Raft store.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use mesh_convert::peers::Peers;
use mesh_raft::{Committed, Raft, RaftRole, StoreAccess};
use tokio_stream::wrappers::{BroadcastStream, WatchStream};

/// A manager's Raft store and its view of the other managers.
#[async_trait]
pub trait ReplicatedStore: StoreAccess + 'static {
    /// Subscribes to the Raft log entries that are applied to the store from now on.
    fn events(&self) -> BoxStream<'static, StoreEvent>;

    /// Returns the reason why this manager cannot accept writes, or `None` if it can.
    fn alarm(&self) -> Option<String>;

    /// Returns this manager's current view of the leader and of the reachable managers.
    fn peers(&self) -> Peers;

    /// Returns the Raft IDs of the reachable managers. The result is complete only on the leader. On a newly elected
    /// leader, the call waits until reachability is known.
    async fn reachable_managers(&self) -> BTreeSet<u64>;

    /// Returns a stream of this manager's view of the other managers. The stream yields the current view immediately,
    /// and a new view after every change.
    fn follow_peers(&self) -> BoxStream<'static, Peers>;
}

/// A notification about a change to the replicated store.
#[derive(Debug, Clone)]
pub enum StoreEvent {
    /// A log entry was applied.
    Applied(Arc<Committed>),
    /// Changes were missed, because the store was replaced or the subscriber fell behind. The subscriber must read the
    /// store again.
    Lagged,
}

#[async_trait]
impl ReplicatedStore for Raft {
    fn events(&self) -> BoxStream<'static, StoreEvent> {
        let events = BroadcastStream::new(self.commits()).map(|committed| match committed {
            Ok(entry) if !entry.replaced => StoreEvent::Applied(entry),
            Ok(_) | Err(_) => StoreEvent::Lagged,
        });
        events.boxed()
    }

    fn alarm(&self) -> Option<String> {
        self.status().borrow().alarm.as_ref().map(ToString::to_string)
    }

    fn peers(&self) -> Peers {
        let state = self.status().borrow().clone();
        let recently_active = self.active_peers().borrow().clone();
        Peers {
            leader: state.leader,
            is_local_leader: state.role == RaftRole::Leader,
            recently_active,
        }
    }

    async fn reachable_managers(&self) -> BTreeSet<u64> {
        Raft::reachable_managers(self).await
    }

    fn follow_peers(&self) -> BoxStream<'static, Peers> {
        let roles = WatchStream::from_changes(self.status()).map(|_| ());
        let recently_active = WatchStream::from_changes(self.active_peers()).map(|_| ());
        let raft = self.clone();
        let start = futures_util::stream::once(std::future::ready(()));
        let changes = start.chain(futures_util::stream::select(roles, recently_active));
        changes.map(move |()| ReplicatedStore::peers(&raft)).boxed()
    }
}
