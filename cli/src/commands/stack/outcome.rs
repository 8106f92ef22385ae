//! Prints what a deployment or rollback has changed, and its result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_api::engine::service::Service;
use mesh_api::mesh::{Rollout, RolloutReason, RolloutState, ServiceEffect, StackPlan, StackStatus};
use tokio::time::{Instant, sleep};

use super::name::stack_path;
use super::shutdown::wait_for_tasks;
use crate::client::Client;
use crate::commands::service::wait::{report_failure, wait_converged};
use crate::error::CliError;
use crate::output::Output;
use crate::output::progress::Screen;
use crate::output::text::{image_build, printable};
use crate::watch::watch_until;

/// Maximum time to wait for the spare copies of a stack's images. A manager with a full disk never makes one.
const SPARE_COPY_TIMEOUT: Duration = Duration::from_mins(2);
/// Each poll makes the leader list the images of every node.
const SPARE_COPY_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Time for which a service may wait for its start or a dependency before that is printed.
const ROUTINE_TIME: Duration = Duration::from_secs(15);

/// Describes the effect on the tasks of an existing service. Returns `None` if the service is new or up to date.
pub fn describe_effect(effect: ServiceEffect) -> Option<&'static str> {
    Some(match effect {
        ServiceEffect::Created | ServiceEffect::Unchanged => return None,
        ServiceEffect::KeepsTasks => "no task is replaced",
        ServiceEffect::ReplacesTasks => "its tasks are replaced",
        ServiceEffect::Interrupts => "its only task stops first, so it is down until the new one is ready",
        ServiceEffect::RunsJob => "the job runs again",
        ServiceEffect::RetriesJob => "the job has failed and runs again",
        ServiceEffect::RestartsTasks => "its failed or stopped tasks start again",
        ServiceEffect::ContinuesUpdate => "its unfinished update continues",
    })
}

/// Prints one line for each object that `plan` changes, and then its warnings.
pub fn show_changes(plan: &StackPlan, output: &mut Output) -> Result<(), CliError> {
    for network in &plan.networks {
        let verb = if network.attachable.is_some() {
            "Updating"
        } else {
            "Creating"
        };
        output.line(&format!("{verb} network {}", network.name))?;
    }
    for (kind, contents) in [("secret", &plan.secrets), ("config", &plan.configs)] {
        for content in contents.iter().filter(|it| it.is_new) {
            output.line(&format!("Creating {kind} {}", content.version))?;
        }
    }
    plan.removed
        .iter()
        .try_for_each(|object| output.line(&format!("Removing {object}")))?;
    for service in plan
        .services
        .iter()
        .filter(|it| it.effect != ServiceEffect::Unchanged)
    {
        let name = &service.spec.name;
        output.line(&match describe_effect(service.effect) {
            Some(effect) => format!("Updating service {name}: {effect}"),
            None => format!("Creating service {name}"),
        })?;
    }
    let mut seen = BTreeSet::new();
    plan.warnings
        .iter()
        .filter(|it| seen.insert(*it))
        .for_each(|warning| output.note(warning));
    Ok(())
}

/// Prints the verdict of a command that does not wait.
pub fn detach(stack: &str, plan: &StackPlan, output: &mut Output) -> Result<(), CliError> {
    let state = if plan.is_unchanged {
        "is up to date with"
    } else {
        "is rolling out"
    };
    Ok(output.line(&format!(
        "Stack {stack} {state} revision {}; see `meshctl stack history {stack}`.",
        plan.revision
    ))?)
}

/// Waits for the revision of `plan`, the tasks of those `deployed` services that it prunes, and the spare copies of the
/// images, and prints the verdict. Fails unless the revision runs or is held as a canary, and also after Ctrl-C.
pub async fn wait(
    stack: &str,
    plan: &StackPlan,
    deployed: &[Service],
    quiet: bool,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let unknown = |why: &str| {
        CliError::Failed(format!(
            "Revision {} of stack {stack} {why}; see `meshctl stack history {stack}`.",
            plan.revision
        ))
    };
    let is_pruned = |it: &&Service| plan.removed.contains(&format!("service {}", it.spec.name));
    let pruned: Vec<_> = deployed
        .iter()
        .filter(is_pruned)
        .map(|it| it.id.clone())
        .collect();
    let settled = async {
        let status = follow(stack, plan.revision, quiet, client, output).await?;
        if status.as_ref().is_some_and(|it| it.state != RolloutState::Failed) {
            if !pruned.is_empty() {
                wait_for_tasks(&pruned, client, output).await?;
            }
            wait_converged(client, output).await?;
            if let Err(error) = wait_for_spare_copies(stack, quiet, client, output).await {
                output.note(&format!(
                    "warning: cannot check the spare copies of the images: {error}"
                ));
            }
        }
        Ok::<_, CliError>(status)
    };
    let status = tokio::select! {
        status = settled => status.map_err(|error| unknown(&format!("is stored, but its result is unknown ({error})")))?,
        _ = tokio::signal::ctrl_c() => return Err(unknown("continues in the background")),
    };
    let status = status.ok_or_else(|| unknown("was replaced or removed before it had a result"))?;
    if status.state == RolloutState::Failed {
        return Err(failure(stack, plan.revision, &status, client, output).await);
    }
    let is_remarkable = |it: &&Rollout| {
        it.reason
            .is_some_and(|reason| reason != RolloutReason::JobComplete)
    };
    for service in status.services.iter().filter(is_remarkable) {
        let is_changed = plan
            .services
            .iter()
            .any(|it| it.spec.name == service.service && it.effect != ServiceEffect::Unchanged);
        if service.state == RolloutState::Held || (is_changed && !quiet) {
            output.note(&format!(
                "{}: {}",
                service.service,
                service.notes.first().unwrap_or(&service.message)
            ));
        }
    }
    let revision = plan.revision;
    output.line(&match status.state {
        RolloutState::Held => {
            format!("Revision {revision} of stack {stack} is held, and some tasks keep their old version.")
        }
        _ if plan.is_unchanged => format!("Stack {stack} is up to date, and runs revision {revision}."),
        _ => format!("Stack {stack} runs revision {revision}."),
    })?;
    Ok(status
        .addresses
        .iter()
        .try_for_each(|address| output.line(&format!("  {address}")))?)
}

/// Waits until the loss of one node cannot lose an image of `stack`. Prints a warning after [`SPARE_COPY_TIMEOUT`].
async fn wait_for_spare_copies(
    stack: &str,
    quiet: bool,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let deadline = Instant::now() + SPARE_COPY_TIMEOUT;
    let mut announced = BTreeSet::new();
    loop {
        let sole: BTreeMap<String, String> = client
            .http()
            .get(&format!("{}/sole-copies", stack_path(stack)))
            .await?;
        let is_late = Instant::now() >= deadline;
        for (image, node) in &sole {
            let (image, node) = (image_build(image), printable(node));
            if is_late {
                output.note(&format!(
                    "warning: image {image} is in no registry and still only on node {node}; see `meshctl doctor`"
                ));
            } else if !quiet && announced.insert(image.clone()) {
                output.note(&format!(
                    "Waiting for a manager to copy image {image} from node {node}"
                ));
            }
        }
        if is_late || sole.is_empty() {
            return Ok(());
        }
        sleep(SPARE_COPY_POLL_INTERVAL).await;
    }
}

/// Shows what the services wait for. Returns the final status, or `None` if `revision` is no longer the current one.
async fn follow(
    stack: &str,
    revision: u32,
    quiet: bool,
    client: &Client,
    output: &mut Output,
) -> Result<Option<StackStatus>, CliError> {
    let mut screen = (output.interactive && !quiet).then(Screen::default);
    let mut printed = BTreeSet::new();
    let mut first_seen = BTreeMap::new();
    let mut warnings = BTreeSet::new();
    let ended = watch_until(
        client,
        &format!("{}?follow=1", stack_path(stack)),
        |status: StackStatus| {
            warnings.extend(status.services.iter().flat_map(|it| it.warnings.clone()));
            if status.revisions.last().is_none_or(|it| it.number != revision) {
                return Ok(Some(None));
            }
            let unsettled = status.services.iter().filter(|it| !is_settled(it.state));
            let lines: Vec<_> = unsettled
                .flat_map(|it| progress_lines(it, screen.is_some()))
                .filter(|it| {
                    let since = *first_seen.entry(it.text.clone()).or_insert_with(Instant::now);
                    !it.is_routine || since.elapsed() >= ROUTINE_TIME
                })
                .map(|it| it.text)
                .collect();
            match &mut screen {
                Some(screen) => screen.show(lines),
                None => lines
                    .iter()
                    .filter(|it| !quiet && printed.insert((*it).clone()))
                    .for_each(|line| output.note(line)),
            }
            Ok(is_settled(status.state).then_some(Some(status)))
        },
    )
    .await;
    if let Some(screen) = screen {
        screen.finish(output);
    }
    for warning in warnings {
        output.note(&warning);
    }
    ended
}

fn is_settled(state: RolloutState) -> bool {
    !matches!(state, RolloutState::InProgress | RolloutState::Monitoring)
}

/// A line about what a service waits for.
struct ProgressLine {
    text: String,
    /// Whether a good release has such a line too, so that it matters only if it lasts.
    is_routine: bool,
}

fn progress_lines(rollout: &Rollout, with_counts: bool) -> Vec<ProgressLine> {
    let failing = rollout.replicas.iter().filter(|it| !it.error.is_empty());
    let errors = failing.map(|it| {
        if it.is_downloading && !with_counts {
            // Each new count of bytes would be another line.
            ("downloading the image", true)
        } else {
            // The health checks of a task fail until its program has started.
            (it.error.as_str(), it.state == "starting")
        }
    });
    let errors: BTreeSet<_> = errors.collect();
    let counts = rollout
        .progress
        .iter()
        .filter(|_| with_counts)
        .map(|line| (line.as_str(), false));
    let notes = rollout
        .notes
        .iter()
        .filter(|_| rollout.state == RolloutState::InProgress);
    let lines = counts
        .chain(errors)
        .chain(notes.map(|line| (line.as_str(), true)));
    lines
        .map(|(line, is_routine)| ProgressLine {
            text: format!("{}: {}", rollout.service, printable(line)),
            is_routine,
        })
        .collect()
}

/// Prints the causes of a failure and the revision that each service runs. Returns the verdict.
async fn failure(
    stack: &str,
    revision: u32,
    status: &StackStatus,
    client: &Client,
    output: &mut Output,
) -> CliError {
    for service in status
        .services
        .iter()
        .filter(|it| it.state == RolloutState::Failed)
    {
        report_failure(service, &format!("{}: ", service.service), client, output).await;
    }
    for service in status
        .services
        .iter()
        .filter(|it| (!status.is_rolled_back && status.retreat.is_none()) || it.state == RolloutState::Failed)
    {
        output.note(&format!("  {}", service.describe_revisions()));
    }
    if let Some(retreat) = &status.retreat {
        for (name, why) in &retreat.stays {
            output.note(&format!("  {name} keeps revision {revision}, because {why}"));
        }
        for name in &retreat.ran {
            output.note(&format!(
                "  {name} has already run with revision {revision}, and its work is not undone"
            ));
        }
    }
    let next = match status.revisions.last().map(|it| (it.restores, it.parent)) {
        Some((_, Some(parent))) if status.is_rolled_back => {
            return CliError::Failed(format!(
                "Revision {revision} of stack {stack} has failed, and the stack is back at revision {parent}. Fix the \
                 cause and deploy again."
            ));
        }
        Some((_, Some(parent))) if status.retreat.is_some() => {
            return CliError::Failed(format!(
                "Revision {revision} of stack {stack} has failed, and the other services are back at revision {parent}. \
                 Fix the cause and deploy again, or return all with `meshctl stack rollback --prune {stack}`."
            ));
        }
        // A rollback keeps a route's authentication.
        _ if status.reason == Some(RolloutReason::Route) => "; see `meshctl route ls`".to_owned(),
        Some((Some(_), _)) => format!(", or choose another revision from `meshctl stack history {stack}`"),
        Some((_, Some(parent))) => {
            format!(", or return the whole stack to revision {parent} with `meshctl stack rollback {stack}`")
        }
        _ => format!("; see `meshctl stack logs {stack}`"),
    };
    CliError::Failed(format!(
        "Revision {revision} of stack {stack} has failed. Fix the cause and deploy again{next}."
    ))
}
