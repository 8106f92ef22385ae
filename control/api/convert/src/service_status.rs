//! Converts a service's status: update, job and rebalance progress.

use mesh_api::engine::Version;
use mesh_api::engine::cron::{EndedRun, ScheduleStatus as WireSchedule};
use mesh_api::engine::service::Rebalance as WireRebalance;
use mesh_api::engine::service::{JobStatus as WireJob, UpdateStatus as WireUpdate};
use mesh_api::engine::task::TaskCause as WireCause;
use mesh_api::mesh::RolloutReason;
use mesh_model::object::{
    CanaryStage, JobStatus, Rebalance, ScheduleStatus, Task, TaskCause, TaskState, UpdateState, UpdateStatus,
};

use super::time_text;

/// Converts an update status to its API representation.
///
/// A canary update stops after a set percentage of the tasks. Such an update is shown as paused, because the Docker CLI
/// would otherwise wait forever for it to finish.
pub fn show_update(update: &UpdateStatus) -> WireUpdate {
    WireUpdate {
        state: update_state_name(if update.is_held() {
            UpdateState::Paused
        } else {
            update.state
        })
        .to_owned(),
        started_at: Some(time_text(update.started_at)),
        completed_at: update.completed_at.map(time_text),
        message: update.message.clone(),
        canary_analysis: update.analysis.as_ref().map_or_default(ToString::to_string),
        canary_withdrawn: update
            .analysis
            .as_ref()
            .is_some_and(|analysis| analysis.is_withdrawn()),
        reason: canary_reason(update),
    }
}

/// Returns why the canary of `update` waits for the user, if it does.
pub fn canary_reason(update: &UpdateStatus) -> Option<RolloutReason> {
    let is_undecided = update.canary == Some(CanaryStage::Undecided);
    update.is_held().then_some(if is_undecided {
        RolloutReason::CanaryUndecided
    } else {
        RolloutReason::Canary
    })
}

pub fn show_cause(cause: TaskCause) -> WireCause {
    match cause {
        TaskCause::Downloading => WireCause::Downloading,
        TaskCause::Orchestration => WireCause::Orchestration,
        TaskCause::Exited => WireCause::Exited,
        TaskCause::Unhealthy => WireCause::Unhealthy,
        TaskCause::Killed => WireCause::Killed,
    }
}

/// Returns the error of a task that has ended although it should not have, and the kind of that error.
pub fn show_failure(task: &Task) -> (String, Option<WireCause>) {
    let error = match task.status.err.as_str() {
        "" if task.status.state == TaskState::Complete => {
            "the task exited with status 0, but should keep running"
        }
        "" => "the task was interrupted, and its restart policy forbids a second run",
        error => return (error.to_owned(), task.status.cause.map(show_cause)),
    };
    (error.to_owned(), Some(WireCause::Orchestration))
}

/// Returns Docker's name for an update state.
pub fn update_state_name(state: UpdateState) -> &'static str {
    match state {
        UpdateState::Updating => "updating",
        UpdateState::Paused => "paused",
        UpdateState::Completed => "completed",
        UpdateState::RollbackStarted => "rollback_started",
        UpdateState::RollbackPaused => "rollback_paused",
        UpdateState::RollbackCompleted => "rollback_completed",
    }
}

/// Converts a job status to its API representation.
pub fn show_job(job: JobStatus) -> WireJob {
    WireJob {
        job_iteration: Version { index: job.iteration },
        last_execution: time_text(job.last_execution),
    }
}

/// Converts the state of a scheduled job to its API representation.
pub fn show_schedule(status: &ScheduleStatus) -> WireSchedule {
    WireSchedule {
        next_run: status.next_run.map(time_text),
        running: status.is_running,
        scheduled_for: status.scheduled_for.map(time_text),
        last_run: status.last_run.as_ref().map(|run| EndedRun {
            iteration: run.iteration,
            ended_at: time_text(run.ended_at),
            error: run.error.clone(),
            cause: run.cause.map(show_cause),
            task_id: run.task.map(|id| id.to_string()),
        }),
        failures: status.failures,
        skips: status.skips,
        recent_skips: status.recent_skips,
        skip_reason: status.skip_reason.clone(),
    }
}

/// Converts the progress of a rebalance to its API representation.
pub fn show_rebalance(rebalance: &Rebalance) -> WireRebalance {
    WireRebalance {
        parallelism: rebalance.parallelism,
        started_at: time_text(rebalance.started_at),
        moving: rebalance.moving.len() as u64,
        moved: u64::from(rebalance.moved),
    }
}

#[cfg(test)]
mod tests {
    use mesh_model::id::TaskId;
    use mesh_model::time::Timestamp;

    use super::*;

    #[test]
    fn update_rebalance_and_job_statuses_serialize_to_api_format() {
        let update = UpdateStatus {
            failure: None,
            canary: None,
            index: 0,
            kept_policy: false,
            analysis: None,
            state: UpdateState::RollbackStarted,
            started_at: Timestamp::ZERO,
            completed_at: None,
            message: "manually requested rollback".to_owned(),
            slots: 3,
            failed: std::collections::BTreeSet::new(),
        };
        assert_eq!(
            serde_json::to_value(show_update(&update)).unwrap(),
            serde_json::json!({"State": "rollback_started", "StartedAt": "1970-01-01T00:00:00Z",
                "Message": "manually requested rollback"})
        );
        let rebalance = Rebalance {
            parallelism: 2,
            started_at: Timestamp::ZERO,
            moving: [TaskId::from_bits(1)].into(),
            moved: 4,
        };
        assert_eq!(
            serde_json::to_value(show_rebalance(&rebalance)).unwrap(),
            serde_json::json!({"Parallelism": 2, "StartedAt": "1970-01-01T00:00:00Z", "Moving": 1, "Moved": 4})
        );
        let job = JobStatus {
            iteration: 3,
            last_execution: Timestamp::ZERO,
        };
        assert_eq!(
            serde_json::to_value(show_job(job)).unwrap(),
            serde_json::json!({"JobIteration": {"Index": 3}, "LastExecution": "1970-01-01T00:00:00Z"})
        );
    }
}
