//! The state of a scheduled job. `timetable.rs` and `cron.rs` in `mesh_core::leader::orchestrate` advance it.

use minicbor::{Decode, Encode};

use super::Service;
use crate::id::TaskId;
use crate::time::Timestamp;

/// The progress and the results of a scheduled job. They do not depend on the task history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ScheduleStatus {
    /// The earliest scheduled time that has neither started a run nor been counted as skipped.
    #[n(0)]
    pub next_run: Option<Timestamp>,
    /// Sorted, inclusive ranges of scheduled times that must not start a run if the clock passes them again.
    #[n(1)]
    pub used: Vec<(Timestamp, Timestamp)>,
    /// Whether the job's current iteration is in progress. Otherwise, the job gets no tasks.
    #[n(2)]
    pub is_running: bool,
    /// The scheduled time of the current iteration, or `None` if a user has started it.
    #[n(3)]
    pub scheduled_for: Option<Timestamp>,
    /// The last run that has ended.
    #[n(4)]
    pub last_run: Option<EndedRun>,
    /// The end of the last successful run.
    #[n(5)]
    pub succeeded_at: Option<Timestamp>,
    /// Total number of runs that did not succeed.
    #[n(6)]
    pub failures: u64,
    /// Total number of scheduled times that did not start a run.
    #[n(7)]
    pub skips: u64,
    /// Number of skipped runs since a run last started on time.
    #[n(8)]
    pub recent_skips: u64,
    /// The reason for the last skipped run, as a message for users.
    #[n(9)]
    pub skip_reason: String,
}

/// The result of one run of a scheduled job.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct EndedRun {
    #[n(0)]
    pub iteration: u64,
    #[n(1)]
    pub ended_at: Timestamp,
    /// The reason for the failure, or `None` if the run succeeded.
    #[n(2)]
    pub error: Option<String>,
    /// A task of the run that did not complete.
    #[n(3)]
    pub task: Option<TaskId>,
    /// The kind of `error`.
    #[n(4)]
    pub cause: Option<super::TaskCause>,
}

impl Service {
    /// Returns whether the service is a job that runs again when its tasks change.
    pub fn runs_on_update(&self) -> bool {
        self.spec.mode.is_job() && self.spec.labels.parsed().schedule.is_none()
    }

    /// Returns whether the service is a scheduled job that is between two runs.
    pub fn is_idle(&self) -> bool {
        self.schedule.as_ref().is_some_and(|status| !status.is_running)
    }

    /// Begins the next iteration of a job.
    pub fn begin_run(&mut self, scheduled_for: Option<Timestamp>, now: Timestamp) {
        if let Some(job) = &mut self.job {
            (job.iteration, job.last_execution) = (job.iteration + 1, now);
        }
        if let Some(status) = &mut self.schedule {
            (status.is_running, status.scheduled_for) = (true, scheduled_for);
            // A run is not part of a deployment, so the rollback of a dependency must not block it.
            self.release.awaits_since = None;
        }
    }
}
