//! Restarts the node's own tasks while it has no manager.
//!
//! A task ends and is cleaned up as usual. If the node has no session when the restart delay has passed, the agent takes
//! back the report of that end, and runs the task again with the same ID and addresses. The managers later see a task
//! that has kept running, with a higher [`restarts`](mesh_model::object::ContainerStatus::restarts) count.
//!
//! A task that was lost in a reboot waits for a manager, and so does a task whose secrets a restart of meshd has erased.

use std::time::Duration;

use mesh_model::id::TaskId;
use mesh_model::object::TaskState;
use mesh_rpc::clock::now;
use tokio::time::{Instant, sleep_until};

use super::Agent;
use crate::handle::Event;
use crate::saved_state::SavedTask;
use crate::tasks::launch::launch;
use crate::tasks::managed_task::{Ending, ManagedTask};
use crate::tasks::state_machine::{Interruption, Report, TaskRun, Wanted};

/// Minimum restart delay, which keeps a crash loop from occupying the node.
const DELAY_MIN: Duration = Duration::from_secs(1);

impl Agent {
    /// Moves a task to a new state and queues the report. Starts the restart delay if the task has ended.
    pub(super) fn report(&mut self, id: TaskId, report: Report) {
        let Some(entry) = self.tasks.get_mut(&id) else {
            return;
        };
        let reached = entry.status.state;
        entry.report(report);
        let has_run_here = reached >= TaskState::Starting && entry.run.ended_by != Some(Interruption::Lost);
        if entry.run.state.is_final() && has_run_here && entry.run.wanted == Wanted::Running {
            let restart_at = Instant::now() + entry.task.spec.restart.delay.max(DELAY_MIN);
            entry.ending = Some(Ending {
                reached,
                restart_at,
                outage: self.outbox.outage(),
            });
            let events = self.events.clone();
            tokio::spawn(async move {
                sleep_until(restart_at).await;
                // Ignore a send error, which means that the agent has stopped.
                let _ = events.send(Event::Reconcile);
            });
        }
        self.outbox.put(id, entry.status.clone());
    }

    /// Starts the task `id` again if it has ended, its restart policy allows that, and no manager can replace it.
    pub(super) fn restart_without_manager(&mut self, id: TaskId) {
        let Some(old) = self.tasks.get_mut(&id) else {
            return;
        };
        let Some((ending, outage)) = old.ending.and_then(|it| Some((it, self.outbox.outage()?))) else {
            return;
        };
        let is_due =
            old.run.removed && old.run.wanted == Wanted::Running && ending.restart_at <= Instant::now();
        // A manager that has heard of the end may already have started a replacement elsewhere.
        let could_run_twice = old.task.restart_labels.at_most_once && ending.outage != Some(outage);
        if !is_due
            || could_run_twice
            || self.host_shutdown.is_some()
            || old.is_local()
            || !old.task.may_restart_locally(&old.status)
            || launch(&old.task, &self.node, &self.set).is_err()
        {
            return;
        }
        let new = restarted(old, ending.reached);
        if self.outbox.retract(id, new.status.clone(), outage) {
            let (task, error) = (old.task.name(), &old.status.err);
            tracing::warn!(task, error, "restarting a task because no manager is reachable");
            *old = new;
            self.unsaved = true;
        }
    }
}

/// Returns the record for the next run of the task `old`, which had reached the state `floor`.
fn restarted(old: &ManagedTask, floor: TaskState) -> ManagedTask {
    let mut saved = SavedTask {
        drains_until: None,
        ..old.saved()
    };
    saved.task.restarts = saved
        .task
        .restarts_after(old.status.has_ended_by_itself().into(), now());
    let restarts = old.run.restarts.saturating_add(1);
    let run = TaskRun {
        restarts,
        until_exit: old.run.until_exit,
        ..TaskRun::new(Wanted::Running)
    };
    let mut new = ManagedTask::new(saved, run);
    new.floor = floor;
    new.report(Report {
        state: TaskState::Accepted,
        message: "restarting",
        err: String::new(),
        cause: None,
    });
    new
}
