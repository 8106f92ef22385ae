//! The `meshctl doctor` command, which adds active tests to the list of problems.

use clap::Args;
use jiff::Timestamp;
use mesh_api::mesh::{PathRoute, PeerPath};
use mesh_api::status::{NodePaths, Status};

use super::status::{self, ONLY_THIS_NODE, describe_problem};
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::text::{plural, printable, short_duration};

/// Arguments of `meshctl doctor`.
#[derive(Debug, Args)]
#[command(
    after_help = "This lists the problems of `meshctl status` after it has tested the network path between every pair of \
         nodes and the ports of the gateway. On a worker, it checks only that worker. The exit status is 1 if something \
         is broken. Advice does not count.\n\nExamples:\n  meshctl doctor\n  meshctl doctor --paths\n  meshctl doctor \
         --paths --format '{{.From}} {{.To}} {{.Path}} {{.Endpoint}}'"
)]
pub struct DoctorArgs {
    /// Format output as 'json' or using a Go template. With --paths, the template applies to each path
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Check only this node and its network paths, without contacting a manager
    #[arg(long)]
    local: bool,
    /// Print a table of the network paths between the nodes. The problems go to standard error
    #[arg(long)]
    paths: bool,
}

const FIELDS: &[(&str, &str)] = &[
    ("From", "FROM"),
    ("To", "TO"),
    ("MTU", "MTU"),
    ("RoundTrip", "ROUND TRIP"),
    ("Encryption", "ENCRYPTION"),
    ("Status", "STATUS"),
    ("Version", "VERSION"),
    ("Path", "PATH"),
    ("Encrypted", "ENCRYPTED"),
    ("Endpoint", "ENDPOINT"),
];
const COLUMNS: &[&str] = &[
    "From",
    "Version",
    "To",
    "Path",
    "RoundTrip",
    "MTU",
    "Encrypted",
    "Status",
];

/// Prints what is wrong, or that nothing is. Fails if something is broken.
pub async fn run(args: &DoctorArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let status: Status = if args.local {
        client.http().get("/mesh/v1/diagnostics").await?
    } else {
        status::fetch(client, "diagnostics").await?
    };
    let now = Timestamp::now();
    let problems: String = status
        .problems
        .iter()
        .map(|it| describe_problem(it, usize::MAX, now))
        .collect();
    if args.paths {
        let rows = status
            .paths
            .iter()
            .flat_map(|node| node.paths.iter().map(|path| row(node, path)))
            .collect();
        let list = ListArgs {
            format: args.format.clone(),
            ..ListArgs::default()
        };
        Listing {
            fields: FIELDS,
            columns: COLUMNS,
            rows,
        }
        .show(&list, output)?;
        problems.lines().for_each(|line| output.note(line));
    } else if let Some(format) = &args.format {
        status::print_formatted(&status, format, output)?;
    } else {
        output.raw(&problems)?;
        if status.broken() == 0 {
            let nodes = plural(status.paths.len() as u64, "node");
            let paths = plural(
                status.paths.iter().map(|it| it.paths.len() as u64).sum(),
                "network path",
            );
            output.line(&format!("Checked {nodes} and {paths}, and found no problems."))?;
        }
    }
    if status.cluster.is_none() && !args.local {
        output.note(ONLY_THIS_NODE);
    }
    status::verdict(&status)
}

fn row(node: &NodePaths, path: &PeerPath) -> Row {
    let encryption = path
        .encrypted
        .map_or("-", |agreed| if agreed { "up" } else { "down" });
    let status = match path.route {
        _ if !path.problems.is_empty() => "problem",
        PathRoute::Unknown if path.round_trip == 0 => "unknown",
        _ => "ok",
    };
    let cells = [
        node.hostname.as_str(),
        &path.describe_peer(),
        &path.mtu_text(),
        &short_duration(path.round_trip),
        encryption,
        status,
        &node.engine_version,
        &path.route_text(),
        path.encrypted_text(),
        &path.endpoint,
    ];
    Row::new(FIELDS, cells.map(printable))
}
