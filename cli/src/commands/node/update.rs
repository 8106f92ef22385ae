//! The `meshctl node update` command.

use clap::Args;
use mesh_api::engine::node::NodeSpec;

use super::role::{Role, wait_for_role};
use super::{node_reference, update_spec};
use crate::client::Client;
use crate::commands::volume::locations::volume_notes;
use crate::error::CliError;
use crate::output::Output;
use crate::parse::label;

/// Arguments of `meshctl node update`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl node update --availability drain n2\n  meshctl node update --label-add mesh.zone=home n2\n  meshctl node update --role manager n2"
)]
pub struct UpdateArgs {
    /// Node name or ID, or 'self' for the current node
    node: String,
    /// Availability of the node. 'pause' stops scheduling new tasks on it. 'drain' also moves its tasks to other nodes;
    /// their local volumes move with them
    #[arg(long, value_name = "AVAILABILITY", value_parser = ["active", "pause", "drain"])]
    availability: Option<String>,
    /// Role of the node
    #[arg(long, value_name = "ROLE", value_parser = ["worker", "manager"])]
    role: Option<String>,
    /// Add or update a node label
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label_add: Vec<(String, String)>,
    /// Remove a node label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Exit immediately instead of waiting for a --role change to take effect
    #[arg(short, long)]
    detach: bool,
}

/// Updates a node's spec. If the node's role changes, waits for the change unless `--detach` is set. With
/// `--availability drain`, lists the tasks that have data on the node.
pub async fn run(args: &UpdateArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let id = node_reference(&args.node, client).await?;
    let before = client
        .node(&id)
        .await
        .map_err(|error| error.or_no_such("node", &args.node))?;
    let describe = |task: &str, volume: &str| {
        let hostname = &before.description.hostname;
        if volume.contains("{{") {
            return format!(
                "task {task} leaves a volume on {hostname}, because its name depends on the node or the task"
            );
        }
        format!(
            "task {task} stays on {hostname} until volume {volume} has been copied; see `meshctl service ps`"
        )
    };
    let notes = match args.availability.as_deref() {
        // If the notes about local volumes cannot be computed, drain the node without printing them.
        Some("drain") => {
            let path = format!("/mesh/v1/nodes/{}/immovable-data", before.id);
            let notes = [
                volume_notes(&before, client, describe).await,
                client.http().get(&path).await,
            ];
            notes.into_iter().flatten().flatten().collect()
        }
        _ => Vec::new(),
    };
    update_spec(&before.id, client, |spec| apply(args, spec)).await?;
    for line in &notes {
        output.note(line);
    }
    match &args.role {
        Some(role) if *role != before.spec.role && !args.detach => {
            wait_for_role(&before, &args.node, Role::parse(role), client, output).await?;
        }
        _ => {}
    }
    Ok(output.line(&args.node)?)
}

fn apply(args: &UpdateArgs, spec: &mut NodeSpec) -> Result<(), CliError> {
    if let Some(availability) = &args.availability {
        spec.availability.clone_from(availability);
    }
    if let Some(role) = &args.role {
        spec.role.clone_from(role);
    }
    for key in &args.label_rm {
        if spec.labels.remove(key).is_none() {
            return Err(CliError::Usage(format!(
                "key {key} doesn't exist in node's labels"
            )));
        }
    }
    spec.labels.extend(args.label_add.iter().cloned());
    Ok(())
}
