//! The `meshctl ps` command.

use clap::Args;
use jiff::Timestamp;
use mesh_api::engine::container::{ContainerPort, ContainerSummary};
use mesh_api::human::human_duration;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::text::{ellipsis, short_id, short_image};

/// Arguments of `meshctl ps`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl ps\n  meshctl --node n2 ps -a\n  meshctl ps --filter name=web -q"
)]
pub struct LsArgs {
    /// Show all containers (default shows just running)
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    list: ListArgs,
}

const FIELDS: &[(&str, &str)] = &[
    ("ID", "CONTAINER ID"),
    ("Image", "IMAGE"),
    ("Command", "COMMAND"),
    ("RunningFor", "CREATED"),
    ("Status", "STATUS"),
    ("Ports", "PORTS"),
    ("Names", "NAMES"),
    ("State", "STATE"),
    ("Labels", "LABELS"),
];

/// Maximum number of characters in the COMMAND column, unless `--no-trunc` is set.
const COMMAND_MAX: usize = 20;

/// Lists the containers on the node, newest first.
pub async fn run(args: &LsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let found = client.containers(&args.list.filters(), args.all).await?;
    let now = Timestamp::now().as_second();
    let rows = found
        .into_iter()
        .map(|container| row(container, args.list.no_trunc, now))
        .collect();
    let columns = &["ID", "Image", "Command", "RunningFor", "Status", "Ports", "Names"];
    Listing {
        fields: FIELDS,
        columns,
        rows,
    }
    .show(&args.list, output)
}

fn row(container: ContainerSummary, no_trunc: bool, now: i64) -> Row {
    let names: Vec<_> = container
        .names
        .iter()
        .map(|name| name.trim_start_matches('/'))
        .collect();
    let labels: Vec<_> = container
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let command = if no_trunc {
        container.command
    } else {
        ellipsis(&container.command, COMMAND_MAX)
    };
    Row::new(
        FIELDS,
        [
            if no_trunc {
                container.id
            } else {
                short_id(&container.id)
            },
            if no_trunc {
                container.image
            } else {
                short_image(&container.image).to_owned()
            },
            format!("\"{command}\""),
            format!("{} ago", human_duration(now.saturating_sub(container.created))),
            container.status,
            ports(container.ports),
            names.join(","),
            container.state,
            labels.join(","),
        ],
    )
    .with_labels(container.labels)
}

/// Sorts ports and formats them like `443/tcp, 0.0.0.0:8080->80/tcp`.
fn ports(mut all: Vec<ContainerPort>) -> String {
    all.sort_by_key(|port| (port.public_port, port.private_port, port.protocol.clone()));
    let text = |port: ContainerPort| {
        let target = format!("{}/{}", port.private_port, port.protocol);
        let ip = if port.ip.contains(':') {
            format!("[{}]", port.ip)
        } else {
            port.ip
        };
        if port.public_port == 0 {
            target
        } else {
            format!("{ip}:{}->{target}", port.public_port)
        }
    };
    all.into_iter().map(text).collect::<Vec<_>>().join(", ")
}
