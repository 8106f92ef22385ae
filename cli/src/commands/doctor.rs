//! `meshctl doctor`: what is wrong between the nodes.

use clap::Args;
use mesh_api::mesh::{Checkup, PeerPath};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::text::{plural, printable, short_duration};

/// `meshctl doctor`
#[derive(Debug, Args)]
#[command(
    after_help = "A manager checks each pair of nodes, a worker its own paths. Problems give exit status 1."
)]
pub struct DoctorArgs {
    /// Format output: 'json' or a Go template such as '{{.From}} {{.To}} {{.MTU}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Check the paths of this node alone; needs no other manager
    #[arg(long)]
    local: bool,
}

const OF_NODE: &str = "/mesh/v1/checkup";
const OF_CLUSTER: &str = "/mesh/v1/cluster/checkup";

const FIELDS: &[(&str, &str)] = &[
    ("From", "FROM"),
    ("To", "TO"),
    ("MTU", "MTU"),
    ("RoundTrip", "ROUND TRIP"),
    ("Encryption", "ENCRYPTION"),
    ("Status", "STATUS"),
];
const COLUMNS: &[&str] = &["From", "To", "MTU", "RoundTrip", "Encryption", "Status"];

/// Lists the paths, and then the problems on standard error.
pub async fn run(args: &DoctorArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let local = args.local || !client.info().await?.swarm.control_available;
    let (mut rows, mut problems) = (Vec::new(), Vec::new());
    let mut checkups = match client.http().json_lines(if local { OF_NODE } else { OF_CLUSTER }).await {
        Err(CliError::Daemon { status: 503, message }) if !local => {
            problems.push(format!("only this node's paths were checked: {message}"));
            client.http().json_lines(OF_NODE).await?
        }
        answer => answer?,
    };
    while let Some(Checkup { node, problems: own, advice, paths, .. }) = checkups.next().await? {
        for advice in advice {
            output.note(&printable(&format!("WARNING: {node}: {advice}")));
        }
        problems.extend(own.iter().map(|problem| format!("{node}: {problem}")));
        for path in paths {
            problems
                .extend(path.problems.iter().map(|problem| format!("{node} to {}: {problem}", peer(&path))));
            rows.push(row(&node, &path));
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

fn peer(path: &PeerPath) -> String {
    if path.peer.is_empty() { path.address.clone() } else { format!("{} ({})", path.peer, path.address) }
}

fn row(node: &str, path: &PeerPath) -> Row {
    let mtu = if path.mtu == 0 { "-".to_owned() } else { path.mtu.to_string() };
    let encryption = path.encrypted.map_or("-", |agreed| if agreed { "up" } else { "down" });
    let status = if path.problems.is_empty() { "ok" } else { "problem" };
    Row::new(
        FIELDS,
        [node, &peer(path), &mtu, &short_duration(path.round_trip), encryption, status].map(printable),
    )
}
