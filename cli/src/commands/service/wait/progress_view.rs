//! Computes a service's progress display and decides whether the service has converged.

use std::time::Duration;

use mesh_api::engine::service::{Obstacle, ReplicatedJob, Service};
use mesh_api::engine::task::Task;
use mesh_api::label::START_GRACE;

use super::update_status::UpdateProgress;
use super::watch_state::{SlotTasks, Slots, WatchState};
use crate::output::progress::{ProgressView, TaskLine};
use crate::output::text::{plural, short_id};

/// The final state of a converged service. Long-running services and jobs have different final states.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Completion {
    /// All tasks of the service are running.
    Running {
        /// How long a task is monitored for failure after an update (`--update-monitor`). `None` if the service has no
        /// update configuration.
        monitor: Option<Duration>,
        /// Whether the command started or resumed an update that is not paused. The managers complete the update only
        /// after the monitoring period.
        updated: bool,
    },
    /// The service is global, and no node can run its tasks.
    NoEligibleNode,
    /// All tasks of the job have completed.
    JobComplete,
    /// The job waits for its next scheduled time, if it has one.
    Scheduled(Option<jiff::Timestamp>),
}

/// A service's progress towards convergence.
pub struct ServiceProgress {
    /// The lines to display.
    pub view: ProgressView,
    /// The way in which the service converged, or `None` if it has not converged yet.
    pub completion: Option<Completion>,
}

/// Returns the service's progress, or `None` if the daemon has not yet sent the service's initial state. If `rebalance`
/// is set, the service counts as converged only after its tasks have been rebalanced across the nodes.
pub fn service_progress(
    state: &WatchState,
    update: &UpdateProgress,
    rebalance: bool,
) -> Option<ServiceProgress> {
    let service = state.service()?;
    let mut progress = mode_progress(service, state, update, rebalance);
    match &service.obstacle {
        Some(Obstacle::NoEligibleNode) => {
            return Some(ServiceProgress {
                view: ProgressView::default(),
                completion: Some(Completion::NoEligibleNode),
            });
        }
        Some(Obstacle::Dependency { service, condition, message, .. }) if progress.completion.is_none() => {
            progress.view.summary.push(match message {
                Some(cause) => format!("dependency: {service} {cause}"),
                None => format!("dependency: waiting until {service} is {condition}"),
            });
        }
        _ => {}
    }
    if state.stopping() != 0 && progress.completion.take().is_some() {
        progress
            .view
            .summary
            .push(format!("draining: waiting for {} to stop", plural(state.stopping(), "old task")));
    }
    Some(progress)
}

/// Computes the progress of a job or a long-running service from its tasks.
fn mode_progress(
    service: &Service,
    state: &WatchState,
    update: &UpdateProgress,
    rebalance: bool,
) -> ServiceProgress {
    let mode = service.spec.mode.clone().unwrap_or_default();
    if let Some(job) = &service.job_status {
        let slots = state.slots(mode.global_job.is_some(), Some(job.job_iteration.index));
        return job_progress(mode.replicated_job, &slots);
    }
    let replicas = mode
        .global
        .is_none()
        .then(|| mode.replicated.and_then(|replicated| replicated.replicas).unwrap_or(1));
    let mut slots = state.slots(replicas.is_none(), None);
    // Each slot represents one replica. Hide the slots of ended tasks, but keep showing them while the service has too
    // few live replicas, or while a global service needs a task on their node.
    let live = slots.values().filter(|slot| slot.is_live()).count() as u64;
    if replicas.is_none_or(|replicas| live >= replicas) {
        slots.retain(|(_, node), slot| slot.is_live() || service.eligible_nodes.iter().any(|id| id == node));
    }
    if replicas.is_none() {
        // Every eligible node gets a task, but only an update is certain to replace one that has ended.
        let ended = state.ended_nodes();
        let needs_task = |node: &&String| update.is_active || !ended.contains(node.as_str());
        for node in service.eligible_nodes.iter().filter(needs_task) {
            slots.entry((0, node)).or_default();
        }
    }
    let monitor = service.spec.update_config.as_ref().map(|config| config.monitor);
    let monitor = monitor.and_then(|nanos| u64::try_from(nanos).ok()).map(Duration::from_nanos);
    let restart = service.spec.task_template.restart_policy.as_ref().map_or("", |policy| &policy.condition);
    let may_complete = matches!(restart, "none" | "on-failure");
    let mut progress = task_progress(replicas, &slots, update, monitor, may_complete);
    let mut tasks = slots.values().filter_map(|slot| slot.current);
    if tasks.any(|task| task.status.state == "starting" && !task.status.err.is_empty())
        && let Some(grace) =
            service.spec.task_template.container_spec.as_ref().and_then(|it| it.labels.get(START_GRACE))
    {
        let name = &service.spec.name;
        progress
            .view
            .summary
            .push(format!("health: a task has at least {grace} to become ready; see `meshctl logs {name}`"));
    }
    if let Some(moved) = state.rebalanced().filter(|_| rebalance) {
        let so_far = if service.rebalance.is_some() { " so far" } else { "" };
        progress.view.summary.push(format!("rebalance: {} moved{so_far}", plural(moved, "task")));
    }
    if rebalance && service.rebalance.is_some() {
        progress.completion = None;
    }
    progress
}

/// Computes the progress of a long-running service by counting its running tasks.
///
/// `replicas` is the desired number of tasks. For a global service it is `None`, and the number of slots is used
/// instead. If `may_complete` is set, a task that exited successfully counts as running.
fn task_progress(
    replicas: Option<u64>,
    slots: &Slots<'_>,
    update: &UpdateProgress,
    monitor: Option<Duration>,
    may_complete: bool,
) -> ServiceProgress {
    let is_done = |slot: &SlotTasks<'_>| {
        let runs_again = slot.is_live() || (update.is_active && slot.has_run_other_spec());
        may_complete && !runs_again && is_complete(slot)
    };
    let count = slots.values().filter(|slot| slot.is_live() || is_done(slot)).count() as u64;
    let total = replicas.or((!slots.is_empty()).then_some(slots.len() as u64));
    let counts = |slot: &SlotTasks<'_>| {
        let serving = slot.current.or(slot.outdated.filter(|_| update.stopped_earlier));
        serving.is_some_and(is_running) || is_done(slot)
    };
    let running = slots.values().filter(|slot| counts(slot)).count() as u64;
    let replaced = update.stopped_earlier || slots.values().all(|slot| slot.outdated.is_none());
    let overall = match total {
        Some(total) if update.rolling_back => {
            format!("overall progress: rolling back update: {running} out of {total} tasks")
        }
        Some(total) => format!("overall progress: {running} out of {total} tasks"),
        None => "overall progress: waiting for new tasks".to_owned(),
    };
    let message = update.message.as_ref().map(|message| format!("rollback: {message}"));
    let complete = replaced && total == Some(running) && running == count;
    ServiceProgress {
        view: ProgressView {
            summary: message.into_iter().chain([overall]).chain(update.canary.clone()).collect(),
            tasks: task_lines(slots, total),
            rolling_back: update.rolling_back,
        },
        completion: complete
            .then_some(Completion::Running { monitor, updated: update.is_own && !update.stopped_earlier }),
    }
}

/// Computes the progress of a job by counting its completed tasks. `replicated` is `None` for a global job.
fn job_progress(replicated: Option<ReplicatedJob>, slots: &Slots<'_>) -> ServiceProgress {
    let total = match replicated {
        Some(job) => Some(job.total_completions.unwrap_or(1)),
        None => (!slots.is_empty()).then_some(slots.len() as u64),
    };
    let completed = slots.values().filter(|slot| is_complete(slot)).count() as u64;
    let active = slots.values().filter(|slot| !is_complete(slot) && slot.current.is_some()).count();
    let Some(total) = total else {
        let summary = vec!["job progress: waiting for tasks".to_owned()];
        return ServiceProgress {
            view: ProgressView { summary, ..ProgressView::default() },
            completion: None,
        };
    };
    let width = total.to_string().len();
    let mut summary = vec![format!("job progress: {completed:>width$} out of {total} complete")];
    if let Some(job) = replicated {
        let max_active = total.saturating_sub(completed).min(job.max_concurrent.unwrap_or(1));
        summary.push(format!("active tasks: {active} out of {max_active} tasks"));
    }
    let view = ProgressView { summary, tasks: task_lines(slots, Some(total)), rolling_back: false };
    ServiceProgress { view, completion: (completed == total).then_some(Completion::JobComplete) }
}

/// Returns a progress line for each slot (replica position). Each line is labelled `N/TOTAL`, or with the node ID if
/// the service is global.
fn task_lines(slots: &Slots<'_>, total: Option<u64>) -> Vec<TaskLine> {
    let total = total.unwrap_or(0);
    let width = total.to_string().len();
    let lines = slots.iter().enumerate().filter_map(|(at, ((_, node), slot))| {
        let complete = slot.ended.filter(|task| task.status.state == "complete");
        let task = complete.or(slot.current).or(slot.waiting).or(slot.ended)?;
        let label = if node.is_empty() { format!("{:>width$}/{total}", at + 1) } else { short_id(node) };
        Some(TaskLine { label, state: task.status.state.clone(), error: error(slot, task) })
    });
    lines.collect()
}

/// Returns the error message to show for `task`.
///
/// If `task` has no error, falls back to the error of the last task that ended in the same replica (`slot`). A running
/// or completed task does not use this fallback.
fn error(slot: &SlotTasks<'_>, task: &Task) -> String {
    let own = task.status.err.clone();
    if !own.is_empty() || matches!(task.status.state.as_str(), "running" | "complete") {
        return own;
    }
    slot.ended.map(|ended| ended.status.err.clone()).unwrap_or_default()
}

/// Returns whether a replica has completed, which means that its most recently ended task exited successfully.
pub fn is_complete(slot: &SlotTasks<'_>) -> bool {
    slot.ended.is_some_and(|task| task.status.state == "complete")
}

fn is_running(task: &Task) -> bool {
    task.status.state == "running"
}

#[cfg(test)]
mod tests;
