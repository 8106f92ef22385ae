//! The `meshctl route` command.

use clap::Subcommand;
use mesh_api::route::{RouteReport, RouteSummary};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::text::printable;

/// Subcommands of `meshctl route`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List routes with their backends and certificates, and report the nodes whose gateway fails
    #[command(
        alias = "list",
        after_help = "Filters: service, host\n\nExamples:\n  meshctl route ls\n  meshctl route ls --filter host=shop.example.com"
    )]
    Ls(ListArgs),
}

const FIELDS: &[(&str, &str)] = &[
    ("Route", "ROUTE"),
    ("Scheme", "SCHEME"),
    ("Service", "SERVICE"),
    ("Port", "PORT"),
    ("Backends", "BACKENDS"),
    ("Certificate", "CERTIFICATE"),
    ("Options", "OPTIONS"),
    ("Status", "STATUS"),
];

/// Runs the selected subcommand of `meshctl route`.
pub async fn run(Verb::Ls(args): Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let filters = args.filters();
    filters
        .check(&["service", "host"])
        .map_err(|error| CliError::Usage(error.to_string()))?;
    let report: RouteReport = client.http().get("/mesh/v1/routes").await?;
    report
        .warnings
        .iter()
        .for_each(|warning| output.note(&format!("WARNING: {}", printable(warning))));
    let is_wanted = |it: &RouteSummary| {
        filters.any("service", |name| *name == it.service)
            && filters.any("host", |host| {
                it.route.split('/').next() == Some(&host.to_ascii_lowercase())
            })
    };
    let row = |RouteSummary {
                   route,
                   scheme,
                   service,
                   port,
                   backends,
                   certificate,
                   options,
                   status,
               }| {
        let (port, backends) = (port.to_string(), backends.to_string());
        Row::new(
            FIELDS,
            [
                route,
                scheme,
                service,
                port,
                backends,
                certificate,
                options.join(","),
                status,
            ],
        )
    };
    let rows = report.routes.into_iter().filter(is_wanted).map(row).collect();
    let columns = &[
        "Route",
        "Scheme",
        "Service",
        "Port",
        "Backends",
        "Certificate",
        "Options",
        "Status",
    ];
    Listing {
        fields: FIELDS,
        columns,
        rows,
    }
    .show(&args, output)
}
