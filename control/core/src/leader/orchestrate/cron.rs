//! Starts and ends the runs of scheduled jobs. During a run, [`job`] manages the tasks as for any other job.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_model::label::Overlap;
use mesh_model::object::{Service, TaskState};
use mesh_model::spec::ServiceMode;
use mesh_model::time::{CLOCK_TOLERANCE, Timestamp};

use super::global;
use super::job::{self, JobProgress};
use super::outdated::is_outdated;
use super::slot::Slot;
use super::slot_operations::{empty, retire};
use super::task_facts::is_active_on_live_node;
use super::timetable::{self, RunError, START_DEADLINE, is_suspended, unfinished, unused_after};
use super::work_queue::WorkQueue;
use crate::leader::draft::Draft;
use crate::status::obstacle::Obstacle;
use crate::status::{self, dependency_cause};
use crate::store::Store;

/// Time that the nodes get to report to a new leader that a run has ended while the cluster had no leader.
const REPORT_GRACE: Duration = Duration::from_secs(15);

/// Reconciles the jobs in `queue.scheduled_jobs` until `draft` is full. `takeover` is the time at which this leader
/// took over.
pub(super) fn plan(queue: &mut WorkQueue, draft: &mut Draft<'_>, takeover: Timestamp) {
    while let Some(id) = queue.scheduled_jobs.first().copied().filter(|_| !draft.is_full()) {
        if let Some(service) = draft
            .store()
            .service(id)
            .filter(|it| it.schedule.is_some())
            .cloned()
        {
            // A run gets its tasks in the batch after the one that begins it. A batch can be committed in part, and
            // tasks without the record of their run would run again.
            if !plan_tasks(queue, draft, &service) {
                return;
            }
            let mut service = Service::clone(&service);
            if let Some(at) = advance(draft, &mut service, takeover + REPORT_GRACE) {
                queue.wait_until(at, Slot::numbered(id, 0));
            }
            draft.put_service(service);
        }
        queue.scheduled_jobs.remove(&id);
    }
}

fn slots(store: &Store, service: &Service) -> BTreeSet<Slot> {
    store
        .service_tasks(service.id)
        .map(|task| Slot::of(task))
        .collect()
}

/// Returns whether a job has a run in progress, or a task that is still stopping.
pub(crate) fn is_busy(store: &Store, service: &Service) -> bool {
    service
        .schedule
        .as_ref()
        .map_or_else(|| unfinished(store, service).next().is_some(), |it| it.is_running)
        || store
            .service_tasks(service.id)
            .any(|task| is_active_on_live_node(store, task))
}

/// Creates the tasks of the run in progress, or stops those of an ended run. Returns `false` if `draft` became full.
fn plan_tasks(queue: &mut WorkQueue, draft: &mut Draft<'_>, service: &Service) -> bool {
    if service.is_idle() {
        return slots(draft.store(), service).into_iter().all(|slot| {
            if slot.is_gone(draft.store()) {
                empty(draft, slot);
            } else {
                job::end_run(draft, service, slot);
            }
            !draft.is_full()
        });
    }
    // An update may correct the constraint that keeps a task pending.
    let pending = unfinished(draft.store(), service).filter(|task| task.status.state < TaskState::Assigned);
    let outdated: Vec<_> = pending
        .filter(|task| is_outdated(draft.store(), service, task))
        .cloned()
        .collect();
    for task in &outdated {
        retire(draft, task, TaskState::Shutdown);
    }
    if service.spec.mode.is_global() {
        global::plan(queue, draft, service)
    } else {
        job::plan(queue, draft, service)
    }
}

/// Ends and begins runs as needed, and returns the time of the next check. Before `informed_at`, a run that appears to
/// be in progress may have ended.
fn advance(draft: &Draft<'_>, service: &mut Service, informed_at: Timestamp) -> Option<Timestamp> {
    let (store, now, labels) = (draft.store(), draft.now(), service.spec.labels.clone());
    let (labels, is_informed) = (labels.parsed(), now >= informed_at);
    let was_busy = is_busy(store, service);
    // A global job's task has no replacement. Only a task that must not run twice is worth waiting for.
    if is_informed
        && service.spec.mode.is_global()
        && !unfinished(store, service).any(|it| it.runs_at_most_once())
    {
        end_lost_run(store, service, now);
    }
    let mut deadline = None;
    if !service.is_idle() {
        let started_at = &mut service.job.as_mut()?.last_execution;
        if started_at.since(now) > CLOCK_TOLERANCE {
            *started_at = now;
        }
        deadline = labels.run_timeout.map(|timeout| *started_at + timeout);
        let is_overdue = is_informed && deadline.is_some_and(|at| at <= now);
        if let Some(result) = result(draft, service).or_else(|| is_overdue.then_some(Err(RunError::TimedOut)))
        {
            timetable::finish_run(service, store, result, now);
        }
    }
    let reason = if is_informed && was_busy {
        "the previous run had not ended"
    } else {
        "the cluster had no leader, or the clock stepped forward"
    };
    let lost_at = lost_at(store, service);
    let skips = service.schedule.as_ref()?.skips;
    // The end of a rehearsal accounts for the times that have passed during it.
    let status = service.schedule.as_mut().filter(|_| !store.is_rehearsal());
    let due = status.and_then(|status| timetable::catch_up(status, &service.spec, now, reason));
    if let Some(due) = due {
        if is_informed {
            end_lost_run(store, service, now);
        }
        if is_informed && labels.overlap == Overlap::Replace {
            timetable::finish_run(service, store, Err(RunError::Replaced), now);
        }
        let (is_busy, is_missed) = (is_busy(store, service), now.since(due) > START_DEADLINE);
        let status = service.schedule.as_mut()?;
        if (is_missed && labels.skips_missed) || (is_busy && is_informed && labels.overlap == Overlap::Skip) {
            timetable::skip_run(status, &service.spec, due, reason);
        } else if !is_busy && unfinished(store, service).next().is_none() {
            let status = service.schedule.as_mut()?;
            if !is_missed && status.skips == skips {
                status.recent_skips = 0;
            }
            timetable::use_up(status, &service.spec, due);
            service.begin_run(Some(due), now);
        }
    }
    let status = service.schedule.as_ref()?;
    let times = [
        status.next_run,
        unused_after(status, &service.spec, now),
        deadline,
        lost_at,
        Some(informed_at),
    ];
    times.into_iter().flatten().filter(|at| *at > now).min()
}

/// Records the run in progress as failed, if the nodes of all its unfinished tasks are lost.
pub(crate) fn end_lost_run(store: &Store, service: &mut Service, now: Timestamp) {
    if lost_at(store, service).is_some_and(|at| at <= now) {
        timetable::finish_run(service, store, Err(RunError::NodeDown), now);
    }
}

/// Returns the time at which the nodes of all unfinished tasks count as lost, or `None` unless they are all down.
fn lost_at(store: &Store, service: &Service) -> Option<Timestamp> {
    let times = unfinished(store, service)
        .map(|task| Some(store.down_node(task)?.status.replace_at.unwrap_or_default()));
    times.collect::<Option<Vec<_>>>()?.into_iter().max()
}

/// Returns the result of the job's current run, or `None` if the run continues.
fn result(draft: &Draft<'_>, service: &Service) -> Option<Result<(), RunError>> {
    let store = draft.store();
    if unfinished(store, service).next().is_some() {
        return None;
    }
    let (mut completed, mut has_failed) = (0, false);
    for slot in slots(store, service) {
        match job::progress(
            draft,
            service,
            slot,
            &slot.tasks(store).iter().collect::<Vec<_>>(),
        ) {
            JobProgress::None => {}
            JobProgress::Complete => completed += 1,
            JobProgress::InProgress if slot.may_keep_task(draft, service) => return None,
            JobProgress::InProgress | JobProgress::GivenUp => has_failed = true,
        }
    }
    let required = match service.spec.mode {
        ServiceMode::ReplicatedJob {
            total_completions, ..
        } => total_completions,
        _ => 1,
    };
    Some(Err(match status::obstacle(store, service) {
        _ if is_suspended(&service.spec) => RunError::Suspended,
        _ if has_failed => RunError::TaskFailed,
        _ if completed >= required => return Some(Ok(())),
        Some(Obstacle::Waiting(_)) => return None,
        Some(Obstacle::DependencyFailed(it)) => RunError::Dependency {
            cause: dependency_cause(store, service, &it)?,
            service: it.service,
        },
        _ => RunError::NoNode,
    }))
}
