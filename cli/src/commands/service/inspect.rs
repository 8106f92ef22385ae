//! The `meshctl service inspect` command.

use std::collections::BTreeMap;

use clap::Args;
use jiff::Timestamp;
use mesh_api::engine::filter::Filters;

use super::pretty::pretty;
use crate::client::Client;
use crate::commands::inspect::inspect;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl service inspect`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl service inspect web --pretty\n  meshctl service inspect web --format '{{range .Endpoint.VirtualIPs}}{{.Addr}} {{end}}'"
)]
pub struct InspectArgs {
    /// Service names or IDs
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
    /// Format output as 'json' or using a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Print the information in a human friendly format
    #[arg(long, conflicts_with = "format")]
    pretty: bool,
}

/// Prints the details of each service as JSON, with a template, or as text with `--pretty`.
pub async fn run(args: &InspectArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    if !args.pretty {
        let (services, format) = (&args.services, args.format.as_deref());
        return inspect("services", "service", services, format, client, output).await;
    }
    let networks = client.networks(&Filters::default()).await?;
    let names: BTreeMap<_, _> = networks
        .into_iter()
        .map(|network| (network.id, network.name))
        .collect();
    let mut failed = false;
    for name in &args.services {
        match client.service_with_defaults(name).await {
            Ok(service) => output.raw(&pretty(&service, &names, Timestamp::now()))?,
            Err(error) if error.is_not_found() => {
                output.note(&error.or_no_such("service", name).to_string());
                failed = true;
            }
            Err(error) => return Err(error),
        }
    }
    if failed {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}
