//! The `meshctl volume ls` command.

use clap::Args;
use jiff::Timestamp;
use mesh_api::engine::volume::Volume;
use mesh_api::mesh::{ClusterVolume, ClusterVolumes};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::natural_order::natural_order;
use crate::output::text::since;

/// Arguments of `meshctl volume ls`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl volume ls\n  meshctl volume ls --filter dangling=true -q\n  meshctl volume ls --cluster"
)]
pub struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
    /// List the volumes of all nodes, with their status, tasks and last backup. Requires a connection to a manager
    #[arg(long, conflicts_with = "filters")]
    cluster: bool,
}

const FIELDS: &[(&str, &str)] = &[
    ("Name", "VOLUME NAME"),
    ("Driver", "DRIVER"),
    ("Scope", "SCOPE"),
    ("Mountpoint", "MOUNTPOINT"),
    ("Labels", "LABELS"),
    ("CreatedAt", "CREATED AT"),
];

const CLUSTER_FIELDS: &[(&str, &str)] = &[
    ("Name", "VOLUME NAME"),
    ("Node", "NODE"),
    ("Driver", "DRIVER"),
    ("Scope", "SCOPE"),
    ("Tasks", "TASKS"),
    ("Status", "STATUS"),
    ("LastBackup", "LAST BACKUP"),
    ("StaleSince", "STALE SINCE"),
];

/// Lists volumes, sorted by name.
pub async fn run(args: &LsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    if args.cluster {
        let ClusterVolumes {
            volumes, warnings, ..
        } = client.http().get("/mesh/v1/volumes").await?;
        for warning in &warnings {
            output.note(warning);
        }
        let mut columns = vec!["Name", "Node", "Driver", "Scope", "Tasks", "Status"];
        columns.extend(
            volumes
                .iter()
                .any(|it| !it.last_backup.is_empty())
                .then_some("LastBackup"),
        );
        columns.extend(
            volumes
                .iter()
                .any(|it| !it.stale_since.is_empty())
                .then_some("StaleSince"),
        );
        let age = |time: &str| {
            if time.is_empty() {
                String::new()
            } else {
                since(time, Timestamp::now())
            }
        };
        let row = |it: ClusterVolume| {
            let (backup, stale) = (age(&it.last_backup), age(&it.stale_since));
            Row::new(
                CLUSTER_FIELDS,
                [
                    it.name,
                    it.node,
                    it.driver,
                    it.scope,
                    it.tasks.join(","),
                    it.status,
                    backup,
                    stale,
                ],
            )
        };
        let (columns, rows) = (&columns, volumes.into_iter().map(row).collect());
        return Listing {
            fields: CLUSTER_FIELDS,
            columns,
            rows,
        }
        .show(&args.list, output);
    }
    let mut volumes = client.volumes(&args.list.filters()).await?;
    volumes.sort_by(|one, other| natural_order(&one.name, &other.name));
    let rows = volumes.into_iter().map(row).collect();
    Listing {
        fields: FIELDS,
        columns: &["Driver", "Name"],
        rows,
    }
    .show(&args.list, output)
}

fn row(volume: Volume) -> Row {
    let labels: Vec<_> = volume
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let cells = [
        volume.name,
        volume.driver,
        volume.scope,
        volume.mountpoint,
        labels.join(","),
        volume.created_at,
    ];
    Row::new(FIELDS, cells).with_labels(volume.labels)
}
