//! Deregisters stopping tasks from all load balancers before they are stopped.
//!
//! Before a running task is stopped, every node that can send traffic to the task must remove it from the node's load
//! balancer and DNS table. Each node reports the Raft log index up to which it has applied its assignments. The leader
//! waits until those nodes have applied the log entry that requested the task's shutdown, but for at most
//! `DEREGISTER_WITHIN`. The leader then marks the task as deregistered, and the task's agent drains and stops the task.
//!
//! This state is not persisted, so a new leader waits for every node to report again. Tasks share one `Wait` if the
//! same log entry requested their shutdown and they are attached to the same networks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::{NetworkId, NodeId, TaskId};
use mesh_model::object::{Node, Task, TaskDeparture};
use mesh_model::time::Timestamp;

use super::rate_limiter::RateLimiter;
use crate::leader::dispatch::{Convergence, Dispatcher};
use crate::leader::draft::Draft;
use crate::store::{Change, Delta, Store};

/// Maximum time that the leader waits for a node to remove a stopping task from its load balancers. A node that misses
/// this deadline is not waited for again until it has caught up with the Raft log.
pub(super) const DEREGISTER_WITHIN: Duration = Duration::from_secs(10);

/// Limit on how often a node may miss the `DEREGISTER_WITHIN` deadline, as the burst size and refill interval of a
/// token bucket. When a node exceeds the limit, the leader stops waiting for that node to remove stopping tasks from
/// its load balancer. One slow node therefore cannot keep delaying task shutdowns.
const TIMEOUT_RATE_LIMIT: (u32, Duration) = (3, Duration::from_mins(10));

/// Identifier of a group of stopping tasks that wait to be removed from the load balancers. The first number is the
/// Raft log index at which the wait began. The second is a sequence number that makes the identifier unique.
type Key = (u64, u64);

/// Tracks the stopping tasks, and the nodes that have yet to remove those tasks from their load balancers.
#[derive(Debug)]
pub(super) struct DepartureTracker {
    waits: BTreeMap<Key, Wait>,
    /// An index into `waits`, by node. For each node, it lists the groups of stopping tasks that the node has not yet
    /// removed from its load balancers.
    waits_by_node: BTreeMap<NodeId, BTreeSet<Key>>,
    /// Nodes that missed the deadline for deregistering a task, each with the store's Raft log index at that time. The
    /// leader does not wait for such a node again until the node has applied that index.
    unresponsive: BTreeMap<NodeId, u64>,
    /// Limits how often each node can delay stopping tasks. A node uses up a token whenever it fails to remove a
    /// stopping task from its load balancers in time. The leader does not wait for a node that has no tokens left.
    timeout_limiter: RateLimiter,
    /// Stopping tasks that still have to be marked as deregistered in the store. The leader has finished waiting for
    /// the nodes to remove these tasks from their load balancers.
    deregistered: BTreeSet<TaskId>,
    next_sequence: u64,
}

/// A group of stopping tasks that are waiting for the same set of nodes. Each node must remove the tasks from its load
/// balancer.
#[derive(Debug)]
struct Wait {
    tasks: Vec<TaskId>,
    nodes: BTreeSet<NodeId>,
    until: Timestamp,
}

impl DepartureTracker {
    /// Creates the tracker for a new leader and restarts the wait for every task that is still deregistering.
    pub(super) fn new(store: &Store, dispatcher: &Dispatcher, now: Timestamp) -> Self {
        let mut departures = Self {
            waits: BTreeMap::new(),
            waits_by_node: BTreeMap::new(),
            unresponsive: BTreeMap::new(),
            timeout_limiter: RateLimiter::new(TIMEOUT_RATE_LIMIT.0, TIMEOUT_RATE_LIMIT.1),
            deregistered: BTreeSet::new(),
            next_sequence: 0,
        };
        let leaving = store.tasks().filter(|task| is_deregistering(task));
        departures.wait_for(store, dispatcher, by_networks(leaving), now);
        departures
    }

    /// Updates the stopping tasks that are waiting for `node`. A task stops waiting for the node once the node has
    /// applied the Raft log entry that requested the task's shutdown.
    ///
    /// Call this after recording the node's applied log index in `convergence`.
    pub(super) fn applied(&mut self, store: &Store, convergence: &Convergence, node: NodeId) {
        let Some(last) = convergence.applied(node) else {
            return;
        };
        if self.unresponsive.get(&node).is_some_and(|index| *index <= last) {
            self.unresponsive.remove(&node);
        }
        let Some(waiting) = self.waits_by_node.get(&node) else {
            return;
        };
        let done: Vec<Key> = waiting.range(..=(last, u64::MAX)).copied().collect();
        for key in done {
            self.release(store, node, key);
        }
    }

    /// Processes the changes of a committed log entry. Call this after the dispatcher has observed the entry.
    ///
    /// For each task that began to shut down, the tracker starts waiting for the nodes to remove the task from their
    /// load balancers. The tracker no longer waits for a node that has gone down, left the cluster or been removed.
    pub(super) fn committed(
        &mut self,
        store: &Store,
        dispatcher: &Dispatcher,
        changes: &[Change],
        now: Timestamp,
    ) {
        let mut departing = Vec::new();
        for change in changes {
            match change {
                Change::Task(Delta { old, new: Some(new) }) if is_deregistering(new) => {
                    let was_deregistering = old.as_ref().is_some_and(|old| is_deregistering(old));
                    departing.extend((!was_deregistering).then_some(new));
                }
                Change::Task(Delta { old: Some(task), .. }) => drop(self.deregistered.remove(&task.id)),
                Change::Node(Delta { old: Some(old), new }) => self.node(store, old, new.as_deref()),
                _ => {}
            }
        }
        self.wait_for(store, dispatcher, by_networks(departing), now);
    }

    /// Handles a committed change to a node. If the node is now down, has left the cluster or was removed, the leader
    /// no longer waits for that node to remove stopping tasks from its load balancer.
    fn node(&mut self, store: &Store, old: &Node, new: Option<&Node>) {
        let has_gone = |node: &Node| node.status.state.is_down_or_left();
        if !has_gone(old) && new.is_none_or(has_gone) {
            self.release_all(store, old.id);
        }
        if new.is_none() {
            self.unresponsive.remove(&old.id);
            self.timeout_limiter.forget(old.id);
        }
    }

    /// Starts waiting for the nodes to remove the stopping tasks in `leaving` from their load balancers. The tasks are
    /// grouped by the networks that they are attached to. Each group waits only for the nodes that forward traffic in
    /// its networks.
    fn wait_for(
        &mut self,
        store: &Store,
        dispatcher: &Dispatcher,
        leaving: BTreeMap<Vec<NetworkId>, Vec<TaskId>>,
        now: Timestamp,
    ) {
        for (networks, tasks) in leaving {
            let key = (store.index(), self.next_sequence);
            self.next_sequence += 1;
            let sends = |node: NodeId| {
                networks
                    .iter()
                    .any(|it| dispatcher.forwards_for(store, node, *it))
            };
            let convergence = dispatcher.convergence();
            let late =
                |node: &&Arc<Node>| self.must_wait_for(convergence, node, key.0, now) && sends(node.id);
            let nodes: BTreeSet<NodeId> = store.nodes().filter(late).map(|node| node.id).collect();
            for node in &nodes {
                self.waits_by_node.entry(*node).or_default().insert(key);
            }
            self.waits.insert(
                key,
                Wait {
                    tasks,
                    nodes,
                    until: now + DEREGISTER_WITHIN,
                },
            );
            self.finish(store, key);
        }
    }

    /// Returns whether the leader has to wait until `node` has applied the changes up to Raft log index `index`.
    /// Returns `false` if the node is still catching up after an earlier wait timed out, or if waits for this node have
    /// timed out too often.
    fn must_wait_for(&self, convergence: &Convergence, node: &Node, index: u64, now: Timestamp) -> bool {
        let is_up = !node.status.state.is_down_or_left();
        let late = convergence
            .applied(node.id)
            .map_or(is_up, |applied| applied < index);
        late && !self.unresponsive.contains_key(&node.id) && self.timeout_limiter.next(node.id) <= now
    }

    /// Stops waiting for `node` to deregister any of the stopping tasks.
    fn release_all(&mut self, store: &Store, node: NodeId) {
        for key in self.waits_by_node.get(&node).cloned().unwrap_or_default() {
            self.release(store, node, key);
        }
    }

    /// Stops waiting for `node` to remove a group of stopping tasks from its load balancers. `key` identifies the
    /// group.
    fn release(&mut self, store: &Store, node: NodeId, key: Key) {
        if let Some(waiting) = self.waits_by_node.get_mut(&node) {
            waiting.remove(&key);
            if waiting.is_empty() {
                self.waits_by_node.remove(&node);
            }
        }
        if let Some(wait) = self.waits.get_mut(&key) {
            wait.nodes.remove(&node);
            self.finish(store, key);
        }
    }

    /// Stops tracking the group of stopping tasks `key`, and queues its tasks to be marked as deregistered in the
    /// store. Does nothing while the leader is still waiting for a node to remove these tasks from its load balancer.
    fn finish(&mut self, store: &Store, key: Key) {
        if self.waits.get(&key).is_some_and(|wait| wait.nodes.is_empty())
            && let Some(wait) = self.waits.remove(&key)
        {
            let leaving = |id: &TaskId| store.task(*id).is_some_and(|task| is_deregistering(task));
            self.deregistered.extend(wait.tasks.into_iter().filter(leaving));
        }
    }

    /// Returns the nodes that missed their deadline for removing a stopping task from their load balancers. The leader
    /// marks these nodes as unresponsive and no longer waits for them to confirm the removal.
    pub(super) fn expire(&mut self, store: &Store, now: Timestamp) -> Vec<NodeId> {
        let mut overdue = Vec::new();
        while let Some((_, wait)) = self.waits.first_key_value().filter(|(_, wait)| wait.until <= now) {
            for node in wait.nodes.clone() {
                self.unresponsive.insert(node, store.index());
                self.timeout_limiter.take(node, now);
                self.release_all(store, node);
                overdue.push(node);
            }
        }
        overdue
    }

    /// Returns the earliest deadline by which nodes must remove a stopping task from their load balancers.
    pub(super) fn wake_at(&self) -> Option<Timestamp> {
        self.waits.first_key_value().map(|(_, wait)| wait.until)
    }

    pub(super) fn has_work(&self) -> bool {
        !self.deregistered.is_empty()
    }

    /// Marks stopping tasks as deregistered from the load balancers. Skips a task if the leader is still waiting for a
    /// node to deregister it. Adds the writes to the transaction `draft`, and stops when the transaction is full.
    pub(super) fn plan(&self, draft: &mut Draft<'_>) {
        for id in &self.deregistered {
            if draft.is_full() {
                return;
            }
            if let Some(task) = draft.store().task(*id).cloned()
                && let Some(departure) = task.departure
            {
                draft.put_task(Task {
                    departure: Some(TaskDeparture {
                        deregistered: true,
                        ..departure
                    }),
                    ..Task::clone(&task)
                });
            }
        }
    }
}

/// Returns whether the task is waiting to be removed from the load balancers.
fn is_deregistering(task: &Task) -> bool {
    !task.status.state.is_final() && task.departure.is_some_and(|departure| !departure.deregistered)
}

/// Groups task IDs by the networks that the tasks are attached to.
fn by_networks<'a>(tasks: impl IntoIterator<Item = &'a Arc<Task>>) -> BTreeMap<Vec<NetworkId>, Vec<TaskId>> {
    let mut groups: BTreeMap<_, Vec<TaskId>> = BTreeMap::new();
    for task in tasks {
        let networks = task.endpoints.iter().map(|endpoint| endpoint.network).collect();
        groups.entry(networks).or_default().push(task.id);
    }
    groups
}
