//! The scheduler: assigns each pending task to a node.
//!
//! Nodes that cannot run the task are filtered out, and the rejections are counted for the task's error message. Of the
//! remaining nodes, the scheduler prefers the one with the fewest tasks of the service, then the least loaded one.
//! Placement preferences and recent task failures on a node take precedence over these two criteria.
//!
//! Tasks with the same spec are scheduled as a group. When a node changes, only that node is checked against the
//! waiting groups, so a change stays cheap with many nodes or pending tasks.
//!
//! Once an assignment is committed, the dispatcher (`dispatch.rs`) sends the task to the node's agent.

mod candidates;
mod failures;
mod filter;
mod generic;
mod load;
mod outgoing;
mod pending;
mod preference_tree;
mod score;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use crate::draft::{Draft, with_state};
use crate::id::{NodeId, TaskId};
use crate::object::{Node, Task, TaskState};
use crate::spec::Availability;
use crate::store::{Change, Delta, Store};
use candidates::Candidates;
use failures::Failures;
use filter::Explanation;
pub(crate) use filter::is_suitable;
use load::NodeLoads;
pub(crate) use load::takes_tasks;
use pending::{GroupKey, PendingTasks};
use score::Scorer;

/// The planning stage that assigns tasks to nodes. Tracks the pending tasks and the load of every node.
#[derive(Debug)]
pub(crate) struct Scheduler {
    loads: NodeLoads,
    failures: Failures,
    pending: PendingTasks,
}

impl Scheduler {
    pub(crate) fn new(store: &Store) -> Self {
        let mut pending = PendingTasks::default();
        store.tasks().filter(|task| is_pending(task)).for_each(|task| pending.add(task));
        Self { loads: NodeLoads::new(store), failures: Failures::default(), pending }
    }

    /// Updates the node loads and pending tasks from a change to the store. `change` is either committed or part of the
    /// transaction that is being built.
    pub(crate) fn observe(&mut self, change: &Change) {
        match change {
            Change::Node(Delta { old, new }) => {
                let Some(node) = new.as_ref().or(old.as_ref()).map(|node| node.id) else { return };
                let before = self.pending.fit_before(&self.loads, node, None);
                if let Some(new) = new {
                    self.loads.put_node(new);
                } else {
                    self.loads.remove_node(node);
                    self.failures.forget(node);
                }
                self.pending.requeue_changed(&self.loads, node, before);
            }
            Change::Task(Delta { old, new }) => {
                let Some(task) = new.as_ref().or(old.as_ref()) else { return };
                if let (Some(old), Some(new)) = (old, new) {
                    self.failures.record(old, new);
                }
                self.set_task(task.id, new.as_ref());
            }
            Change::VolumeSet(Delta { new: Some(set), .. }) => self.pending.requeue_bound(set.node),
            Change::Cluster(_)
            | Change::Network(_)
            | Change::Service(_)
            | Change::Secret(_)
            | Change::Config(_)
            | Change::VolumeSet(_) => {}
        }
    }

    pub(crate) fn has_work(&self) -> bool {
        self.pending.is_due()
    }

    /// Resets the scheduler's view of the task `id`. Call this when a transaction changed the task but failed to
    /// commit. `task` is the committed version of the task. If that version is pending, the task is queued for
    /// scheduling again.
    pub(crate) fn requeue(&mut self, id: TaskId, task: Option<&Arc<Task>>) {
        self.set_task(id, task);
        task.filter(|task| is_pending(task)).into_iter().for_each(|task| self.pending.add(task));
    }

    fn set_task(&mut self, id: TaskId, task: Option<&Arc<Task>>) {
        if self.loads.differs(id, task.map(|task| &**task)) {
            self.change_load(id, task);
        } else {
            self.loads.set_task(id, task);
        }
        match task.filter(|task| is_pending(task)) {
            Some(_) if self.pending.has(id) => {}
            Some(task) => self.pending.add(task),
            None => self.pending.remove(id),
        }
    }

    /// Updates the load of the node that the task `id` is assigned to. Then requeues the pending tasks whose placement
    /// is affected by that change. A task never changes nodes, so only one node has to be checked.
    fn change_load(&mut self, id: TaskId, task: Option<&Arc<Task>>) {
        let counted = self.loads.task(id).or(task);
        let Some((node, service)) = counted.and_then(|task| Some((task.node?, task.service))) else { return };
        let before = self.pending.fit_before(&self.loads, node, Some(service));
        self.loads.set_task(id, task);
        self.pending.requeue_changed(&self.loads, node, before);
    }

    /// Assigns pending tasks to nodes, until `draft`, the transaction being built, reaches its size limit.
    pub(crate) fn plan(&mut self, draft: &mut Draft<'_>) {
        while !draft.is_full()
            && let Some(task) = self.pending.next_preassigned()
        {
            self.place_preassigned(draft, task);
        }
        while !draft.is_full()
            && let Some(key) = self.pending.next_due()
        {
            self.place_group(draft, &key);
            self.explain_group(draft, &key);
        }
    }

    /// Returns the nodes that could run `task` now, best first. Does not reserve any resources on those nodes.
    pub(crate) fn rank_nodes<'a>(
        &'a self,
        task: &'a Task,
        draft: &Draft<'_>,
    ) -> impl Iterator<Item = NodeId> + use<'a> {
        let scorer = self.scorer(task, draft);
        let mut candidates = Candidates::new(scorer);
        std::iter::from_fn(move || candidates.take_best(scorer))
    }

    fn place_preassigned(&mut self, draft: &mut Draft<'_>, id: TaskId) {
        let Some(task) = draft.store().task(id).cloned() else { return };
        let outgoing = self.exclude_outgoing(draft, &task);
        let host = task.node.and_then(|node| self.loads.get(node));
        let mut why = Explanation::default();
        let failed_filter = host.map(|(node, load)| match waive_for_volumes(draft.store(), node, &task) {
            Some((node, task)) => filter::failed_filter(&node, load, &task),
            None => filter::failed_filter(node, load, &task),
        });
        self.restore_outgoing(&outgoing);
        if let (Some(node), Some(None)) = (task.node, failed_filter) {
            self.assign(draft, &task, node, "scheduler confirmed task can run on preassigned node");
        } else {
            why.change(None, failed_filter.flatten());
            explain(draft, &task, &why.to_string());
        }
    }

    /// Assigns a group of pending tasks with the same spec to nodes, lowest slot number first, until no suitable node
    /// is left.
    fn place_group(&mut self, draft: &mut Draft<'_>, key: &GroupKey) {
        let Some(group) = self.pending.group(key).filter(|group| !group.is_unschedulable()) else { return };
        let example = group.example();
        // Tasks that are being replaced must not affect where their replacements are placed, so exclude them from the
        // per-node task counts. `exclude_outgoing` needs a task that is still pending. Do not pass `example`, which is
        // the group's first task and may already be scheduled.
        let next = group.next().and_then(|id| draft.store().task(id).cloned());
        let outgoing = next.map_or_else(Vec::new, |next| self.exclude_outgoing(draft, &next));
        self.place_all(draft, key, &example);
        self.restore_outgoing(&outgoing);
    }

    /// Temporarily removes a service's outgoing tasks (those being replaced) from the per-node task counts. They then
    /// do not affect where `task`, a new task of that service, is placed. Returns the removed tasks, which the caller
    /// must pass to `restore_outgoing`.
    fn exclude_outgoing(&mut self, draft: &Draft<'_>, task: &Task) -> Vec<Arc<Task>> {
        let outgoing = outgoing::outgoing(draft.store(), task);
        let outgoing: Vec<_> = outgoing.iter().filter_map(|id| self.loads.task(*id).cloned()).collect();
        for task in &outgoing {
            self.loads.exclude(task);
        }
        outgoing
    }

    fn restore_outgoing(&mut self, outgoing: &[Arc<Task>]) {
        for task in outgoing {
            self.loads.include(task);
        }
    }

    fn place_all(&mut self, draft: &mut Draft<'_>, key: &GroupKey, example: &Arc<Task>) {
        let mut candidates = Candidates::new(self.scorer(example, draft));
        while !draft.is_full()
            && let Some(id) = self.pending.group(key).and_then(|group| group.next())
        {
            let Some(task) = draft.store().task(id).filter(|task| is_pending(task)).cloned() else {
                self.pending.remove(id);
                continue;
            };
            let Some(node) = candidates.take_best(self.scorer(example, draft)) else {
                self.pending.mark_unschedulable(key, Explanation::of(&self.loads, example));
                return;
            };
            self.assign(draft, &task, node, "scheduler assigned task to node");
            candidates.put_back(self.scorer(example, draft), node);
        }
    }

    /// Sets the "no suitable node" error on each task of the group `key` that could not be placed. Stops when `draft`,
    /// the transaction being built, reaches its size limit.
    fn explain_group(&mut self, draft: &mut Draft<'_>, key: &GroupKey) {
        while !draft.is_full() {
            let Some((id, why)) = self.pending.group(key).and_then(|group| group.next_unexplained()) else {
                return self.pending.done(key);
            };
            if let Some(task) = draft.store().task(id).cloned() {
                explain(draft, &task, why);
            }
        }
    }

    fn scorer<'a>(&'a self, task: &'a Task, draft: &Draft<'_>) -> Scorer<'a> {
        Scorer { loads: &self.loads, failures: &self.failures, task, now: draft.now() }
    }

    fn assign(&mut self, draft: &mut Draft<'_>, task: &Task, node: NodeId, message: &str) {
        let claimed = self.loads.get(node).and_then(|(node, load)| generic::claim(node, &load.generic, task));
        let mut task = with_state(task, TaskState::Assigned, message, "", draft.now());
        task.node = Some(node);
        task.generic = claimed.unwrap_or_default();
        let id = task.id;
        draft.put_task(task);
        self.set_task(id, draft.store().task(id));
    }
}

/// Relaxes the scheduling filters for a task whose volumes are still on `node`, so that the task can run there until
/// they move. Returns modified copies of the node and the task, or `None` if the task has no volumes on the node.
///
/// A drained node is always treated as active. If the last volume move failed or could not start, a paused node is also
/// treated as active and the task's placement constraints are ignored.
fn waive_for_volumes(store: &Store, node: &Node, task: &Task) -> Option<(Node, Task)> {
    let has_failed = store.volumes_of(task).filter(|set| set.node == node.id)?.error.is_some();
    let (mut node, mut task) = (node.clone(), task.clone());
    if has_failed || node.spec.availability == Availability::Drain {
        node.spec.availability = Availability::Active;
    }
    if has_failed {
        Arc::make_mut(&mut task.spec).placement.constraints.clear();
    }
    Some((node, task))
}

/// Sets the task's error to `why`. Writes nothing if the task already has that error.
fn explain(draft: &mut Draft<'_>, task: &Task, why: &str) {
    if task.status.err != why {
        draft.put_task(with_state(task, TaskState::Pending, &task.status.message, why, draft.now()));
    }
}

fn is_pending(task: &Task) -> bool {
    task.status.state == TaskState::Pending && task.should_run()
}
