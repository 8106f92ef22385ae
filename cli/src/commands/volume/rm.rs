//! The `meshctl volume rm` command.

use clap::Args;
use mesh_api::mesh::ClusterVolume;
use mesh_api::percent_encode;
use serde_json::Value;

use super::locations::{copies, nodes_of};
use crate::client::Client;
use crate::commands::for_each::for_each;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl volume rm`.
#[derive(Debug, Args)]
#[command(
    after_help = "Without --node or --cluster, only the copy on the connected node is removed.\n\n\
        Examples:\n  meshctl volume rm data\n  meshctl volume rm --node n2 data\n  meshctl volume rm --cluster data"
)]
pub struct RmArgs {
    /// Volume names
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Do not fail if a volume does not exist
    #[arg(short, long)]
    force: bool,
    /// Remove the copy on this node instead. Can be repeated. Requires a connection to a manager
    #[arg(long, value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    node: Vec<String>,
    /// Remove the copies on all nodes, including stale ones. Requires a connection to a manager
    #[arg(long, conflicts_with = "node")]
    cluster: bool,
}

/// Removes the selected copies of each volume, and prints its name.
pub async fn run(args: &RmArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    if args.cluster || !args.node.is_empty() {
        let listed = copies(client).await?;
        listed.failures.iter().for_each(|it| output.note(it));
        let mut hostnames = Vec::new();
        for node in &args.node {
            hostnames.push(client.node(node).await?.description.hostname);
        }
        let selected: Vec<_> = listed
            .volumes
            .into_iter()
            .filter(|it| args.cluster || hostnames.contains(&it.node))
            .collect();
        return for_each(&args.volumes, output, |name| {
            remove_copies(name, &selected, args.force, client)
        })
        .await;
    }
    for_each(&args.volumes, output, |name| {
        remove_own_copy(name, args.force, client)
    })
    .await
}

/// Removes the connected node's copy. If it has none, fails with the nodes that do, even with `force`.
async fn remove_own_copy(name: &str, force: bool, client: &Client) -> Result<(), CliError> {
    let missing = match client.remove_volume(name, false).await {
        Err(error @ CliError::Daemon { status: 404, .. }) => error,
        outcome => return outcome,
    };
    // A worker cannot list the other nodes' volumes.
    let listed = copies(client).await.unwrap_or_default();
    match &nodes_of(name, &listed.volumes)[..] {
        [] if force => Ok(()),
        [] => Err(missing),
        nodes => Err(CliError::Failed(format!(
            "volume {name} is not on this node, but on {}; to remove it there, add `--node {}`, or --cluster for all \
             copies",
            nodes.join(", "),
            nodes[0]
        ))),
    }
}

/// Removes the `selected` copies of the volume `name`. Removes none if one of them is known to be in use or unreachable.
pub async fn remove_copies(
    name: &str,
    selected: &[ClusterVolume],
    force: bool,
    client: &Client,
) -> Result<(), CliError> {
    for copy in selected.iter().filter(|it| it.name == name) {
        let obstacle = match &copy.tasks[..] {
            _ if copy.status == "unreachable" => "that node does not respond".to_owned(),
            [] => continue,
            tasks => format!("it is in use by {}", tasks.join(", ")),
        };
        return Err(CliError::Failed(format!(
            "cannot remove volume {name} from {}: {obstacle}",
            copy.node
        )));
    }
    let nodes = nodes_of(name, selected);
    if nodes.is_empty() && !force {
        return Err(CliError::Failed(format!(
            "no selected node lists a volume {name}; see `meshctl volume ls --cluster`"
        )));
    }
    for node in nodes {
        let path = format!(
            "/mesh/v1/volumes/{}?node={}",
            percent_encode(name),
            percent_encode(node)
        );
        let removed = client.http().delete::<Value>(&path).await;
        removed
            .map_err(|error| CliError::Failed(format!("cannot remove volume {name} from {node}: {error}")))?;
    }
    Ok(())
}
