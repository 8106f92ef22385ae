//! The `meshctl backup ls` command, and the selection of one cluster's snapshots.

use std::collections::BTreeSet;

use clap::Args;
use jiff::Timestamp;
use mesh_api::backup::{BackupSnapshot, BackupStatus, RepositoryAccess};

use super::access::RepositoryFlags;
use super::{BACKUPS, backup_id, describe_settings, status};
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::text::{ago, printable, since};

/// Arguments of `meshctl backup ls`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl backup ls\n  meshctl backup ls --volume shop_data\n  meshctl backup ls --env-file backup.env"
)]
pub struct LsArgs {
    /// A repository to list instead of the cluster's. The node need not be in a cluster
    repository: Option<String>,
    #[command(flatten)]
    access: RepositoryFlags,
    /// List the backups of this cluster, if several share the repository
    #[arg(long, value_name = "ID")]
    cluster_id: Option<String>,
    /// List only the backups that contain this volume or directory
    #[arg(long, value_name = "NAME")]
    volume: Option<String>,
    /// Format output as 'table', 'table TEMPLATE' or 'json', or using a Go template, such as '{{.ID}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

const FIELDS: &[(&str, &str)] = &[
    ("ID", "BACKUP"),
    ("Created", "CREATED"),
    ("Status", "STATUS"),
    ("Images", "IMAGES"),
    ("Volumes", "VOLUMES"),
];
const COLUMNS: &[&str] = &["ID", "Created", "Status", "Images", "Volumes"];

/// Returns the snapshots of one cluster, oldest first. They come from the repository `access`, or else from the cluster's.
///
/// Fails if the repository `access` has several clusters and none is `selected`.
pub async fn snapshots(
    access: Option<&RepositoryAccess>,
    selected: Option<&str>,
    client: &Client,
    output: &mut Output,
) -> Result<Vec<BackupSnapshot>, CliError> {
    let path = format!("{BACKUPS}/snapshots");
    let (mut all, own): (Vec<BackupSnapshot>, _) = match access {
        Some(access) => (client.http().post(&path, access).await?, None),
        None => (client.http().get(&path).await?, Some(client.swarm().await?.id)),
    };
    let ids: BTreeSet<_> = all.iter().map(|it| it.cluster_id.clone()).collect();
    let describe = |id: &String| {
        let last = all
            .iter()
            .rfind(|it| it.cluster_id == *id)
            .map_or("", |it| &it.time);
        format!("{} (last backup {})", printable(id), ago(last, Timestamp::now()))
    };
    let clusters = ids.iter().map(describe).collect::<Vec<_>>().join(", ");
    let choice =
        format!("the repository has backups of these clusters: {clusters}; select one with --cluster-id");
    let wanted = match (selected, own) {
        _ if ids.is_empty() => return Ok(all),
        (Some(id), _) if ids.contains(id) => id.to_owned(),
        (None, Some(own)) => own,
        (None, None) if ids.len() == 1 => return Ok(all),
        _ => return Err(CliError::Failed(choice)),
    };
    if !ids.contains(&wanted) {
        output.note(&format!("this cluster has no backup yet, but {choice}"));
    }
    all.retain(|it| it.cluster_id == wanted);
    Ok(all)
}

/// Returns whether `snapshot` holds the volume or directory `name`, or one node's copy of it. `NAME@HOSTNAME` matches the
/// copies of all nodes that have had this hostname.
pub fn has_volume(snapshot: &BackupSnapshot, name: &str) -> bool {
    let rest = snapshot.name.strip_prefix(name.trim_end_matches('/'));
    has_data(snapshot) && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('@'))
}

fn has_data(snapshot: &BackupSnapshot) -> bool {
    matches!(snapshot.kind.as_str(), "volume" | "directory")
}

/// Lists the backups, newest first.
pub async fn run(args: LsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let is_foreign = args.repository.is_some() || args.access != RepositoryFlags::default();
    let access = is_foreign
        .then(|| args.access.read(args.repository, false, output))
        .transpose()?;
    let status = if is_foreign {
        None
    } else {
        Some(status(client).await?)
    };
    if let Some(status) = status.as_ref().filter(|_| args.format.is_none()) {
        output.line(&format!(
            "{}{}\n",
            describe_settings(status),
            describe_runs(status)
        ))?;
    }
    let all = snapshots(access.as_ref(), args.cluster_id.as_deref(), client, output).await?;
    let running = status.and_then(|it| it.running).map(|it| it.started_at);
    let mut runs: Vec<_> = all.chunk_by(|one, other| one.time == other.time).rev().collect();
    runs.retain(|run| {
        args.volume
            .as_ref()
            .is_none_or(|name| run.iter().any(|it| has_volume(it, name)))
    });
    let row = |run: &[BackupSnapshot]| {
        let (time, of_kind) = (&run[0].time, |kind| run.iter().filter(move |it| it.kind == kind));
        let state = match run.iter().any(|it| it.ends_complete_run) {
            _ if run[0].is_in_future => "future",
            true => "complete",
            false if running.as_ref() == Some(time) => "running",
            false => "partial",
        };
        let volumes = run
            .iter()
            .filter(|it| has_data(it))
            .map(|it| it.name.as_str())
            .collect::<Vec<_>>()
            .join(", ");
        let images = of_kind("image").count().to_string();
        Row::new(
            FIELDS,
            [
                backup_id(time),
                since(time, Timestamp::now()),
                state.to_owned(),
                images,
                volumes,
            ],
        )
    };
    Listing {
        fields: FIELDS,
        columns: COLUMNS,
        rows: runs.into_iter().map(row).collect(),
    }
    .show(
        &ListArgs {
            format: args.format,
            ..ListArgs::default()
        },
        output,
    )
}

/// Returns a line for the run in progress, and for each error of the last run.
fn describe_runs(status: &BackupStatus) -> String {
    let running = status
        .running
        .iter()
        .map(|run| format!("\nBackup {} is running.", backup_id(&run.started_at)));
    let failed = status.last_run.iter().flat_map(|run| {
        run.errors.iter().map(|error| {
            format!(
                "\nBackup {} has failed: {}",
                backup_id(&run.started_at),
                printable(error)
            )
        })
    });
    running.chain(failed).collect()
}
