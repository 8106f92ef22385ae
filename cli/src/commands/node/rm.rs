//! The `meshctl node rm` command.

use std::cell::RefCell;

use clap::Args;

use crate::client::Client;
use crate::commands::for_each::for_each;
use crate::commands::volume::locations::volume_notes;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl node rm`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl node rm n3\n  meshctl node rm --force n3")]
pub struct RmArgs {
    /// Node names or IDs
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    /// Force remove a node from the swarm, such as a manager that is permanently lost or a node with the only copy of a volume
    #[arg(short, long)]
    force: bool,
}

/// Removes each node from the swarm and prints its name. Warns about local volumes whose data stays on a removed node.
pub async fn run(args: &RmArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let warnings = &RefCell::new(Vec::new());
    let result = for_each(&args.nodes, output, |name| async move {
        // The volumes are looked up only for warnings, so remove the node even if the lookup fails.
        let notes = abandoned_volumes(name, client).await.unwrap_or_default();
        client
            .remove_node(name, args.force)
            .await
            .map_err(|error| error.or_no_such("node", name))?;
        warnings.borrow_mut().extend(notes);
        Ok(())
    })
    .await;
    warnings.take().iter().for_each(|warning| output.note(warning));
    result
}

async fn abandoned_volumes(name: &str, client: &Client) -> Result<Vec<String>, CliError> {
    let describe = |task: &str, volume: &str| {
        format!(
            "warning: volume {volume} stays on {name}; task {task} waits for it, or starts empty if it has node scope"
        )
    };
    volume_notes(&client.node(name).await?, client, describe).await
}
