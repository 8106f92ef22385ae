//! Tracks recent task failures per service and node, so that the scheduler can avoid nodes where a service keeps
//! failing.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::object::{Task, TaskState};
use mesh_model::time::Timestamp;

/// The scheduler avoids a node once a service's tasks have failed there this many times within `WINDOW`.
const FAILURE_THRESHOLD: usize = 5;
/// Time for which the scheduler takes a task failure into account when it decides whether to avoid a node.
const WINDOW: Duration = Duration::from_mins(5);
/// Maximum number of failures stored per service, spec version and node.
const FAILURE_HISTORY_MAX: usize = 64;

/// Recent failures by service, spec version and node. A new spec version starts with no failures.
#[derive(Debug, Default)]
pub(super) struct Failures {
    times: BTreeMap<(ServiceId, u64, NodeId), VecDeque<(TaskId, Timestamp)>>,
    cleaned_at: Timestamp,
}

impl Failures {
    /// Records a failure if a task has just failed or been rejected. `old` and `new` are the task before and after the
    /// change.
    ///
    /// If a node shuts down a task that is meant to run, this counts as `FAILURE_THRESHOLD` failures. The scheduler
    /// then avoids the node immediately.
    ///
    /// The scheduler sees each change twice: when the leader plans it and when it is committed. The failure is counted
    /// only once, with the later timestamp.
    pub(super) fn record(&mut self, old: &Task, new: &Task) {
        let weight = match new.status.state {
            TaskState::Failed | TaskState::Rejected => 1,
            TaskState::Shutdown if new.should_run() => FAILURE_THRESHOLD,
            _ => 0,
        };
        let Some(node) = new.node.filter(|_| weight > 0 && !old.status.state.is_final()) else {
            return;
        };
        let at = new.meta.updated_at;
        let times = self
            .times
            .entry((new.service, new.spec_version, node))
            .or_default();
        times.retain(|(task, _)| *task != new.id);
        times.extend(std::iter::repeat_n((new.id, at), weight));
        let surplus = times.len().saturating_sub(FAILURE_HISTORY_MAX);
        times.drain(..surplus);
        if at.since(self.cleaned_at) >= WINDOW {
            self.cleaned_at = at;
            self.times
                .retain(|_, times| times.iter().any(|(_, failed)| is_recent(*failed, at)));
        }
    }

    /// Drops all failures recorded for `node`.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.times.retain(|(_, _, of), _| *of != node);
    }

    /// Returns how often tasks with the same service and spec version as `task` have recently failed on `node`. Returns
    /// 0 if the count is below `FAILURE_THRESHOLD`.
    pub(super) fn recent_failures(&self, task: &Task, node: NodeId, now: Timestamp) -> usize {
        let times = self.times.get(&(task.service, task.spec_version, node));
        times.map_or(0, |times| failure_penalty(times, now))
    }

    /// Returns the nodes that have had at least `FAILURE_THRESHOLD` recent task failures. Only tasks with the same
    /// service and spec version as `task` are counted.
    pub(super) fn failing_nodes(&self, task: &Task, now: Timestamp) -> impl Iterator<Item = NodeId> {
        let from = (task.service, task.spec_version, NodeId::from_bits(0));
        let to = (task.service, task.spec_version, NodeId::from_bits(u128::MAX));
        let of_task = self.times.range(from..=to);
        of_task
            .filter(move |(_, times)| failure_penalty(times, now) > 0)
            .map(|((_, _, node), _)| *node)
    }
}

fn failure_penalty(times: &VecDeque<(TaskId, Timestamp)>, now: Timestamp) -> usize {
    let recent = times.iter().filter(|(_, at)| is_recent(*at, now)).count();
    if recent >= FAILURE_THRESHOLD { recent } else { 0 }
}

fn is_recent(at: Timestamp, now: Timestamp) -> bool {
    now.since(at) < WINDOW
}
