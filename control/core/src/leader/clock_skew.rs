//! Corrects the stored times of tasks that were written by a clock that is ahead of the leader's. Such a clock belongs
//! to an earlier leader, or to this manager before its wall clock stepped back.
//!
//! Without the correction, restart delays and rolling updates would wait until the leader's clock had caught up. The
//! deadlines of nodes need no correction in the store, because `liveness.rs` and `orphans.rs` limit them when they read
//! them.

use std::collections::BTreeSet;

use crate::draft::Draft;
use crate::id::TaskId;
use crate::object::Task;
use crate::store::{Change, Delta, Store};
use crate::time::{CLOCK_TOLERANCE, Timestamp};

/// The tasks whose last write may be dated in the future.
#[derive(Debug)]
pub(super) struct SkewedTasks(BTreeSet<TaskId>);

impl SkewedTasks {
    pub(super) fn new(store: &Store, now: Timestamp) -> Self {
        Self(store.tasks().filter(|task| is_skewed(task, now)).map(|task| task.id).collect())
    }

    /// Checks a committed change. A proposal from before a clock step can be committed after the step.
    pub(super) fn observe(&mut self, change: &Change, now: Timestamp) {
        if let Change::Task(Delta { new: Some(task), .. }) = change {
            self.requeue(task, now);
        }
    }

    /// Queues the stored `task` for correction if its last write is dated in the future.
    pub(super) fn requeue(&mut self, task: &Task, now: Timestamp) {
        self.0.extend(is_skewed(task, now).then_some(task.id));
    }

    pub(super) fn has_work(&self) -> bool {
        !self.0.is_empty()
    }

    /// Moves the times of each queued task back, as if its last write had happened now. Stops when `draft` is full.
    pub(super) fn plan(&mut self, draft: &mut Draft<'_>) {
        while !draft.is_full()
            && let Some(id) = self.0.pop_first()
        {
            let Some(task) = draft.base().task(id) else { continue };
            let skew = task.meta.updated_at.since(draft.now());
            draft.put_task(Task {
                start_at: task.start_at - skew,
                running_at: task.running_at.map(|at| at - skew),
                restarts: task.restarts.iter().map(|at| *at - skew).collect(),
                ..Task::clone(task)
            });
        }
    }
}

fn is_skewed(task: &Task, now: Timestamp) -> bool {
    task.meta.updated_at.since(now) > CLOCK_TOLERANCE
}
