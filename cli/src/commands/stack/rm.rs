//! The `meshctl stack rm` command.

use std::time::Duration;

use clap::Args;
use mesh_api::mesh::{ClusterVolumes, StackRemoval};
use tokio::time::{Instant, sleep};

use super::name::{stack_name, stack_path};
use super::project::read_status;
use super::shutdown::wait_for_tasks;
use crate::client::Client;
use crate::commands::service::rm::check_remaining_routes;
use crate::commands::volume::locations::{copies, nodes_of};
use crate::commands::volume::rm::remove_copies;
use crate::error::CliError;
use crate::output::Output;
use crate::prompt;

/// Maximum time for a node to release a volume whose tasks have ended.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `meshctl stack rm`.
#[derive(Debug, Args)]
#[command(
    after_help = "For seven days, `meshctl stack rollback` brings a removed stack back.\
                  \n\nExamples:\n  meshctl stack rm shop\n  meshctl stack rm --detach=false shop blog\n  meshctl stack rm --volumes staging"
)]
pub struct RmArgs {
    /// Names of stacks
    #[arg(value_name = "STACK", value_parser = stack_name, required = true)]
    stacks: Vec<String>,
    /// Also delete the stack's volumes on all nodes, its variables and its history, after asking
    #[arg(short, long)]
    volumes: bool,
    /// With --volumes, do not ask
    #[arg(short, long, requires = "volumes")]
    force: bool,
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

/// Removes each stack in one transaction. If one of its objects has to stay, says why, continues and fails at the end.
pub async fn run(args: &RmArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut failed = false;
    for stack in &args.stacks {
        read_status(stack, client).await?;
        let path = format!("{}?dropHistory={}", stack_path(stack), args.volumes);
        let volumes = if args.volumes {
            confirm_volumes(stack, &path, args.force, client, output).await?
        } else {
            Vec::new()
        };
        let done: StackRemoval = client.http().delete(&path).await?;
        for object in &done.removed {
            output.line(&format!("Removing {object}"))?;
        }
        for failure in &done.failures {
            output.note(failure);
        }
        if !done.failures.is_empty() {
            output.note(&format!("failed to remove some resources from stack: {stack}"));
            failed = true;
        } else if done.is_unchanged && volumes.is_empty() {
            output.note(&format!("Nothing found in stack: {stack}"));
        } else if done.keeps_history {
            output.note(&format!(
                "For seven days, `meshctl stack rollback {stack}` brings the stack back."
            ));
        }
        if args.volumes || !args.detach {
            wait_for_tasks(&done.service_ids, client, output).await?;
        }
        remove_volumes(&volumes, client, output).await?;
    }
    check_remaining_routes(client, output).await;
    if failed {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}

/// Lists what the removal at `path` deletes for good, and returns the volumes. Fails unless the user agrees or
/// `is_forced`, and if a node with a copy does not respond.
async fn confirm_volumes(
    stack: &str,
    path: &str,
    is_forced: bool,
    client: &Client,
    output: &mut Output,
) -> Result<Vec<String>, CliError> {
    let plan: StackRemoval = client.http().delete(&format!("{path}&dryRun=1")).await?;
    let ClusterVolumes {
        volumes: listed,
        failures,
        ..
    } = copies(client).await?;
    let mut volumes = plan.volumes;
    volumes.retain(|name| !nodes_of(name, &listed).is_empty());
    if let Some(copy) = listed
        .iter()
        .find(|it| it.status == "unreachable" && volumes.contains(&it.name))
    {
        return Err(CliError::Failed(format!(
            "node {0} has volume {1} and does not respond; nothing was removed; wait for the node, or give it up with \
             `meshctl node rm {0}`",
            copy.node, copy.name
        )));
    }
    if !failures.is_empty() {
        output.note("WARNING: not all nodes respond, so volumes of the stack may stay; see `meshctl volume ls --cluster`");
    }
    for name in &plan.spared_volumes {
        output.note(&format!(
            "Volume {name} stays on {}: it is external or shared, or no kept revision names it. \
             `meshctl volume rm --cluster {name}` deletes it.",
            nodes_of(name, &listed).join(", ")
        ));
    }
    if plan.is_unchanged && volumes.is_empty() {
        // An earlier run may have failed after it had deleted the history.
        if !plan.spared_volumes.is_empty() {
            return Err(CliError::Failed(format!(
                "nothing was removed; stack {stack} is gone, so it is unknown whether these volumes are its own"
            )));
        }
        return Ok(volumes);
    }
    let rest = if volumes.is_empty() {
        " and its variables."
    } else {
        ", its variables and its data:"
    };
    output.note(&format!("This deletes stack {stack} with its history{rest}"));
    for name in &volumes {
        output.note(&format!(
            "  volume {name} on {}",
            nodes_of(name, &listed).join(", ")
        ));
    }
    let is_earlier_data = |name: &str| {
        name.split_once(".before-restore-")
            .is_some_and(|(origin, _)| volumes.iter().any(|it| it == origin))
    };
    for copy in listed.iter().filter(|it| is_earlier_data(&it.name)) {
        output.note(&format!(
            "The earlier data in {} stays on {}. `meshctl volume rm --cluster` deletes it.",
            copy.name, copy.node
        ));
    }
    if is_forced || prompt::confirm("Only a backup can bring the data back.", output)? {
        Ok(volumes)
    } else {
        Err(CliError::Failed(
            "nothing was removed; to remove the stack without being asked, add --force".to_owned(),
        ))
    }
}

async fn remove_volumes(names: &[String], client: &Client, output: &mut Output) -> Result<(), CliError> {
    for (at, name) in names.iter().enumerate() {
        output.line(&format!("Removing volume {name}"))?;
        // A node removes a task's container shortly after it has reported the task's end.
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while let Err(error) = remove_copies(name, &copies(client).await?.volumes, true, client).await {
            if Instant::now() >= deadline {
                let rest = names[at..].join(" ");
                return Err(CliError::Failed(format!(
                    "{error}; try again with `meshctl volume rm --cluster {rest}`"
                )));
            }
            sleep(RELEASE_POLL_INTERVAL).await;
        }
    }
    Ok(())
}
