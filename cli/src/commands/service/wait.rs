//! Waits for a service to converge after a change. A service has converged when its tasks are running, its old
//! tasks have stopped, and every node has applied the change.
//!
//! The daemon streams task updates (`GET /mesh/v1/watch`), so no polling is needed. With `--monitor`, [`waiter`] then
//! watches the tasks for failures during the update's monitoring period.

mod converged;
mod progress_view;
mod update_status;
mod waiter;
mod watch_state;

use std::time::Duration;

use mesh_api::engine::cron::ScheduleStatus;
use mesh_api::engine::service::{Obstacle, Service, UpdateStatus};
use mesh_api::human::short_task_name;
use mesh_api::mesh::WatchEvent;

pub use self::converged::wait_converged;
use self::progress_view::{Completion, ServiceProgress, service_progress};
use self::update_status::UpdateProgress;
pub use self::waiter::Waiter;
use self::watch_state::WatchState;
use super::flags::WaitFlags;
use crate::client::{Client, percent_encode};
use crate::error::CliError;
use crate::output::Output;
use crate::output::progress::Progress;
use crate::watch::watch_until;

/// Number of failed starts after which the command stops waiting for a service. Some failures are
/// tolerated, because tasks may fail until their dependencies are ready. With the default restart delay, this many
/// failures take about a minute.
const MAX_FAILURES: u32 = 10;

/// A change that the current command made to a service. The command waits until the change has taken effect.
#[derive(Debug, Clone, Copy, Default)]
pub struct ServiceChange<'a> {
    /// The service ID.
    pub id: &'a str,
    /// The service name for messages. If it is empty, messages use the ID.
    pub name: &'a str,
    /// The service's update status from before the change. It prevents the failure of an earlier update from being
    /// reported as a failure of this change.
    pub previous_update: Option<&'a UpdateStatus>,
    /// A store index from before the change. Tasks that were killed up to this index are not reported.
    pub previous_version: u64,
    /// Whether the change is a rollback.
    pub rollback: bool,
    /// Whether the change is a rebalance.
    pub rebalance: bool,
    /// Whether to stop waiting for a replica that keeps failing before the service has converged.
    pub limits_restarts: bool,
    /// The iteration of the job that the command has started with `service run`.
    pub run: Option<u64>,
}

impl<'a> ServiceChange<'a> {
    /// Creates a `ServiceChange` for a service that has never been updated, such as a new service.
    pub fn new(id: &'a str, name: &'a str) -> Self {
        Self { id, name, ..Self::default() }
    }

    /// Describes a change to an existing service. `before` is the service as it was before the change.
    pub fn of(before: &'a Service, name: &'a str) -> Self {
        Self {
            previous_update: before.update_status.as_ref(),
            previous_version: before.version.index.max(before.last_kill_index),
            ..Self::new(&before.id, name)
        }
    }

    fn service_name(&self) -> &'a str {
        if self.name.is_empty() { self.id } else { self.name }
    }
}

/// Waits for the service to converge, unless `--detach` is set. Ctrl-C stops the wait but does not cancel the change.
pub async fn wait_for_service(
    change: &ServiceChange<'_>,
    flags: WaitFlags,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    wait_for_services(std::slice::from_ref(change), flags, client, output).await
}

/// Waits for several services to converge, unless `--detach` is set.
///
/// With more than one service, progress lines start with the service name, the monitoring periods run concurrently, and
/// a failure of one service does not stop the wait for the others.
///
/// Call this only as the last step of a command. It returns `Ok` after Ctrl-C, and its signal handler stays installed.
pub async fn wait_for_services(
    changes: &[ServiceChange<'_>],
    flags: WaitFlags,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    if flags.detach || changes.is_empty() {
        return Ok(());
    }
    let waiter = Waiter::new(flags, client, output);
    let interrupted = tokio::select! {
        done = waiter.wait(changes) => return done,
        interrupted = tokio::signal::ctrl_c() => interrupted,
    };
    interrupted?;
    let names: Vec<_> = changes.iter().map(ServiceChange::service_name).collect();
    output.note("Operation continuing in background.");
    output.note(&format!("Use `meshctl service ps {}` to check progress.", names.join(" ")));
    Ok(())
}

/// Shows progress until all tasks of the service are running, or until a job service has completed. Warns about the
/// old tasks that had to be killed.
///
/// Fails if the service is removed, or if a failure causes its update to be paused or rolled back. Also fails if the
/// service waits for a dependency that has failed. `failed` lists the services that this command has already reported
/// as failed.
async fn wait_complete(
    change: &ServiceChange<'_>,
    failed: &[String],
    mut progress: Progress,
    client: &Client,
    output: &mut Output,
) -> Result<Completion, CliError> {
    let mut state = WatchState::default();
    let completion = watch_until(client, &watch_path(change), |event| {
        let Some((current, update)) = apply_event(&mut state, event, change)? else { return Ok(None) };
        progress.show(&current.view, output);
        match (current.completion, update.failure) {
            (Some(_), Some(reason)) => Err(CliError::Failed(format!(
                "service rolled back: {reason}; run `meshctl service ps --no-trunc {}` for details",
                change.service_name()
            ))),
            (None, None)
                if change.limits_restarts
                    && state.failures(change.previous_version) >= MAX_FAILURES as usize =>
            {
                Err(keeps_failing(change))
            }
            // The leader ends the run of a scheduled job whose dependency has failed.
            (None, _) if state.service().is_some_and(|it| it.schedule_status.is_some()) => Ok(None),
            (None, _) => check_dependency(&state, failed).map(|()| None),
            (completion, _) => Ok(completion),
        }
    })
    .await;
    progress.finish(output);
    for task in state.killed(change.previous_version) {
        let (name, error) = (short_task_name(&task.name), &task.status.err);
        output.note(&format!("warning: task {name} was {error}; {}", kill_advice(error)));
    }
    completion
}

fn keeps_failing(change: &ServiceChange<'_>) -> CliError {
    CliError::Failed(format!(
        "tasks failed {MAX_FAILURES} times shortly after starting; run `meshctl service ps --no-trunc {}` \
         for details",
        change.service_name()
    ))
}

/// Returns the advice for a task that was killed with the message `error`.
fn kill_advice(error: &str) -> &'static str {
    if error.ends_with(" 0 open connections") {
        "it did not exit on its stop signal, so handle the signal or use --init (`init: true` in a Compose file)"
    } else {
        "make it close its connections and exit on its stop signal"
    }
}

/// Fails if the service waits for a dependency that cannot become ready.
fn check_dependency(state: &WatchState, failed_services: &[String]) -> Result<(), CliError> {
    match state.service().and_then(|service| service.obstacle.as_ref()) {
        Some(Obstacle::Dependency { service, failed, message, .. })
            if *failed || failed_services.contains(service) =>
        {
            Err(CliError::Failed(format!(
                "dependency {service} {}; existing tasks keep running, and new tasks start when {service} is ready",
                message.as_deref().unwrap_or("is not ready")
            )))
        }
        _ => Ok(()),
    }
}

/// The outcome of monitoring a converged service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stability {
    Stable,
    /// All tasks have exited successfully, and the restart policy does not replace them.
    Finished,
    /// The service is no longer converged, for example because a task has failed.
    Unstable,
}

/// Watches a converged service for at least `period`, and until the managers have completed its update.
async fn monitor(
    change: &ServiceChange<'_>,
    period: Duration,
    client: &Client,
) -> Result<Stability, CliError> {
    let (is_updating, mut updates) = tokio::sync::watch::channel(false);
    let (mut state, path) = (WatchState::default(), watch_path(change));
    let failure = watch_until(client, &path, |event| {
        let Some((current, update)) = apply_event(&mut state, event, change)? else { return Ok(None) };
        is_updating.send_replace(update.is_active);
        Ok(current.completion.is_none().then_some(Stability::Unstable))
    });
    let settled = async {
        tokio::time::sleep(period).await;
        // The sender outlives this future, so the wait cannot fail.
        let _ = updates.wait_for(|is_updating| !is_updating).await;
    };
    tokio::select! {
        biased;
        outcome = failure => return outcome,
        () = settled => {}
    }
    let slots = state.slots(false, None);
    let has_finished =
        !slots.is_empty() && slots.values().all(|slot| !slot.is_live() && progress_view::is_complete(slot));
    Ok(if has_finished { Stability::Finished } else { Stability::Stable })
}

/// Applies an event from the daemon's watch stream to `state`, and returns the service's resulting progress.
///
/// Returns `None` while `state` is incomplete. This is the case until the initial snapshot has arrived, and between the
/// events of a single cluster change. For example, an old task can be gone before its replacement has been reported.
fn apply_event(
    state: &mut WatchState,
    event: WatchEvent,
    change: &ServiceChange<'_>,
) -> Result<Option<(ServiceProgress, UpdateProgress)>, CliError> {
    let has_more = event.has_more();
    state.apply(event);
    if has_more {
        return Ok(None);
    }
    if state.is_removed() {
        return Err(CliError::NoSuch { kind: "service", name: change.service_name().to_owned() });
    }
    let Some(Service { update_status, obstacle, schedule_status, .. }) = state.service() else {
        return Ok(None);
    };
    let update = UpdateProgress::read(update_status.as_ref(), change)?;
    if let Some(status) = schedule_status {
        let completion = schedule_completion(status, change)?;
        let progress = change.run.and_then(|_| service_progress(state, &update, false));
        let view = progress.map(|it| it.view).unwrap_or_default();
        return Ok(Some((ServiceProgress { view, completion }, update)));
    }
    if let Some(Obstacle::TaskFailed { task_id, error }) = obstacle {
        return Err(CliError::TaskFailed { task_id: task_id.clone(), error: error.clone() });
    }
    Ok(service_progress(state, &update, change.rebalance).map(|progress| (progress, update)))
}

/// Returns the outcome of a change to a scheduled job, or `None` while the run that the command started is in progress.
/// Fails if that run has failed.
fn schedule_completion(
    status: &ScheduleStatus,
    change: &ServiceChange<'_>,
) -> Result<Option<Completion>, CliError> {
    let Some(run) = change.run else {
        return Ok(Some(Completion::Scheduled(status.next_run.as_ref().and_then(|at| at.parse().ok()))));
    };
    let Some(last) = status.last_run.as_ref().filter(|last| last.iteration >= run) else { return Ok(None) };
    match (last.error.clone(), last.task_id.clone()) {
        _ if last.iteration > run => Err(CliError::Failed(format!(
            "a later run has replaced the result of this run; see `meshctl service ps {}`",
            change.service_name()
        ))),
        (None, _) => Ok(Some(Completion::JobComplete)),
        (Some(error), Some(task_id)) => Err(CliError::TaskFailed { task_id, error }),
        (Some(error), None) => Err(CliError::Failed(format!("the run failed: {error}"))),
    }
}

fn watch_path(change: &ServiceChange<'_>) -> String {
    format!("/mesh/v1/watch?kinds=service,task&service={}", percent_encode(change.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_starts_after_earlier_kills() {
        let before = Service { last_kill_index: 9, ..Service::default() };
        assert_eq!(ServiceChange::of(&before, "web").previous_version, 9);
    }

    #[test]
    fn kill_without_connections_suggests_init() {
        assert!(kill_advice("killed after the grace period with 0 open connections").contains("--init"));
        assert!(!kill_advice("killed after the grace period with 10 open connections").contains("--init"));
    }
}
