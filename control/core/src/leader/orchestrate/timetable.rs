//! Keeps the account of a scheduled job's times. Each time either starts one run or is counted as skipped.
//!
//! The account is part of the service, so one write both starts a run and uses up its time. It holds ranges of used
//! times instead of only the latest time. Otherwise, a clock that was a year ahead for a moment would stop the job for
//! a year.

use std::sync::Arc;
use std::time::Duration;

use mesh_model::label::ServiceValues;
use mesh_model::object::{EndedRun, NodeState, ScheduleStatus, Service, Task, TaskCause, TaskState};
use mesh_model::spec::ServiceSpec;
use mesh_model::time::Timestamp;

use crate::store::Store;

/// Delay after which a run that has not started counts as missed.
pub(super) const START_DEADLINE: Duration = Duration::from_mins(1);

/// The end of the error of a run whose task cannot be stopped, because its node is down.
const MAY_OVERLAP: &str =
    "; the task may still be running and overlap later runs, so reconnect or shut down its node";

/// Maximum number of skipped runs that are counted at once. It limits the leader's work after a large clock step.
const COUNTED_SKIPS_MAX: usize = 1000;

/// Maximum number of ranges in [`ScheduleStatus::used`].
const RANGES_MAX: usize = 16;

fn to_timestamp(second: u64) -> Option<Timestamp> {
    second.checked_mul(1_000_000_000).map(Timestamp)
}

/// Returns the first time after `at` in the schedule that `labels` define.
pub(crate) fn time_after(labels: &ServiceValues, at: Timestamp) -> Option<Timestamp> {
    to_timestamp(
        labels
            .schedule
            .as_ref()?
            .after(at.since(Timestamp::ZERO).as_secs(), labels.time_zone.as_ref()?)?,
    )
}

fn latest_time(labels: &ServiceValues, at: Timestamp) -> Option<Timestamp> {
    to_timestamp(
        labels
            .schedule
            .as_ref()?
            .latest(at.since(Timestamp::ZERO).as_secs(), labels.time_zone.as_ref()?)?,
    )
}

/// Returns whether a job is scaled to zero or stopped, which suspends its schedule.
pub(crate) fn is_suspended(spec: &ServiceSpec) -> bool {
    spec.mode.is_job() && spec.is_stopped()
}

/// Returns the tasks of `service` that should run and have not ended.
pub(super) fn unfinished<'s>(
    store: &'s Store,
    service: &Service,
) -> impl Iterator<Item = &'s Arc<Task>> + use<'s> {
    store.service_tasks(service.id).filter(|task| task.may_run())
}

/// Returns the time of the run that is due at `now`, if any. Counts all earlier due runs as skipped for `reason`.
pub(super) fn catch_up(
    status: &mut ScheduleStatus,
    spec: &ServiceSpec,
    now: Timestamp,
    reason: &str,
) -> Option<Timestamp> {
    // The stored time is the later one if the clock has stepped back.
    status.next_run = status
        .next_run
        .into_iter()
        .chain(unused_after(status, spec, now))
        .min();
    let first = status.next_run.filter(|at| *at <= now)?;
    if let Some(latest) = latest_time(spec.labels.parsed(), now).filter(|at| *at > first) {
        let times = std::iter::successors(Some(first), |at| unused_after(status, spec, *at));
        let count = times
            .take_while(|at| *at < latest)
            .take(COUNTED_SKIPS_MAX)
            .count();
        count_skips(status, count as u64, reason);
        status.next_run = unused_after(status, spec, latest - Duration::from_secs(1));
    }
    status.next_run.filter(|at| *at <= now)
}

/// Skips the run at the time `due`.
pub(super) fn skip_run(status: &mut ScheduleStatus, spec: &ServiceSpec, due: Timestamp, reason: &str) {
    count_skips(status, 1, reason);
    status.next_run = unused_after(status, spec, due);
}

fn count_skips(status: &mut ScheduleStatus, count: u64, reason: &str) {
    status.skips += count;
    status.recent_skips += count;
    reason.clone_into(&mut status.skip_reason);
}

/// Records that the time `due` must never start another run.
pub(super) fn use_up(status: &mut ScheduleStatus, spec: &ServiceSpec, due: Timestamp) {
    let index = status.used.partition_point(|(from, _)| *from <= due);
    match status.used[..index].last_mut() {
        Some((_, to)) if time_after(spec.labels.parsed(), *to) == Some(due) => *to = due,
        _ => status.used.insert(index, (due, due)),
    }
    if status.used.len() > RANGES_MAX {
        // Merge the two ranges at the end that is further from the present.
        let first = if index > RANGES_MAX / 2 { 0 } else { RANGES_MAX - 1 };
        status.used[first].1 = status.used.remove(first + 1).1;
    }
    status.next_run = unused_after(status, spec, due);
}

/// Returns the first scheduled time after `at` that is not used up.
pub(super) fn unused_after(status: &ScheduleStatus, spec: &ServiceSpec, at: Timestamp) -> Option<Timestamp> {
    let labels = spec.labels.parsed();
    let first = time_after(labels, at).filter(|_| !is_suspended(spec))?;
    status.used.iter().try_fold(first, |next, &(from, to)| {
        if (from..=to).contains(&next) {
            time_after(labels, to)
        } else {
            Some(next)
        }
    })
}

/// Returns a scheduled job of `backup` without the runs that the lost cluster may have carried out. Returns `None`
/// for other services.
pub(crate) fn with_restored_schedule(service: &Service, backup: &Store, now: Timestamp) -> Option<Service> {
    let mut status = service.schedule.clone()?;
    let reason = RunError::Restored.to_string();
    if let Some(due) = catch_up(&mut status, &service.spec, now, &reason) {
        count_skips(&mut status, 1, &reason);
        use_up(&mut status, &service.spec, due);
    }
    let mut service = Service {
        schedule: Some(status),
        ..service.clone()
    };
    finish_run(&mut service, backup, Err(RunError::Restored), now);
    Some(service)
}

/// Sets the next run of a service that is new, or whose spec was `old`. A run that is already due stays due unless
/// the schedule has changed.
pub(crate) fn adopt_schedule(
    service: &mut Service,
    store: &Store,
    old: Option<&ServiceSpec>,
    now: Timestamp,
) {
    fn times(spec: &ServiceSpec) -> impl PartialEq + '_ {
        (
            &spec.labels.parsed().schedule,
            &spec.labels.parsed().time_zone,
            is_suspended(spec),
        )
    }
    if service.schedule.is_none() && service.spec.labels.parsed().schedule.is_some() {
        let is_running = unfinished(store, service).next().is_some();
        service.schedule = Some(
            ScheduleStatus {
                is_running,
                ..ScheduleStatus::default()
            }
            .into(),
        );
    }
    if let Some(status) = &mut service.schedule
        && old.is_none_or(|old| times(old) != times(&service.spec))
    {
        status.used.retain(|(from, _)| *from <= now);
        status.next_run = unused_after(status, &service.spec, now);
    }
}

/// Records the result of the run in progress, if there is one. The orchestrator then stops its remaining tasks.
pub(super) fn finish_run(service: &mut Service, store: &Store, result: Result<(), RunError>, now: Timestamp) {
    let is_unreachable = unfinished(store, service)
        .filter_map(|task| store.node(task.node?))
        .any(|node| node.status.state == NodeState::Down);
    let (Some(status), Some(job)) = (service.schedule.as_mut().filter(|it| it.is_running), service.job)
    else {
        return;
    };
    let tasks = store
        .service_tasks(service.id)
        .filter(|it| it.job_iteration == Some(job.iteration));
    let task = tasks
        .filter(|it| result.is_err() && it.status.state != TaskState::Complete)
        .max_by_key(|it| it.age());
    let quoted = task.map(|it| &it.status).filter(|it| !it.err.is_empty());
    let overlap = if is_unreachable { MAY_OVERLAP } else { "" };
    let error = result.err().map(|error| match (error, quoted) {
        (RunError::TaskFailed, Some(status)) => format!("{}{overlap}", status.err),
        (error, Some(status)) => format!("{error}{overlap}: {}", status.err),
        (error, None) => format!("{error}{overlap}"),
    });
    let cause = error
        .as_ref()
        .and(quoted.map_or(Some(TaskCause::Orchestration), |it| it.cause));
    match error {
        Some(_) => status.failures += 1,
        None => status.succeeded_at = Some(now),
    }
    status.is_running = false;
    status.last_run = Some(EndedRun {
        iteration: job.iteration,
        ended_at: now,
        error,
        cause,
        task: task.map(|it| it.id),
    });
}

/// The reason why a run of a scheduled job has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum RunError {
    #[error("a task did not complete")]
    TaskFailed,
    #[error("the run timed out")]
    TimedOut,
    #[error("replaced by the next run")]
    Replaced,
    #[error("the task's node is down")]
    NodeDown,
    #[error("the job was scaled to 0")]
    Suspended,
    #[error("dependency {service} {cause}")]
    Dependency { service: String, cause: String },
    #[error("no node is eligible")]
    NoNode,
    #[error("the cluster was restored from a backup")]
    Restored,
}
