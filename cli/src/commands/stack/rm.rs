//! The `meshctl stack rm` command.

use std::collections::BTreeSet;

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::Service;
use mesh_api::mesh::{Object, WatchEvent};

use super::name::{NameFlags, stack_name, with_stack};
use crate::client::{Client, ContentKind};
use crate::commands::service::rm::check_remaining_routes;
use crate::error::CliError;
use crate::output::Output;
use crate::watch::watch_until;

/// Arguments of `meshctl stack rm`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl stack rm shop\n  meshctl stack rm --detach=false shop blog")]
pub struct RmArgs {
    /// Names of stacks [default: as for `stack deploy`]
    #[arg(id = "stack", value_name = "STACK", value_parser = stack_name)]
    stacks: Vec<String>,
    #[command(flatten)]
    name: NameFlags,
    /// Do not wait for stack removal [default: true]
    #[arg(
        short,
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value = "true",
        hide_default_value = true,
        hide_possible_values = true
    )]
    detach: bool,
}

/// Removes the services, secrets, configs and networks of each stack. If the daemon rejects a removal, prints the
/// error, continues and fails at the end.
pub async fn run(args: &RmArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut failed = false;
    let found = args.stacks.is_empty().then(|| args.name.find()).transpose()?;
    for stack in args.stacks.iter().chain(&found) {
        let filters = with_stack(Filters::default(), stack);
        let services = client.services(&filters).await?;
        let outcome = remove_services(&services, client, output).await?;
        let outcome = outcome.and(remove_others(&filters, client, output).await?);
        match outcome {
            RemovalOutcome::Nothing => output.note(&format!("Nothing found in stack: {stack}")),
            RemovalOutcome::Removed if args.detach => {}
            RemovalOutcome::Removed => wait_for_tasks(&services, client).await?,
            RemovalOutcome::Failed => {
                output.note(&format!("failed to remove some resources from stack: {stack}"));
                failed = true;
            }
        }
    }
    check_remaining_routes(client, output).await;
    if failed {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}

/// The result of removing a group of stack objects. When results are combined, `Failed` overrides `Removed`, which
/// overrides `Nothing`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RemovalOutcome {
    /// There were no objects to remove.
    Nothing,
    /// All objects were removed.
    Removed,
    /// At least one object could not be removed.
    Failed,
}

impl RemovalOutcome {
    fn and(self, other: Self) -> Self {
        self.max(other)
    }

    /// Prints `Removing KIND NAME` and awaits `removal`. `self` is the outcome of the earlier removals. Returns the
    /// combined outcome of those removals and this one.
    ///
    /// Fails if the output cannot be written or the connection to the daemon fails. Any other error is printed and
    /// results in `Failed`.
    async fn remove(
        self,
        kind: &str,
        name: &str,
        removal: impl Future<Output = Result<(), CliError>>,
        output: &mut Output,
    ) -> Result<Self, CliError> {
        output.line(&format!("Removing {kind} {name}"))?;
        match removal.await {
            Ok(()) => Ok(self.and(Self::Removed)),
            Err(error @ (CliError::Unreachable { .. } | CliError::ConnectionLost { .. })) => Err(error),
            Err(error) => {
                output.note(&format!("Failed to remove {kind} {name}: {error}"));
                Ok(Self::Failed)
            }
        }
    }
}

/// Removes services in name order.
async fn remove_services(
    services: &[Service],
    client: &Client,
    output: &mut Output,
) -> Result<RemovalOutcome, CliError> {
    let mut outcome = RemovalOutcome::Nothing;
    let mut services: Vec<_> = services
        .iter()
        .map(|service| (&service.spec.name, &service.id))
        .collect();
    services.sort();
    for (name, id) in services {
        outcome = outcome
            .remove("service", name, client.remove_service(id), output)
            .await?;
    }
    Ok(outcome)
}

/// Removes the secrets, configs and networks that match `filters`. The services that use them must be removed first.
async fn remove_others(
    filters: &Filters,
    client: &Client,
    output: &mut Output,
) -> Result<RemovalOutcome, CliError> {
    let mut outcome = RemovalOutcome::Nothing;
    for kind in [ContentKind::Secret, ContentKind::Config] {
        for content in client.contents(kind, filters).await? {
            let removal = client.remove_content(kind, &content.id);
            outcome = outcome
                .remove(kind.name(), &content.spec.name, removal, output)
                .await?;
        }
    }
    for network in client.networks(filters).await? {
        outcome = outcome
            .remove(
                "network",
                &network.name,
                client.remove_network(&network.id),
                output,
            )
            .await?;
    }
    Ok(outcome)
}

/// Waits until all tasks of `services` have ended. The caller has already removed these services.
pub async fn wait_for_tasks(services: &[Service], client: &Client) -> Result<(), CliError> {
    let services: BTreeSet<&str> = services.iter().map(|service| service.id.as_str()).collect();
    let mut tasks = ActiveTasks {
        services,
        tasks: BTreeSet::new(),
        synced: false,
    };
    watch_until(client, "/mesh/v1/watch?kinds=task", |event| {
        tasks.apply(event);
        Ok((tasks.synced && tasks.tasks.is_empty()).then_some(()))
    })
    .await
}

/// Tracks, from watch events, which tasks of a set of services have not ended yet.
struct ActiveTasks<'a> {
    services: BTreeSet<&'a str>,
    tasks: BTreeSet<String>,
    /// Whether the watch has delivered its initial snapshot.
    synced: bool,
}

impl ActiveTasks<'_> {
    fn apply(&mut self, event: WatchEvent) {
        match event {
            WatchEvent::Put {
                object: Object::Task(task),
                ..
            } => {
                let has_ended = matches!(
                    task.status.state.as_str(),
                    "complete" | "shutdown" | "failed" | "rejected" | "remove" | "orphaned"
                );
                if has_ended {
                    self.tasks.remove(&task.id);
                } else if self.services.contains(task.service_id.as_str()) {
                    self.tasks.insert(task.id);
                }
            }
            WatchEvent::Put { .. } => {}
            WatchEvent::Delete { id, .. } => {
                self.tasks.remove(&id);
            }
            WatchEvent::Synced { present, .. } => {
                self.tasks.retain(|id| present.contains(id));
                self.synced = true;
            }
        }
    }
}
