//! Collects the leader's next batch of changes in a working copy of the store, called a draft.
//!
//! The planning stages (such as the orchestrator, allocator and scheduler) run in turn on one draft, so each sees the
//! changes of the earlier stages. An object that is modified several times still produces only one write.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::id::Entropy;
use mesh_model::object::{Cluster, EndpointId, Network, Node, Service, Task, TaskState, Volume, VolumeSet};
use mesh_model::time::Timestamp;

use crate::store::{Change, Delta, Expect, Key, Object, Store, TRANSACTION_MAX, Transaction, Write};

/// Number of modified objects at which a `Draft` is full. The leader then leaves the remaining work for its next batch
/// of changes.
const BATCH_OBJECTS: usize = 4000;
/// Maximum number of writes per transaction.
const TRANSACTION_WRITES: usize = 500;
/// Maximum total size of a transaction's writes in bytes. A single larger write gets a transaction of its own.
const TRANSACTION_BYTES: usize = 1 << 20;
/// Maximum size in bytes of a write that fits into a log entry, leaving 64 bytes for the transaction's header.
const WRITE_MAX: usize = TRANSACTION_MAX - 64;

/// A copy of the store that collects the leader's uncommitted changes.
pub(crate) struct Draft<'a> {
    base: &'a Store,
    store: Store,
    now: Timestamp,
    entropy: &'a mut dyn Entropy,
    /// The keys of the modified objects. Each value is a sequence number that records the order in which the objects
    /// were first modified.
    touched: BTreeMap<Key, usize>,
    unread_changes: Vec<Change>,
}

/// The transactions that a finished [`Draft`] produces, and the objects that they affect.
pub(crate) struct Batch {
    /// The transactions to propose, in order.
    pub(crate) transactions: Vec<Transaction>,
    /// The objects that the batch modifies or deletes.
    pub(crate) touched: Vec<Object>,
    /// Keys of the objects that are too large to write in one log entry. The batch omits these objects so that they do
    /// not block other writes.
    pub(crate) oversized: Vec<Key>,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(base: &'a Store, now: Timestamp, entropy: &'a mut dyn Entropy) -> Self {
        Self {
            base,
            store: base.clone(),
            now,
            entropy,
            touched: BTreeMap::new(),
            unread_changes: Vec::new(),
        }
    }

    /// Returns the store with the draft's changes applied.
    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the committed store on which the draft is based.
    pub(crate) fn base(&self) -> &'a Store {
        self.base
    }

    /// Returns the time that applies to all changes in this draft.
    pub(crate) fn now(&self) -> Timestamp {
        self.now
    }

    /// Returns the source of randomness for the IDs of new objects.
    pub(crate) fn entropy(&mut self) -> &mut dyn Entropy {
        self.entropy
    }

    /// Returns whether the draft has modified the maximum number of objects for one batch.
    pub(crate) fn is_full(&self) -> bool {
        self.touched.len() >= BATCH_OBJECTS
    }

    /// Returns `true` if the draft contains no changes.
    pub(crate) fn is_empty(&self) -> bool {
        self.touched.is_empty()
    }

    pub(crate) fn put_task(&mut self, mut task: Task) {
        let old = self.store.task(task.id).cloned();
        if !old.as_ref().is_some_and(|old| Arc::ptr_eq(&old.spec, &task.spec)) {
            task.spec = self.store.shared_spec(&task);
        }
        if old.as_deref() != Some(&task) {
            self.change(
                Key::Task(task.id),
                Change::Task(Delta {
                    old,
                    new: Some(Arc::new(task)),
                }),
            );
        }
    }

    /// Stores the cluster object. The same draft must not allocate endpoints, because this write would then advance
    /// the endpoint counter before the tasks are written.
    pub(crate) fn put_cluster(&mut self, cluster: Cluster) {
        let old = self.store.cluster().cloned();
        self.change(
            Key::Cluster,
            Change::Cluster(Delta {
                old,
                new: Some(Arc::new(cluster)),
            }),
        );
    }

    pub(crate) fn put_node(&mut self, node: Node) {
        let old = self.store.node(node.id).cloned();
        if old.as_deref() != Some(&node) {
            self.change(
                Key::Node(node.id),
                Change::Node(Delta {
                    old,
                    new: Some(Arc::new(node)),
                }),
            );
        }
    }

    pub(crate) fn put_service(&mut self, service: Service) {
        let old = self.store.service(service.id).cloned();
        if old.as_deref() != Some(&service) {
            let id = service.id;
            self.change(
                Key::Service(id),
                Change::Service(Delta {
                    old,
                    new: Some(Arc::new(service)),
                }),
            );
        }
    }

    /// Stores a volume set, or deletes it if it has no volumes.
    pub(crate) fn put_volume_set(&mut self, set: VolumeSet) {
        let (id, old) = (set.id, self.store.volume_set(set.id).cloned());
        let new = (!set.names.is_empty()).then(|| Arc::new(set));
        if old != new {
            self.change(Key::VolumeSet(id), Change::VolumeSet(Delta { old, new }));
        }
    }

    pub(crate) fn delete_volume_set(&mut self, set: &Arc<VolumeSet>) {
        self.change(
            Key::VolumeSet(set.id),
            Change::VolumeSet(Delta {
                old: Some(set.clone()),
                new: None,
            }),
        );
    }

    pub(crate) fn put_volume(&mut self, volume: Volume) {
        let old = self.store.volume(&volume.name).cloned();
        if old.as_deref() != Some(&volume) {
            self.change(
                Key::Volume(volume.key()),
                Change::Volume(Delta {
                    old,
                    new: Some(Arc::new(volume)),
                }),
            );
        }
    }

    pub(crate) fn delete_volume(&mut self, volume: &Arc<Volume>) {
        self.change(
            Key::Volume(volume.key()),
            Change::Volume(Delta {
                old: Some(volume.clone()),
                new: None,
            }),
        );
    }

    pub(crate) fn delete_task(&mut self, task: &Arc<Task>) {
        self.change(
            Key::Task(task.id),
            Change::Task(Delta {
                old: Some(task.clone()),
                new: None,
            }),
        );
    }

    pub(crate) fn delete_service(&mut self, service: &Arc<Service>) {
        let change = Change::Service(Delta {
            old: Some(service.clone()),
            new: None,
        });
        self.change(Key::Service(service.id), change);
    }

    pub(crate) fn put_network(&mut self, network: Network) {
        let old = self.store.network(network.id).cloned();
        if old.as_deref() != Some(&network) {
            self.change(
                Key::Network(network.id),
                Change::Network(Delta {
                    old,
                    new: Some(Arc::new(network)),
                }),
            );
        }
    }

    pub(crate) fn delete_network(&mut self, network: &Arc<Network>) {
        self.change(
            Key::Network(network.id),
            Change::Network(Delta {
                old: Some(network.clone()),
                new: None,
            }),
        );
    }

    fn change(&mut self, key: Key, change: Change) {
        let position = self.touched.len();
        self.touched.entry(key).or_insert(position);
        self.store.apply_change(change.clone());
        self.unread_changes.push(change);
    }

    /// Returns the changes made since the previous call.
    pub(crate) fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.unread_changes)
    }

    /// Converts the draft into transactions.
    ///
    /// Deletions and ended tasks come first, so that their addresses are free before another task in the same batch
    /// takes them.
    pub(crate) fn finish(self) -> Batch {
        let mut order: Vec<_> = self
            .touched
            .iter()
            .map(|(key, position)| (*position, *key))
            .collect();
        order.sort_unstable();
        let writes: Vec<_> = order.iter().filter_map(|(_, key)| self.write(*key)).collect();
        let (first, mut rest): (Vec<_>, Vec<_>) = writes.into_iter().partition(releases_addresses);
        // Sort the task writes by the highest network endpoint ID of each task. The store requires new endpoints to be
        // added in ascending ID order.
        rest.sort_by_key(last_endpoint);
        let touched = order
            .iter()
            .filter_map(|(_, key)| self.store.get(*key).or_else(|| self.base.get(*key)));
        let touched = touched.collect();
        let (transactions, oversized) = split(self.now, first.into_iter().chain(rest));
        Batch {
            transactions,
            touched,
            oversized,
        }
    }

    fn write(&self, key: Key) -> Option<Write> {
        match (self.base.get(key), self.store.get(key)) {
            (None, Some(new)) => Some(Write::create(new)),
            (Some(old), Some(new)) if old != new => Some(Write::update(new)),
            (Some(old), None) => Some(Write::Delete {
                key,
                expect: Expect::Version(old.meta().version),
            }),
            _ => None,
        }
    }
}

fn releases_addresses(write: &Write) -> bool {
    match write {
        Write::Delete { .. } => true,
        Write::Put {
            object: Object::Task(task),
            ..
        } => task.status.state.is_final(),
        Write::Put { .. } | Write::Audit(_) => false,
    }
}

fn last_endpoint(write: &Write) -> Option<EndpointId> {
    match write {
        Write::Put {
            object: Object::Task(task),
            ..
        } => task.endpoints.iter().map(|endpoint| endpoint.id).max(),
        _ => None,
    }
}

/// Splits writes into transactions that fit into log entries. Also returns the keys of writes that are too large for
/// any entry.
fn split(at: Timestamp, writes: impl Iterator<Item = Write>) -> (Vec<Transaction>, Vec<Key>) {
    let (mut transactions, mut oversized): (Vec<Transaction>, _) = (Vec::new(), Vec::new());
    let mut bytes = 0;
    for write in writes {
        let size = mesh_encoding::encoded_len(&write);
        if size > WRITE_MAX {
            oversized.extend(write.key());
            continue;
        }
        let fits = bytes + size <= TRANSACTION_BYTES;
        if let Some(last) = transactions
            .last_mut()
            .filter(|last| fits && last.writes.len() < TRANSACTION_WRITES)
        {
            last.writes.push(write);
            bytes += size;
        } else {
            transactions.push(Transaction {
                at,
                writes: vec![write],
            });
            bytes = size;
        }
    }
    (transactions, oversized)
}

/// Returns a copy of `task` with a new status. The leader uses this when no agent can report the status, because the
/// task is not assigned yet or its node is gone.
pub(crate) fn with_state(task: &Task, state: TaskState, message: &str, err: &str, now: Timestamp) -> Task {
    let mut task = task.clone();
    task.status.state = state;
    task.status.timestamp = now;
    message.clone_into(&mut task.status.message);
    err.clone_into(&mut task.status.err);
    task.status.cause = (!err.is_empty()).then_some(mesh_model::object::TaskCause::Orchestration);
    task
}

#[cfg(test)]
mod tests {
    use mesh_model::id::NodeId;

    use super::*;
    use crate::testing::{Seeded, VirtualCluster};

    #[test]
    fn oversized_write_is_dropped_without_blocking_others() {
        let cluster = VirtualCluster::new(4, 1);
        let mut entropy = Seeded(1);
        let mut draft = Draft::new(&cluster.store, cluster.now, &mut entropy);
        for (number, bytes) in [(1, 0), (2, TRANSACTION_MAX), (3, WRITE_MAX - 1024), (4, 0)] {
            let mut node = Node::clone(cluster.node(NodeId::from_bits(number)));
            node.status.message = "x".repeat(bytes + 1);
            draft.put_node(node);
        }
        let batch = draft.finish();
        assert_eq!(batch.oversized, [Key::Node(NodeId::from_bits(2))]);
        let writes: Vec<_> = batch
            .transactions
            .iter()
            .map(|transaction| transaction.writes.len())
            .collect();
        assert_eq!(writes, [1, 1, 1]);
        for transaction in &batch.transactions {
            assert!(transaction.to_bytes().len() <= TRANSACTION_MAX);
        }
    }
}
