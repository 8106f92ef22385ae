//! The `meshctl swarm leave` command.

use clap::Args;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl swarm leave`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl swarm leave\n  meshctl swarm leave --force")]
pub struct LeaveArgs {
    /// Force this node to leave the swarm, even if it is a manager or has the only copy of a volume
    #[arg(short, long)]
    force: bool,
}

/// Makes the connected node leave the cluster.
pub async fn run(args: &LeaveArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    client.leave(args.force).await?;
    Ok(output.line("Node left the swarm.")?)
}
