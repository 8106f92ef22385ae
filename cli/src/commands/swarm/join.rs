//! The `meshctl swarm join` command.

use clap::Args;
use mesh_api::engine::swarm::JoinRequest;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::prompt::read_secret;

/// Arguments of `meshctl swarm join`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl swarm join --token SWMTKN-1-… 192.0.2.11:2377\n  \
    meshctl swarm join --token SWMTKN-1-… manager.example.com\n  \
    meshctl swarm join --token SWMTKN-1-… '[2001:db8::11]:2377'\n  \
    meshctl swarm join --token - 192.0.2.11:2377 < token.txt")]
pub struct JoinArgs {
    /// Token for entry into the swarm. Use '-' to read the token from STDIN, so that it is not in the process list
    #[arg(long, value_name = "TOKEN")]
    token: String,
    #[arg(help = "Advertised address (format: <ip|interface>[:port])")]
    #[arg(long, value_name = "ADDRESS", default_value = "", hide_default_value = true)]
    advertise_addr: String,
    #[arg(help = "Listen address (format: <ip>[:port]) [default: 0.0.0.0:2377]")]
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "", hide_default_value = true)]
    listen_addr: String,
    /// Address or interface to use for data path traffic [default: the advertised address]
    #[arg(long, value_name = "ADDRESS", default_value = "", hide_default_value = true)]
    data_path_addr: String,
    /// Availability of the node
    #[arg(long, value_name = "AVAILABILITY", default_value = "active", value_parser = ["active", "pause", "drain"])]
    availability: String,
    /// Container runtime for the tasks of this node. 'auto' selects docker if a Docker Engine is reachable, and native
    /// otherwise [default: the value of meshd --runtime, or auto]
    #[arg(long, value_name = "RUNTIME", value_parser = ["auto", "docker", "native"])]
    runtime: Option<String>,
    /// DNS name, IPv4 address or IPv6 address of a manager. The node resolves a name again whenever it reconnects
    #[arg(value_name = "HOST:PORT")]
    remote: String,
}

/// Joins the cluster and prints whether the node joined as a manager or a worker.
pub async fn run(args: JoinArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let join_token = if args.token == "-" { read_secret("Join token: ", output)? } else { args.token };
    if join_token.is_empty() {
        return Err(CliError::Usage(
            "the join token is empty; run `meshctl swarm join-token ROLE` on a manager to display it"
                .to_owned(),
        ));
    }
    let request = JoinRequest {
        listen_addr: args.listen_addr,
        advertise_addr: args.advertise_addr,
        data_path_addr: args.data_path_addr,
        remote_addrs: vec![args.remote],
        join_token,
        availability: args.availability,
        runtime: args.runtime.unwrap_or_default(),
    };
    for warning in client.join(&request).await?.warnings {
        output.note(&format!("WARNING: {warning}"));
    }
    let manager = client.info().await?.swarm.control_available;
    let role = if manager { "manager" } else { "worker" };
    Ok(output.line(&format!("This node joined a swarm as a {role}."))?)
}
