//! The `meshctl network create` command.

use clap::Args;
use mesh_api::engine::network::{Ipam, IpamConfig, NetworkCreate};

use crate::client::Client;
use crate::commands::unsupported::UnsupportedNetworkFlags;
use crate::error::CliError;
use crate::output::Output;
use crate::parse::label;

/// Arguments of `meshctl network create`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl network create back\n  meshctl network create -d overlay --subnet 10.9.0.0/24 --internal back\n  meshctl network create -o com.docker.network.driver.mtu=1400 back"
)]
pub struct CreateArgs {
    /// Network name
    name: String,
    /// Driver to manage the network; only overlay is supported
    #[arg(short, long, default_value = "overlay")]
    driver: String,
    /// Subnet in CIDR format, such as 10.9.0.0/24
    #[arg(long, value_name = "CIDR")]
    subnet: Option<String>,
    /// Allocate addresses only from this part of the subnet
    #[arg(long, value_name = "CIDR", requires = "subnet")]
    ip_range: Option<String>,
    /// Gateway address for the subnet
    #[arg(long, value_name = "ADDRESS")]
    gateway: Option<String>,
    /// Enable manual container attachment
    #[arg(long)]
    attachable: bool,
    /// Restrict external access to the network
    #[arg(long)]
    internal: bool,
    /// Create the routing-mesh network of the swarm
    #[arg(long)]
    ingress: bool,
    /// Set metadata on the network
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// Set driver specific options
    #[arg(short, long = "opt", value_name = "KEY=VALUE", value_parser = label)]
    opt: Vec<(String, String)>,
    /// Control the network's scope
    #[arg(long, value_name = "SCOPE", default_value = "", hide = true)]
    scope: String,
    #[command(flatten)]
    unsupported: UnsupportedNetworkFlags,
}

/// Creates the network and prints its ID.
pub async fn run(args: CreateArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    args.unsupported.check()?;
    let created = client.create_network(&request(args)).await?;
    if !created.warning.is_empty() {
        output.note(&format!("WARNING: {}", created.warning));
    }
    Ok(output.line(&created.id)?)
}

fn request(args: CreateArgs) -> NetworkCreate {
    let ranged = args.subnet.is_some() || args.gateway.is_some();
    let range = IpamConfig {
        subnet: args.subnet.unwrap_or_default(),
        ip_range: args.ip_range.unwrap_or_default(),
        gateway: args.gateway.unwrap_or_default(),
        ..IpamConfig::default()
    };
    NetworkCreate {
        name: args.name,
        driver: args.driver,
        scope: args.scope,
        ipam: ranged.then(|| Ipam {
            driver: "default".to_owned(),
            config: vec![range],
            ..Ipam::default()
        }),
        internal: args.internal,
        attachable: args.attachable,
        ingress: args.ingress,
        options: args.opt.into_iter().collect(),
        labels: args.label.into_iter().collect(),
        ..NetworkCreate::default()
    }
}
