//! A local copy of a service and its tasks, built from watch events.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::engine::service::Service;
use mesh_api::engine::task::Task;
use mesh_api::mesh::{Object, ObjectKind, WatchEvent};

/// Exit status of a process that SIGKILL has ended.
const KILLED: i64 = 137;

/// A local copy of a service and its tasks, built from the API's watch events received so far.
#[derive(Default)]
pub struct WatchState {
    service: Option<Service>,
    tasks: BTreeMap<String, WatchedTask>,
    /// Number of tasks that the service's most recent rebalance has moved. `None` if the API's watch stream has not
    /// reported a rebalance.
    rebalanced: Option<u64>,
    /// Whether the API's watch stream has delivered the initial state of the service and its tasks.
    synced: bool,
    removed: bool,
    /// The tasks that had to be killed when they were stopped, by ID. They stay here after they are deleted.
    killed: BTreeMap<String, Task>,
    /// The version and the replica of each failed task of the current spec, by ID. Deleted tasks stay here.
    failed: BTreeMap<String, (u64, String)>,
}

struct WatchedTask {
    task: Task,
    /// Whether the task was created from an older service spec and is due to be replaced.
    outdated: bool,
    /// Whether the task is tied to a node on which it cannot run or be updated, or lacks the address for a port or route.
    waits_for_node: bool,
    /// Whether the task has been asked to stop, but may still serve its open connections.
    stopping: bool,
}

/// The tasks of one slot. A global service has one slot per node.
#[derive(Default)]
pub struct SlotTasks<'a> {
    /// The newest task that was created from the current spec and is meant to run.
    pub current: Option<&'a Task>,
    /// The newest ended task that was created from the current spec. A task has ended if its state is `complete`,
    /// `failed` or `rejected`.
    pub ended: Option<&'a Task>,
    /// The newest ended task that was created from another spec.
    ended_outdated: Option<&'a Task>,
    /// The newest task that was created from an older spec but is still meant to run until it is replaced.
    pub outdated: Option<&'a Task>,
    /// The newest task that is stuck on its node, for example because the node is down, or that waits for an address.
    pub waiting: Option<&'a Task>,
}

impl SlotTasks<'_> {
    /// Returns whether the slot has a task that is meant to run.
    pub fn is_live(&self) -> bool {
        self.current.is_some() || self.outdated.is_some() || self.waiting.is_some()
    }

    /// Returns whether another spec has run since the `ended` task, as before a rollback.
    pub fn has_run_other_spec(&self) -> bool {
        self.ended_outdated.map(|task| &task.created_at) > self.ended.map(|task| &task.created_at)
    }
}

/// Tasks grouped by replica. The key is `(slot number, "")` for a replicated service, or `(0, node ID)` for a global
/// service.
pub type Slots<'a> = BTreeMap<(u64, &'a str), SlotTasks<'a>>;

impl WatchState {
    /// Updates the state with a watch event.
    pub fn apply(&mut self, event: WatchEvent) {
        match event {
            WatchEvent::Put { object: Object::Service(service), .. } => {
                let moved = service.rebalance.as_ref().map(|rebalance| rebalance.moved);
                self.rebalanced = moved.or(self.rebalanced);
                self.service = Some(*service);
            }
            WatchEvent::Put { object: Object::Task(task), outdated, waits_for_node, stopping, .. } => {
                let exit_code = task.status.container_status.as_ref().map(|container| container.exit_code);
                if task.status.state == "shutdown" && exit_code == Some(KILLED) && !task.status.err.is_empty()
                {
                    self.killed.insert(task.id.clone(), Task::clone(&task));
                }
                if !outdated && matches!(task.status.state.as_str(), "failed" | "rejected") {
                    let replica = task.name.rsplit_once('.').unwrap_or_default().0.to_owned();
                    self.failed.entry(task.id.clone()).or_insert((task.version.index, replica));
                }
                self.tasks
                    .insert(task.id.clone(), WatchedTask { task: *task, outdated, waits_for_node, stopping });
            }
            WatchEvent::Put { .. } => {}
            WatchEvent::Delete { kind: ObjectKind::Service, .. } => self.removed = true,
            WatchEvent::Delete { id, .. } => {
                self.tasks.remove(&id);
            }
            WatchEvent::Synced { present, .. } => {
                self.tasks.retain(|id, _| present.contains(id));
                self.removed = self.service.as_ref().is_none_or(|service| !present.contains(&service.id));
                self.synced = true;
            }
        }
    }

    /// Returns the number of tasks that the service's most recent rebalance moved to other nodes, or `None` if no watch
    /// event has reported a rebalance.
    pub fn rebalanced(&self) -> Option<u64> {
        self.rebalanced
    }

    /// Returns the number of old tasks that may still serve their open connections.
    pub fn stopping(&self) -> u64 {
        self.tasks.values().filter(|task| task.stopping).count() as u64
    }

    /// Returns the tasks that were killed after the store index `since`.
    pub fn killed(&self, since: u64) -> impl Iterator<Item = &Task> {
        self.killed.values().filter(move |task| task.version.index > since)
    }

    /// Returns the highest number of tasks of one replica that have failed after the store index `since`.
    pub fn failures(&self, since: u64) -> usize {
        let mut counts = BTreeMap::new();
        for (_, replica) in self.failed.values().filter(|(version, _)| *version > since) {
            *counts.entry(replica).or_default() += 1;
        }
        counts.into_values().max().unwrap_or(0)
    }

    /// Returns whether the service has been removed.
    pub fn is_removed(&self) -> bool {
        self.removed
    }

    /// Returns the service, or `None` until the API's watch stream has delivered the initial state.
    pub fn service(&self) -> Option<&Service> {
        self.service.as_ref().filter(|_| self.synced)
    }

    /// Returns the IDs of the nodes whose newest task has ended on its own.
    pub fn ended_nodes(&self) -> BTreeSet<&str> {
        let mut newest = BTreeMap::new();
        for WatchedTask { task, .. } in self.tasks.values() {
            keep_newest(newest.entry(task.node_id.as_str()).or_default(), task);
        }
        newest.into_iter().filter(|(_, task)| task.is_some_and(has_ended)).map(|(node, _)| node).collect()
    }

    /// Groups the tasks by slot, or by node if `global` is set. If `job_iteration` is set, only tasks of that job
    /// iteration are included.
    pub fn slots(&self, global: bool, job_iteration: Option<u64>) -> Slots<'_> {
        let mut slots: Slots<'_> = BTreeMap::new();
        for WatchedTask { task, outdated, waits_for_node, .. } in self.tasks.values() {
            if job_iteration.is_some() && task.job_iteration.map(|version| version.index) != job_iteration {
                continue;
            }
            let key = if global { (0, task.node_id.as_str()) } else { (task.slot, "") };
            let slot = slots.entry(key).or_default();
            match (has_ended(task), should_run(task), *outdated) {
                _ if *waits_for_node => keep_newest(&mut slot.waiting, task),
                (true, _, false) => keep_newest(&mut slot.ended, task),
                (true, _, true) => keep_newest(&mut slot.ended_outdated, task),
                (false, true, false) => keep_newest(&mut slot.current, task),
                (false, true, true) => keep_newest(&mut slot.outdated, task),
                _ => {}
            }
        }
        slots.retain(|_, slot| slot.is_live() || slot.ended.is_some());
        slots
    }
}

fn keep_newest<'a>(kept: &mut Option<&'a Task>, task: &'a Task) {
    if kept.is_none_or(|known| known.created_at < task.created_at) {
        *kept = Some(task);
    }
}

fn has_ended(task: &Task) -> bool {
    matches!(task.status.state.as_str(), "complete" | "failed" | "rejected")
}

fn should_run(task: &Task) -> bool {
    !matches!(task.desired_state.as_str(), "shutdown" | "remove" | "orphaned")
}
