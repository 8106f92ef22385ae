//! The `meshctl swarm join-token` command.

use clap::{Args, ValueEnum};

use crate::client::{Client, Rotate};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl swarm join-token`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl swarm join-token worker\n  meshctl swarm join-token -q worker\n  meshctl swarm join-token --rotate worker"
)]
pub struct JoinTokenArgs {
    /// Role of the nodes that join with the token
    #[arg(value_enum)]
    role: Role,
    /// Rotate the join token, which invalidates the old token
    #[arg(long)]
    rotate: bool,
    /// Only display token
    #[arg(short, long)]
    quiet: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Role {
    Worker,
    Manager,
}

/// Prints the join command for a role, or only the token with `--quiet`. With `--rotate`, first rotates the token.
pub async fn run(args: &JoinTokenArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let manager = args.role == Role::Manager;
    let role = if manager { "manager" } else { "worker" };
    if args.rotate {
        let swarm = client.swarm().await?;
        let rotate = Rotate {
            worker: !manager,
            manager,
            unlock_key: false,
        };
        client
            .update_swarm(swarm.version.index, &swarm.spec, rotate)
            .await?;
        if !args.quiet {
            output.line(&format!("Successfully rotated {role} join token.\n"))?;
        }
    }
    if args.quiet {
        return Ok(output.line(&token(client, manager).await?)?);
    }
    output.line(&format!(
        "To add a {role} to this swarm, run the following command:\n"
    ))?;
    Ok(output.line(&format!("    {}\n", join_command(client, manager).await?))?)
}

/// Returns the join token for a manager or a worker.
pub async fn token(client: &Client, manager: bool) -> Result<String, CliError> {
    let tokens = client.swarm().await?.join_tokens.ok_or_else(|| {
        CliError::Failed("permission denied: reading join tokens requires the admin role".to_owned())
    })?;
    Ok(if manager { tokens.manager } else { tokens.worker })
}

/// Returns the `meshctl swarm join` command line for joining through the connected manager, as a manager or a worker.
pub async fn join_command(client: &Client, manager: bool) -> Result<String, CliError> {
    let token = token(client, manager).await?;
    let swarm = client.info().await?.swarm;
    let node = client.node(&swarm.node_id).await?;
    let addr = node.manager_status.map_or_default(|status| status.addr);
    Ok(format!("meshctl swarm join --token {token} {addr}"))
}
