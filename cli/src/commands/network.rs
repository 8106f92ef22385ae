//! The `meshctl network` command.

mod connect;
mod create;
mod ls;
mod prune;

use clap::{Args, Subcommand};

use crate::client::Client;
use crate::commands::for_each::for_each;
use crate::commands::inspect::inspect;
use crate::error::CliError;
use crate::output::Output;

/// Subcommands of `meshctl network`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Connect a container to a local network of the node's Docker Engine
    Connect(connect::ConnectArgs),
    /// Disconnect a container from a local network of the node's Docker Engine
    Disconnect(connect::DisconnectArgs),
    /// Create a network
    Create(Box<create::CreateArgs>),
    /// List networks
    #[command(alias = "list")]
    Ls(ls::LsArgs),
    /// Display detailed information on one or more networks
    Inspect(InspectArgs),
    /// Remove all unused networks
    Prune(prune::PruneArgs),
    /// Remove one or more networks
    #[command(alias = "remove", after_help = "Examples:\n  meshctl network rm back")]
    Rm {
        /// Network names or IDs
        #[arg(required = true, value_name = "NETWORK")]
        networks: Vec<String>,
        /// Do not fail if a network does not exist
        #[arg(short, long)]
        force: bool,
    },
}

/// Arguments of `meshctl network inspect`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl network inspect back\n  meshctl network inspect back --format '{{range .IPAM.Config}}{{.Subnet}}{{end}}'"
)]
pub struct InspectArgs {
    /// Network names or IDs
    #[arg(required = true, value_name = "NETWORK")]
    networks: Vec<String>,
    /// Format output as 'json' or using a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Runs the selected subcommand.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Create(args) => create::run(*args, client, output).await,
        Verb::Ls(args) => ls::run(&args, client, output).await,
        Verb::Inspect(args) => {
            inspect(
                "networks",
                "network",
                &args.networks,
                args.format.as_deref(),
                client,
                output,
            )
            .await
        }
        Verb::Connect(args) => connect::connect(&args, client).await,
        Verb::Disconnect(args) => connect::disconnect(&args, client).await,
        Verb::Prune(args) => prune::run(&args, client, output).await,
        Verb::Rm { networks, force } => {
            for_each(&networks, output, |name| async move {
                match client.remove_network(name).await {
                    Err(error) if force && error.is_not_found() => Ok(()),
                    result => result.map_err(|error| error.or_no_such("network", name)),
                }
            })
            .await
        }
    }
}
