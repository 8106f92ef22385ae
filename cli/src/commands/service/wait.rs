//! Displays the rollout of a changed service until it has ended. The daemon decides its status.

mod converged;

use std::collections::BTreeSet;

use mesh_api::engine::service::Service;
use mesh_api::mesh::{Rollout, RolloutState};

pub use self::converged::wait_converged;
use super::flags::WaitFlags;
use crate::client::{Client, percent_encode};
use crate::commands::logs;
use crate::error::CliError;
use crate::output::Output;
use crate::output::progress::{Progress, ProgressView};
use crate::watch::watch_until;

/// A change that the current command made to a service. The command waits until the change has taken effect.
#[derive(Debug, Clone, Copy, Default)]
pub struct ServiceChange<'a> {
    /// The service ID.
    pub id: &'a str,
    /// The service name for messages. If it is empty, messages use the ID.
    pub name: &'a str,
    /// A store index from before the change. Failures up to this index are not reported.
    pub previous_version: u64,
    /// Whether the change is a rollback.
    pub rollback: bool,
    /// Whether the change is a rebalance.
    pub rebalance: bool,
    /// The iteration of the job that the command has started with `service run`.
    pub run: Option<u64>,
}

impl<'a> ServiceChange<'a> {
    /// Creates a `ServiceChange` for a service that has never been updated, such as a new service.
    pub fn new(id: &'a str, name: &'a str) -> Self {
        Self {
            id,
            name,
            ..Self::default()
        }
    }

    /// Describes a change to an existing service. `before` is the service as it was before the change.
    pub fn of(before: &'a Service, name: &'a str) -> Self {
        Self {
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
/// With more than one service, progress lines start with the service name, and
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
    let interrupted = tokio::select! {
        done = follow(changes, flags, client, output) => return done,
        interrupted = tokio::signal::ctrl_c() => interrupted,
    };
    interrupted?;
    let names: Vec<_> = changes.iter().map(ServiceChange::service_name).collect();
    output.note("Operation continuing in background.");
    output.note(&format!(
        "Use `meshctl service ps {}` to check progress.",
        names.join(" ")
    ));
    Ok(())
}

/// Shows the progress of each change, and then waits until every node has applied them. Fails if a rollout fails.
pub async fn follow(
    changes: &[ServiceChange<'_>],
    flags: WaitFlags,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let mut verdicts = Vec::new();
    for change in changes {
        let name = change.service_name();
        let prefix = if changes.len() == 1 {
            String::new()
        } else {
            format!("{name}: ")
        };
        let rollout = show_progress(change, &prefix, flags, client, output).await;
        let rollout = rollout.map_err(|error| error.or_no_such("service", name))?;
        if rollout.state == RolloutState::Failed {
            report_failure(&rollout, &prefix, client, output).await;
        } else if rollout.is_rollback && !change.rollback {
            output.note(&format!(
                "{prefix}service rolled back: another command has undone this change"
            ));
        } else {
            verdicts.push(prefix + &rollout.message);
        }
    }
    if !verdicts.is_empty() {
        wait_converged(client, output).await?;
    }
    verdicts
        .iter()
        .filter(|_| !flags.quiet)
        .for_each(|line| output.note(line));
    if verdicts.len() == changes.len() {
        Ok(())
    } else {
        Err(CliError::AlreadyReported)
    }
}

/// Returns the final status of the rollout. Without `--monitor`, it has ended as soon as all tasks are proven.
async fn show_progress(
    change: &ServiceChange<'_>,
    prefix: &str,
    flags: WaitFlags,
    client: &Client,
    output: &mut Output,
) -> Result<Rollout, CliError> {
    let path = format!(
        "/mesh/v1/services/{}/rollout?follow=1&since={}&rebalance={}&run={}",
        percent_encode(change.id),
        change.previous_version,
        change.rebalance,
        change.run.map_or_default(|run| run.to_string())
    );
    let mut progress = Progress::new(flags.quiet, output.interactive).with_prefix(prefix);
    let mut warnings = BTreeSet::new();
    let ended = watch_until(client, &path, |rollout: Rollout| {
        let is_monitoring =
            rollout.state == RolloutState::Monitoring && (flags.monitor || rollout.has_unproven_task);
        let mut summary = [&rollout.progress[..], &rollout.notes].concat();
        if is_monitoring && flags.monitor {
            summary.push("verify: Waiting to verify that tasks are stable...".to_owned());
        }
        progress.show(
            &ProgressView {
                summary,
                tasks: rollout.replicas.clone(),
                rolling_back: rollout.is_rollback,
            },
            output,
        );
        warnings.extend(rollout.warnings.iter().cloned());
        Ok((rollout.state != RolloutState::InProgress && !is_monitoring).then_some(rollout))
    })
    .await;
    progress.finish(output);
    for warning in warnings {
        output.note(&warning);
    }
    ended
}

/// Prints the last log lines of the task that has failed, and then the cause of the failure.
pub async fn report_failure(rollout: &Rollout, prefix: &str, client: &Client, output: &mut Output) {
    if let Some(task) = &rollout.task_id {
        for line in logs::last_lines(task, client).await {
            output.note(&format!("{prefix}output: {line}"));
        }
    }
    let separator = if rollout.error.is_empty() { "" } else { ": " };
    output.note(&format!(
        "{prefix}{}{separator}{}",
        rollout.message, rollout.error
    ));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_starts_after_earlier_kills() {
        let before = Service {
            last_kill_index: 9,
            ..Service::default()
        };
        assert_eq!(ServiceChange::of(&before, "web").previous_version, 9);
    }
}
