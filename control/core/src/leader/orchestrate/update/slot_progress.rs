//! Derives the progress of a rolling update in one slot (one replica of a service) from the slot's tasks.

use mesh_model::object::{Service, Task, TaskState};
use mesh_model::time::Timestamp;

use crate::leader::draft::Draft;
use crate::leader::orchestrate::outdated::{is_slot_held_back, is_slot_outdated};
use crate::leader::orchestrate::recovery::waits_for_node_recovery;
use crate::leader::orchestrate::slot::Slot;
use crate::leader::orchestrate::succession::{PROOF_TIME, is_silent, missing_port};
use crate::leader::orchestrate::task_facts::{ended_at, ended_by_itself};
use crate::leader::orchestrate::update_status::{config, monitor_period};

/// The progress of an update in one slot.
#[derive(Debug)]
pub(super) struct SlotProgress {
    pub(super) stage: SlotStage,
    /// The time until which the update monitors this replica's new task for failure. Zero if monitoring has not
    /// started.
    pub(super) monitored_until: Timestamp,
}

/// The stage of an update in one slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotStage {
    /// The slot needs no further work from the update.
    Done,
    /// The slot's task is outdated, and the update has not started to replace the task yet.
    Waiting {
        /// Whether a task is running in the slot.
        runs: bool,
    },
    /// The slot's task is outdated, but its node or its volumes do not allow a new task yet. The update continues with
    /// the other slots, and does not complete.
    HeldBack,
    /// The slot's task is being replaced.
    Changing {
        /// The time at which this replica stops counting against the update's parallelism limit. The value is
        /// [`SlotProgress::OPEN_END`] while that time is unknown.
        until: Timestamp,
    },
}

impl SlotProgress {
    /// A timestamp later than any other, used for an unknown end time.
    pub(super) const OPEN_END: Timestamp = Timestamp(u64::MAX);

    /// Computes the progress of the service's rolling update in `slot`. `takeover` is the time at which this manager
    /// became the leader.
    pub(super) fn of(draft: &Draft<'_>, service: &Service, slot: Slot, takeover: Timestamp) -> Self {
        let tasks = slot.tasks(draft.store());
        // A task with the new spec counts as an attempt to update this replica. The exception is a task that the
        // orchestrator has shut down, for example because the task's node was drained.
        let is_attempt = |task: &Task| {
            task.spec_version == service.spec_version && (task.should_run() || ended_by_itself(task))
        };
        let last = tasks.iter().rev().find(|task| task.monitored && is_attempt(task));
        // Ignore a task that is waiting for its node to come back up. The node may never return, and the task must not
        // block the update of the service's other replicas.
        if let Some(task) = last.filter(|task| !waits_for_node_recovery(draft.store(), task)) {
            return Self::changing(draft, service, task, takeover);
        }
        let was_attempted = tasks.iter().any(|task| is_attempt(task));
        let outdated = !was_attempted && is_slot_outdated(draft.store(), service, slot, &tasks);
        let runs = |task: &Task| task.should_run() && task.status.state == TaskState::Running;
        let runs = tasks.iter().any(|task| runs(task));
        // A replacement that waits for its node to return has not run, and the old task may still be running.
        let is_unconfirmed = last.is_some_and(|task| task.running_at.is_none());
        let stage = if outdated {
            SlotStage::Waiting { runs }
        } else if is_unconfirmed || is_slot_held_back(draft.store(), service, slot, &tasks) {
            SlotStage::HeldBack
        } else {
            SlotStage::Done
        };
        Self {
            stage,
            monitored_until: Timestamp::ZERO,
        }
    }

    /// Computes the progress of a slot in which the update has already created the replacement `task`. `takeover` is
    /// the time at which this manager became the leader.
    fn changing(draft: &Draft<'_>, service: &Service, task: &Task, takeover: Timestamp) -> Self {
        let ended = task.status.state.is_final();
        let since = task.running_at.or_else(|| ended.then(|| ended_at(draft, task)));
        let config = config(service);
        let delay = if is_silent(task) && !ended {
            config.delay.max(PROOF_TIME)
        } else {
            config.delay
        };
        let (until, monitored_until) = match since {
            // The next replica keeps serving until this one does.
            Some(_) if missing_port(service, task).is_some() => (Self::OPEN_END, Timestamp::ZERO),
            Some(since) => (since + delay, since.max(takeover) + monitor_period(&config)),
            None => (Self::OPEN_END, Timestamp::ZERO),
        };
        let stage = if until <= draft.now() {
            SlotStage::Done
        } else {
            SlotStage::Changing { until }
        };
        Self {
            stage,
            monitored_until,
        }
    }
}
