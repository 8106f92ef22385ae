//! The `meshctl network ls` command.

use clap::Args;
use mesh_api::engine::network::Network;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::natural_order::natural_order;
use crate::output::text::short_id;

/// Arguments of `meshctl network ls`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl network ls\n  meshctl network ls --filter name=back -q")]
pub struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
}

const FIELDS: &[(&str, &str)] = &[
    ("ID", "NETWORK ID"),
    ("Name", "NAME"),
    ("Driver", "DRIVER"),
    ("Scope", "SCOPE"),
    ("Internal", "INTERNAL"),
    ("Subnet", "SUBNET"),
    ("Labels", "LABELS"),
    ("CreatedAt", "CREATED AT"),
];

/// Lists networks, sorted by name.
pub async fn run(args: &LsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut networks = client.networks(&args.list.filters()).await?;
    networks.sort_by(|one, other| natural_order(&one.name, &other.name));
    let rows = networks
        .into_iter()
        .map(|network| row(network, args.list.no_trunc))
        .collect();
    Listing {
        fields: FIELDS,
        columns: &["ID", "Name", "Driver", "Scope"],
        rows,
    }
    .show(&args.list, output)
}

fn row(network: Network, no_trunc: bool) -> Row {
    let labels: Vec<_> = network
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let subnets: Vec<_> = network
        .ipam
        .config
        .into_iter()
        .map(|config| config.subnet)
        .collect();
    Row::new(
        FIELDS,
        [
            if no_trunc {
                network.id
            } else {
                short_id(&network.id)
            },
            network.name,
            network.driver,
            network.scope,
            network.internal.to_string(),
            subnets.join(","),
            labels.join(","),
            network.created,
        ],
    )
    .with_labels(network.labels)
}
