//! Marks tasks as orphaned when their node has left, has been removed or has been down for 24 hours. This releases the
//! tasks' IP addresses. Tasks that the managers still wait for are exempt, such as those that have no replacement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::NodeId;
use mesh_model::object::{Node, NodeState, Task, TaskState};
use mesh_model::time::Timestamp;

use crate::leader::draft::{Draft, with_state};
use crate::store::{Change, Delta, Store};

/// Time that a node may be down before its tasks are marked as orphaned.
pub(super) const ORPHAN_AFTER: Duration = Duration::from_hours(24);

/// Minimum time for which the current leader must have seen a node down before it marks the node's tasks as orphaned.
/// This prevents a forward step of the wall clock from orphaning the tasks immediately.
const MIN_OBSERVED_DOWNTIME: Duration = Duration::from_mins(30);

/// The nodes whose tasks will be marked as orphaned, each with its deadline.
#[derive(Debug, Default)]
pub(super) struct Orphans {
    due: BTreeMap<NodeId, Timestamp>,
    /// Nodes that have been down for longer than `ORPHAN_AFTER`, but still have tasks that must not move to the
    /// `Orphaned` state. Such a task waits for its node to return, for example because it has a local volume there.
    waited_for: BTreeSet<NodeId>,
}

impl Orphans {
    pub(super) fn new(store: &Store, now: Timestamp) -> Self {
        let mut orphans = Self::default();
        store.nodes().for_each(|node| orphans.update_deadline(node, now));
        let gone: BTreeSet<_> = store.tasks().filter_map(|task| task.node).collect();
        let gone = gone.into_iter().filter(|node| store.node(*node).is_none());
        orphans.due.extend(gone.map(|node| (node, Timestamp::ZERO)));
        orphans
    }

    /// Handles a committed change to a node or task. Updates the time at which the affected node's tasks become
    /// orphaned.
    pub(super) fn observe(&mut self, change: &Change, now: Timestamp) {
        match change {
            Change::Node(Delta { new: Some(node), .. }) => self.update_deadline(node, now),
            Change::Node(Delta {
                old: Some(node),
                new: None,
            }) => {
                self.due.insert(node.id, Timestamp::ZERO);
            }
            Change::Task(Delta { new: Some(task), .. }) if !task.should_run() => {
                let node = task.node.filter(|node| self.waited_for.remove(node));
                self.due.extend(node.map(|node| (node, Timestamp::ZERO)));
            }
            _ => {}
        }
    }

    fn update_deadline(&mut self, node: &Node, now: Timestamp) {
        match node.status.state {
            NodeState::Down => {
                let due = node.meta.updated_at.min(now) + ORPHAN_AFTER;
                self.due
                    .entry(node.id)
                    .or_insert(due.max(now + MIN_OBSERVED_DOWNTIME));
            }
            NodeState::Disconnected => {
                self.due.insert(node.id, Timestamp::ZERO);
            }
            NodeState::Unknown | NodeState::Ready => {
                self.due.remove(&node.id);
                self.waited_for.remove(&node.id);
            }
        }
    }

    /// Returns the next time at which the tasks of a node are due to be marked as orphaned.
    pub(super) fn wake_at(&self) -> Option<Timestamp> {
        self.due.values().min().copied()
    }

    /// Marks tasks as orphaned if their node has left, has been removed or has been down for too long. Adds the writes
    /// to the transaction `draft`, and stops when the transaction is full.
    ///
    /// Skips the tasks that are [awaited](is_awaited).
    pub(super) fn plan(&mut self, draft: &mut Draft<'_>) {
        let due: Vec<_> = self
            .due
            .iter()
            .filter(|(_, at)| **at <= draft.now())
            .map(|(node, _)| *node)
            .collect();
        for node in due {
            let orphans_in = |store: &Store| -> Vec<_> {
                let is_orphan = |task: &&Arc<Task>| !task.status.state.is_final() && !is_awaited(store, task);
                store.node_tasks(node).filter(is_orphan).cloned().collect()
            };
            // Stop checking this node if it has no tasks left to mark as orphaned. Use the committed store for this
            // decision, because the transaction `draft` may fail to commit.
            if orphans_in(draft.base()).is_empty() {
                self.due.remove(&node);
                if draft
                    .base()
                    .node_tasks(node)
                    .any(|task| is_awaited(draft.base(), task))
                {
                    self.waited_for.insert(node);
                }
            }
            for task in orphans_in(draft.store()) {
                if draft.is_full() {
                    return;
                }
                let err = "node left, was removed or has been down for 24 hours";
                draft.put_task(with_state(
                    &task,
                    TaskState::Orphaned,
                    "orphaned",
                    err,
                    draft.now(),
                ));
            }
        }
    }
}

/// Returns whether the task's node is only down, and the task either should run or must be known to have ended.
fn is_awaited(store: &Store, task: &Task) -> bool {
    let service = store.service(task.service);
    let at_most_once = service.map_or(task.restart_labels.at_most_once, |it| {
        it.spec.labels.parsed().at_most_once
    });
    !task.status.state.is_final()
        && (task.should_run() || at_most_once)
        && task.node.and_then(|node| store.member(node)).is_some()
}
