//! The `meshctl network connect` and `meshctl network disconnect` commands.

use std::net::{Ipv4Addr, Ipv6Addr};

use clap::Args;
use serde_json::json;

use crate::client::Client;
use crate::error::CliError;

/// Arguments of `meshctl network connect`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl network connect --alias db app_default postgres")]
pub struct ConnectArgs {
    /// Network name or ID
    network: String,
    /// Container name or ID
    container: String,
    /// Add a network-scoped alias for the container
    #[arg(long, value_name = "NAME")]
    alias: Vec<String>,
    /// IPv4 address of the container
    #[arg(long, value_name = "ADDRESS")]
    ip: Option<Ipv4Addr>,
    /// IPv6 address of the container
    #[arg(long, value_name = "ADDRESS")]
    ip6: Option<Ipv6Addr>,
}

/// Arguments of `meshctl network disconnect`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl network disconnect app_default postgres")]
pub struct DisconnectArgs {
    /// Network name or ID
    network: String,
    /// Container name or ID
    container: String,
    /// Force the container to disconnect
    #[arg(short, long)]
    force: bool,
}

/// Connects a container to a network.
pub async fn connect(args: &ConnectArgs, client: &Client) -> Result<(), CliError> {
    let addresses = json!({"IPv4Address": args.ip, "IPv6Address": args.ip6});
    let endpoint = json!({"Aliases": args.alias, "IPAMConfig": addresses});
    let body = json!({"Container": args.container, "EndpointConfig": endpoint});
    client.change_connection(&args.network, "connect", &body).await
}

/// Disconnects a container from a network.
pub async fn disconnect(args: &DisconnectArgs, client: &Client) -> Result<(), CliError> {
    let body = json!({"Container": args.container, "Force": args.force});
    client.change_connection(&args.network, "disconnect", &body).await
}
