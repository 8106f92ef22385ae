//! The `meshctl node ps` command.

use clap::Args;

use super::node_reference;
use crate::client::Client;
use crate::commands::task_list::{TaskArgs, list_tasks};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl node ps`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl node ps\n  meshctl node ps n2 --filter desired-state=running")]
pub struct PsArgs {
    /// Node names or IDs, or 'self' for the current node
    #[arg(default_value = "self", hide_default_value = true, value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    tasks: TaskArgs,
}

/// Lists the tasks on the given nodes. If a node does not exist, prints an error and continues with the other nodes.
/// The command then fails at the end.
pub async fn run(args: &PsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut filters = args.tasks.filters(client).await?;
    let mut found = false;
    let mut missing = false;
    for name in &args.nodes {
        let id = node_reference(name, client).await?;
        match client.node(&id).await {
            Ok(node) => {
                filters.add("node", &node.id);
                found = true;
            }
            Err(error) if error.is_not_found() => {
                output.note(&error.or_no_such("node", name).to_string());
                missing = true;
            }
            Err(error) => return Err(error),
        }
    }
    if found {
        list_tasks(&filters, &args.tasks, client, output).await?;
    }
    if missing {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}
