//! The `meshctl swarm join` command.

use clap::Args;

use super::node_flags::NodeFlags;
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::prompt::read_secret;

/// Arguments of `meshctl swarm join`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl swarm join --token SWMTKN-1-… 192.0.2.11:2377\n  \
    meshctl swarm join --token SWMTKN-1-… manager.example.com\n  \
    meshctl swarm join --token SWMTKN-1-… '[2001:db8::11]:2377'\n  \
    meshctl swarm join --token - 192.0.2.11:2377 < token.txt"
)]
pub struct JoinArgs {
    /// Token for entry into the swarm. Use '-' to read the token from STDIN, so that it is not in the process list
    #[arg(long, value_name = "TOKEN")]
    token: String,
    #[command(flatten)]
    node: NodeFlags,
    /// DNS name, IPv4 address or IPv6 address of a manager. The node resolves a name again whenever it reconnects
    #[arg(value_name = "HOST:PORT")]
    remote: String,
}

/// Joins the cluster and prints whether the node joined as a manager or a worker.
pub async fn run(args: JoinArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let join_token = if args.token == "-" {
        read_secret("Join token: ", output)?
    } else {
        args.token
    };
    if join_token.is_empty() {
        return Err(CliError::Usage(
            "the join token is empty; run `meshctl swarm join-token ROLE` on a manager to display it"
                .to_owned(),
        ));
    }
    let request = args.node.join_request(args.remote, join_token);
    for warning in client.join(&request).await?.warnings {
        output.note(&format!("WARNING: {warning}"));
    }
    let manager = client.info().await?.swarm.control_available;
    let role = if manager { "manager" } else { "worker" };
    Ok(output.line(&format!("This node joined a swarm as a {role}."))?)
}
