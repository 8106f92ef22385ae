//! Derives cluster events from a manager's store.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use mesh_convert::event::{self, FilterableEvent};
use mesh_convert::peers::Peers;
use mesh_core::store::{Change, Delta, Store};
use mesh_model::time::Timestamp;
use mesh_rpc::clock::now;

use crate::store::{ReplicatedStore, StoreEvent};

/// A subscription that converts store changes, and changes in the managers' leadership or reachability, into events.
pub struct ClusterEvents {
    store_events: BoxStream<'static, StoreEvent>,
    peer_changes: BoxStream<'static, Peers>,
    replicated: Arc<dyn ReplicatedStore>,
    /// A copy of the store as of the last change that was converted to events.
    pub store: Store,
    /// The time until which changes have been missed or combined.
    pub missed_until: Option<Timestamp>,
    /// The leader and the reachable managers, as last reported. During an election, this still names the previous
    /// leader.
    peers: Peers,
}

impl ClusterEvents {
    pub fn subscribe(replicated: Arc<dyn ReplicatedStore>) -> Self {
        // Subscribe before reading the store, so that no change is missed.
        let store_events = replicated.events();
        let peer_changes = replicated.follow_peers();
        let store = replicated.store();
        // A new cluster has no past.
        let missed_until =
            (store.audit_after(0).next().is_some() || store.tasks().next().is_some()).then(now);
        Self {
            store_events,
            peer_changes,
            store,
            missed_until,
            peers: replicated.peers(),
            replicated,
        }
    }

    /// Waits for the next change and returns its events, or `None` if the store has stopped. It is cancel safe.
    pub async fn next(&mut self) -> Option<Vec<FilterableEvent>> {
        Some(tokio::select! {
            update = self.store_events.next() => match update? {
                StoreEvent::Applied(entry) if entry.index <= self.store.index() => Vec::new(),
                StoreEvent::Applied(entry) => self.follow(entry.index, entry.at, &entry.changes),
                StoreEvent::Lagged => {
                    let store = self.replicated.store();
                    self.missed_until = Some(now());
                    self.follow(store.index(), now(), &difference(&self.store, &store))
                }
            },
            Some(seen) = self.peer_changes.next() => self.follow_peers(seen),
        })
    }

    /// Advances to log entry `index` and returns the events for its changes. Removal events get the timestamp `at`.
    fn follow(&mut self, index: u64, at: Timestamp, changes: &[Change]) -> Vec<FilterableEvent> {
        // Reuse the manager's store if it is at this index. That is cheaper than applying the changes to this copy.
        match self.replicated.store() {
            current if current.index() == index => self.store = current,
            _ => self.store.replay(index, changes),
        }
        let events = |change| {
            [
                event::from_change(change, &self.store, at),
                event::from_task_incident(change, &self.store),
            ]
        };
        changes.iter().flat_map(events).flatten().collect()
    }

    fn follow_peers(&mut self, seen: Peers) -> Vec<FilterableEvent> {
        let leader = seen.leader.or(self.peers.leader);
        let before = std::mem::replace(&mut self.peers, Peers { leader, ..seen });
        let changed = |node: &Arc<_>| event::from_peer_change(node, &before, &self.peers, now());
        self.store.nodes().filter_map(changed).collect()
    }
}

/// Returns the changes between two versions of the store, with one change per object.
fn difference(before: &Store, after: &Store) -> Vec<Change> {
    let nodes = deltas(before.nodes(), after.nodes(), |node| (node.id, node.meta.version));
    let networks = deltas(before.networks(), after.networks(), |network| {
        (network.id, network.meta.version)
    });
    let services = deltas(before.services(), after.services(), |service| {
        (service.id, service.meta.version)
    });
    let tasks = deltas(before.tasks(), after.tasks(), |task| (task.id, task.meta.version));
    let secrets = deltas(before.secrets().iter(), after.secrets().iter(), |it| {
        (it.id, it.meta.version)
    });
    let configs = deltas(before.configs().iter(), after.configs().iter(), |it| {
        (it.id, it.meta.version)
    });
    (nodes.into_iter().map(Change::Node))
        .chain(networks.into_iter().map(Change::Network))
        .chain(secrets.into_iter().map(Change::Secret))
        .chain(configs.into_iter().map(Change::Config))
        .chain(services.into_iter().map(Change::Service))
        .chain(tasks.into_iter().map(Change::Task))
        .collect()
}

fn deltas<'a, T: 'a, K: Ord>(
    before: impl Iterator<Item = &'a Arc<T>>,
    after: impl Iterator<Item = &'a Arc<T>>,
    key: impl Fn(&T) -> (K, u64),
) -> Vec<Delta<T>> {
    let mut old: BTreeMap<K, &Arc<T>> = before.map(|object| (key(object).0, object)).collect();
    let mut deltas = Vec::new();
    for new in after {
        let (id, version) = key(new);
        let old = old.remove(&id);
        if old.is_none_or(|old| key(old).1 != version) {
            deltas.push(Delta {
                old: old.cloned(),
                new: Some(Arc::clone(new)),
            });
        }
    }
    deltas.extend(old.into_values().map(|gone| Delta {
        old: Some(Arc::clone(gone)),
        new: None,
    }));
    deltas
}
