//! The `meshctl doctor` command, which diagnoses network problems between nodes.

use clap::Args;
use mesh_api::mesh::{Diagnostics, PathRoute, PeerPath};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::text::{plural, printable, short_duration};

/// Arguments of `meshctl doctor`.
#[derive(Debug, Args)]
#[command(
    after_help = "On a manager, this checks the network path between every pair of nodes. On a worker, it checks \
         only the paths from that worker. The exit status is 1 if a problem is found. A relayed path is only a \
         warning.\n\nExamples:\n  meshctl doctor\n  meshctl doctor --format '{{.From}} {{.To}} {{.Path}} {{.Endpoint}}'"
)]
pub struct DoctorArgs {
    /// Format output as 'json' or using a Go template, such as '{{.From}} {{.To}} {{.MTU}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Check only the network paths from this node, without contacting a manager
    #[arg(long)]
    local: bool,
}

const NODE_ENDPOINT: &str = "/mesh/v1/diagnostics";
const CLUSTER_ENDPOINT: &str = "/mesh/v1/cluster/diagnostics";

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
const COLUMNS: &[&str] = &["From", "Version", "To", "Path", "RoundTrip", "MTU", "Encrypted", "Status"];

/// Prints a table of the network paths between nodes, then each problem to standard error. Fails if there is any
/// problem.
pub async fn run(args: &DoctorArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let local = args.local || !client.info().await?.swarm.control_available;
    let (mut rows, mut problems) = (Vec::new(), Vec::new());
    let mut reports =
        match client.http().json_lines(if local { NODE_ENDPOINT } else { CLUSTER_ENDPOINT }).await {
            Err(CliError::Daemon { status: 503, message, .. }) if !local => {
                problems.push(format!("only the network paths from this node were checked: {message}"));
                client.http().json_lines(NODE_ENDPOINT).await?
            }
            response => response?,
        };
    while let Some(Diagnostics { node, engine_version, problems: own, advice, paths, .. }) =
        reports.next().await?
    {
        for advice in advice {
            output.note(&printable(&format!("WARNING: {node}: {advice}")));
        }
        problems.extend(own.iter().map(|problem| format!("{node}: {problem}")));
        for path in paths {
            problems
                .extend(path.problems.iter().map(|problem| format!("{node} to {}: {problem}", peer(&path))));
            rows.push(row(&node, &engine_version, &path));
        }
    }
    let list = ListArgs { format: args.format.clone(), ..ListArgs::default() };
    Listing { fields: FIELDS, columns: COLUMNS, rows }.show(&list, output)?;
    for problem in &problems {
        output.note(&printable(problem));
    }
    match problems.len() {
        0 => Ok(()),
        count => Err(CliError::Failed(format!("{} found", plural(count as u64, "problem")))),
    }
}

/// Names the peer and its address. A number from 240.0.0.0/8 is internal, and appears only if the name is unknown.
fn peer(path: &PeerPath) -> String {
    if path.peer.is_empty() || path.address.starts_with("240.") {
        path.peer_name().to_owned()
    } else {
        format!("{} ({})", path.peer, path.address)
    }
}

fn row(node: &str, version: &str, path: &PeerPath) -> Row {
    let encryption = path.encrypted.map_or("-", |agreed| if agreed { "up" } else { "down" });
    let status = match path.route {
        _ if !path.problems.is_empty() => "problem",
        PathRoute::Unknown if path.round_trip == 0 => "unknown",
        _ => "ok",
    };
    let cells = [
        node,
        &peer(path),
        &path.mtu_text(),
        &short_duration(path.round_trip),
        encryption,
        status,
        version,
        &path.route_text(),
        path.encrypted_text(),
        &path.endpoint,
    ];
    Row::new(FIELDS, cells.map(printable))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assigned_number_is_shown_only_without_name() {
        let shown = |name: &str| {
            peer(&PeerPath { peer: name.into(), address: "240.0.0.1".into(), ..PeerPath::default() })
        };
        assert_eq!([shown("n2"), shown("")], ["n2", "240.0.0.1"]);
    }
}
