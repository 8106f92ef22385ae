//! Waits until a change of a service is complete: its tasks run, and every node has applied it. The daemon
//! reports each step (`GET /mesh/v1/watch`), so the command returns as soon as both are true. With
//! `--monitor` it then watches the tasks for the update's monitoring period ([`waiter`]).

mod converged;
mod progress_view;
mod update_status;
mod waiter;
mod watch_state;

use mesh_api::engine::service::{Service, UpdateStatus};
use mesh_api::mesh::WatchEvent;

pub use self::converged::wait_converged;
use self::progress_view::{Completion, ServiceProgress, service_progress};
use self::update_status::UpdateProgress;
use self::waiter::Waiter;
use self::watch_state::WatchState;
use super::flags::WaitFlags;
use crate::client::{Client, percent_encode};
use crate::error::CliError;
use crate::output::Output;
use crate::output::progress::Progress;
use crate::watch::watch_until;

/// The change of a service that a command made and waits for.
#[derive(Debug, Clone, Copy, Default)]
pub struct ServiceChange<'a> {
    /// The service's id.
    pub id: &'a str,
    /// The service's name in messages; when empty its id is used.
    pub name: &'a str,
    /// The status of the service's last update before the change. What becomes of that update is not the
    /// command's outcome.
    pub previous_update: Option<&'a UpdateStatus>,
    /// Whether the change is a rollback.
    pub rollback: bool,
    /// Whether the change is a rebalance.
    pub rebalance: bool,
}

impl<'a> ServiceChange<'a> {
    /// A change of a service that had no update before.
    pub fn new(id: &'a str, name: &'a str) -> Self {
        Self { id, name, ..Self::default() }
    }

    /// A change of this service, given as it was before.
    pub fn of(before: &'a Service, name: &'a str) -> Self {
        Self { previous_update: before.update_status.as_ref(), ..Self::new(&before.id, name) }
    }

    fn service_name(&self) -> &'a str {
        if self.name.is_empty() { self.id } else { self.name }
    }
}

/// Waits until the change is complete, unless `--detach` is given. Ctrl-C ends the command, not the change.
pub async fn wait_for_service(
    change: &ServiceChange<'_>,
    flags: WaitFlags,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    wait_for_services(std::slice::from_ref(change), flags, client, output).await
}

/// As [`wait_for_service`], for changes that were made together: they are monitored at the same time. What is shown names
/// their services, and the failure of one does not end the wait for the others.
pub async fn wait_for_services(
    changes: &[ServiceChange<'_>],
    flags: WaitFlags,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    if flags.detach || changes.is_empty() {
        return Ok(());
    }
    let waiter = Waiter { flags, client, output, failed: false };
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

/// Shows progress until all tasks of the service run, or its job is complete.
async fn wait_complete(
    change: &ServiceChange<'_>,
    progress: &mut Progress,
    client: &Client,
    output: &mut Output,
) -> Result<Completion, CliError> {
    let mut state = WatchState::default();
    watch_until(client, &watch_path(change), |event| {
        let Some((current, update)) = apply_event(&mut state, event, change)? else { return Ok(None) };
        progress.show(&current.view, output);
        match (current.completion, update.failure) {
            (Some(_), Some(reason)) => Err(CliError::Failed(format!(
                "service rolled back: {reason}; `meshctl service ps --no-trunc {}` says why",
                change.service_name()
            ))),
            (completion, _) => Ok(completion),
        }
    })
    .await
}

/// Returns when a task of the service no longer runs.
async fn wait_incomplete(change: &ServiceChange<'_>, client: &Client) -> Result<(), CliError> {
    let mut state = WatchState::default();
    watch_until(client, &watch_path(change), |event| {
        let current = apply_event(&mut state, event, change)?;
        Ok(current.is_some_and(|(current, _)| current.completion.is_none()).then_some(()))
    })
    .await
}

/// Applies an event and returns the progress after it; `None` while the watch still reports what exists, or the rest of a
/// change: between the events of one, a task may seem to be gone whose successor is told next.
fn apply_event(
    state: &mut WatchState,
    event: WatchEvent,
    change: &ServiceChange<'_>,
) -> Result<Option<(ServiceProgress, UpdateProgress)>, CliError> {
    let is_followed = event.is_followed();
    state.apply(event);
    if is_followed {
        return Ok(None);
    }
    if state.is_removed() {
        return Err(CliError::NoSuch { kind: "service", name: change.service_name().to_owned() });
    }
    let Some(Service { update_status, .. }) = state.service() else { return Ok(None) };
    let update = UpdateProgress::read(update_status.as_ref(), change)?;
    Ok(service_progress(state, &update, change.rebalance).map(|progress| (progress, update)))
}

fn watch_path(change: &ServiceChange<'_>) -> String {
    format!("/mesh/v1/watch?kinds=service,task&service={}", percent_encode(change.id))
}
