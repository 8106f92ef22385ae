//! Corrects task timestamps that lie in the future. Such timestamps were written by an earlier leader whose clock was
//! ahead, or by this manager before its wall clock stepped back.
//!
//! Without the correction, restart delays and rolling updates would wait until the leader's clock had caught up. Node
//! deadlines are not corrected in the store, because `liveness.rs` and `orphans.rs` cap each deadline that they read.

use std::collections::BTreeSet;

use mesh_model::id::TaskId;
use mesh_model::object::Task;
use mesh_model::time::{CLOCK_TOLERANCE, Timestamp};

use crate::leader::draft::Draft;
use crate::store::{Change, Delta, Store};

/// The tasks that are queued for correction because clock skew has put their `updated_at` timestamp in the future.
#[derive(Debug)]
pub(super) struct SkewedTasks(BTreeSet<TaskId>);

impl SkewedTasks {
    pub(super) fn new(store: &Store, now: Timestamp) -> Self {
        Self(
            store
                .tasks()
                .filter(|task| is_skewed(task, now))
                .map(|task| task.id)
                .collect(),
        )
    }

    /// Queues a newly committed task for correction if its timestamp lies in the future. This happens when the write
    /// was proposed before the wall clock stepped back, and committed afterwards.
    pub(super) fn observe(&mut self, change: &Change, now: Timestamp) {
        if let Change::Task(Delta { new: Some(task), .. }) = change {
            self.requeue(task, now);
        }
    }

    /// Queues `task` to have its timestamps corrected if its `updated_at` time is in the future.
    pub(super) fn requeue(&mut self, task: &Task, now: Timestamp) {
        self.0.extend(is_skewed(task, now).then_some(task.id));
    }

    pub(super) fn has_work(&self) -> bool {
        !self.0.is_empty()
    }

    /// Shifts the timestamps of each queued task back, as if the task had last been written just now. Stops when
    /// `draft` is full.
    pub(super) fn plan(&mut self, draft: &mut Draft<'_>) {
        while !draft.is_full()
            && let Some(id) = self.0.pop_first()
        {
            let Some(task) = draft.base().task(id) else {
                continue;
            };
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
