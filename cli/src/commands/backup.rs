//! The `meshctl backup` commands, which manage the backups in a restic repository.

mod access;
mod ls;
pub mod restore;

use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_api::backup::{BackupContent, BackupRun, BackupSetup, BackupStatus};
use serde_json::Value;

use self::access::RepositoryFlags;
use super::swarm::upgrade::require_finalized;
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::text::{human_size, plural, printable};

const BACKUPS: &str = "/mesh/v1/backups";

/// Time between two requests for the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Time for which a waiting command tolerates that the cluster has no leader.
const OUTAGE_MAX: Duration = Duration::from_mins(1);

/// Subcommands of `meshctl backup`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Test a restic repository, and back up to it every night
    Setup(SetupArgs),
    /// List the backups
    #[command(visible_alias = "list")]
    Ls(ls::LsArgs),
    /// Back up now, and wait for the result
    #[command(after_help = "Examples:\n  meshctl backup run\n  meshctl backup run --check")]
    Run {
        /// Also read and verify all data in the repository
        #[arg(long)]
        check: bool,
    },
    /// Restore a volume or a directory, or the whole cluster on a new machine
    Restore(restore::RestoreArgs),
    /// Let a restored cluster replace its original
    #[command(after_help = "Examples:\n  meshctl backup confirm")]
    Confirm {
        /// Confirm even if the original's addresses respond, and give up whatever has not been restored
        #[arg(long)]
        force: bool,
    },
    /// Stop the backups and delete the credentials from the cluster. The repository stays
    #[command(after_help = "Examples:\n  meshctl backup disable")]
    Disable,
}

/// Arguments of `meshctl backup setup`.
#[derive(Debug, Args)]
#[command(
    after_help = "Without a repository, only the given settings change. The files that RESTIC_CACERT, \
        RESTIC_TLS_CLIENT_CERT and GOOGLE_APPLICATION_CREDENTIALS name are read here, and stored in the cluster. If the \
        storage is append-only, the command shows how another machine must delete old backups.\n\n\
        Examples:\n  meshctl backup setup --env-file backup.env s3:https://s3.example.com/backups/shop\n  \
        meshctl backup setup --env-file backup.env -o s3.bucket-lookup=dns\n  \
        meshctl backup setup --ssh-key backup.key sftp:backup@nas.example.com:shop\n  \
        meshctl backup setup --schedule '0 */6 * * *' --keep-monthly 12"
)]
pub struct SetupArgs {
    /// The restic repository, which is created if necessary [default: the one in --env-file]
    repository: Option<String>,
    #[command(flatten)]
    access: RepositoryFlags,
    /// Times of the backups, as a cron expression or 'manual' [default: 0 3 * * *]
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// Time zone of the schedule [default: UTC]
    #[arg(long, value_name = "ZONE")]
    schedule_timezone: Option<String>,
    /// Number of days whose last backup is kept [default: 7]
    #[arg(long, value_name = "N")]
    keep_daily: Option<u16>,
    /// Number of weeks whose last backup is kept [default: 4]
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u16>,
    /// Number of months whose last backup is kept [default: 6]
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u16>,
}

/// Runs a `meshctl backup` command.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Setup(args) => set_up(args, client, output).await,
        Verb::Ls(args) => ls::run(args, client, output).await,
        Verb::Run { check } => back_up(check, client, output).await,
        Verb::Restore(args) => restore::run(args, client, output).await,
        Verb::Confirm { force } => {
            client
                .http()
                .post::<Value>(&format!("{BACKUPS}/confirm?force={force}"), &Value::Null)
                .await?;
            output.line("This cluster now replaces its original. Backups, scheduled jobs, certificates and notifications resume.")?;
            Ok(output.line(&next_run(&status(client).await?))?)
        }
        Verb::Disable => {
            client.http().delete::<Value>(BACKUPS).await?;
            Ok(output.line("Backups are off. The repository has not been changed.")?)
        }
    }
}

/// Returns the settings and the progress of the backups. Fails if they are not set up.
pub async fn status(client: &Client) -> Result<BackupStatus, CliError> {
    client.http().get(BACKUPS).await
}

/// Polls the status until `outcome` returns a value. Keeps waiting while the leader changes.
async fn wait_for<T>(
    client: &Client,
    mut outcome: impl FnMut(BackupStatus) -> Option<T>,
) -> Result<T, CliError> {
    let mut seen_at = tokio::time::Instant::now();
    loop {
        match status(client).await.map(&mut outcome) {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => seen_at = tokio::time::Instant::now(),
            Err(CliError::Daemon { status: 503, .. }) if seen_at.elapsed() < OUTAGE_MAX => {}
            Err(error) => return Err(error),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the ID of the backup that began at `time`, such as `20270104T030000Z`.
fn backup_id(time: &str) -> String {
    time.replace(['-', ':'], "")
}

fn next_run(status: &BackupStatus) -> String {
    match status.next_run.as_str() {
        _ if status.is_rehearsal => "This cluster is a rehearsal, and writes no backups.".to_owned(),
        "" => "No backup is scheduled.".to_owned(),
        time => format!("The next backup starts at {time}."),
    }
}

fn describe_settings(status: &BackupStatus) -> String {
    let BackupStatus {
        repository,
        schedule,
        time_zone,
        keep_daily,
        keep_weekly,
        keep_monthly,
        ..
    } = status;
    let retention = match describe_pruning(status) {
        Some(text) => format!("none\n{text}"),
        None => format!("{keep_daily} daily, {keep_weekly} weekly, {keep_monthly} monthly"),
    };
    format!(
        "Repository: {}\nSchedule:   {schedule} ({time_zone})\nRetention:  {retention}\n{}",
        printable(repository),
        next_run(status)
    )
}

/// Lists the data that the next backup saves, and the data that it leaves out.
fn describe_contents(contents: &[BackupContent]) -> String {
    let describe = |BackupContent {
                        item,
                        size,
                        omission,
                        next,
                    }: &BackupContent| {
        let size = size.map_or_default(|it| format!(" ({})", human_size(it)));
        let reason = if omission.is_empty() {
            String::new()
        } else {
            format!(": {omission}")
        };
        let next = if next.is_empty() {
            String::new()
        } else {
            format!("; run {next}")
        };
        format!("\n  {}", printable(&format!("{item}{size}{reason}{next}")))
    };
    let list = |is_saved: bool| -> String {
        contents
            .iter()
            .filter(|it| it.omission.is_empty() == is_saved)
            .map(describe)
            .collect()
    };
    let left_out = Some(list(false))
        .filter(|it| !it.is_empty())
        .map(|it| format!("\nIt leaves out:{it}"));
    format!(
        "Each backup saves:\n  the cluster's state, and the images that no registry has{}{}",
        list(true),
        left_out.unwrap_or_default()
    )
}

/// Explains who deletes old backups, if the storage is append-only.
fn describe_pruning(status: &BackupStatus) -> Option<String> {
    (!status.prune_command.is_empty()).then(|| {
        format!(
            "The storage is append-only, so mesh deletes no old backups. Run this regularly on another machine that may\n\
             delete from the storage, while no backup is running:\n  {}",
            printable(&status.prune_command)
        )
    })
}

async fn set_up(args: SetupArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let has_repository = args.repository.is_some() || args.access != RepositoryFlags::default();
    let repository = has_repository
        .then(|| args.access.read(args.repository, true, output))
        .transpose()?;
    if repository
        .iter()
        .any(|it| !it.files.is_empty() || !it.options.is_empty())
    {
        require_finalized("a repository with files or options", client).await?;
    }
    let request = BackupSetup {
        repository,
        schedule: args.schedule,
        time_zone: args.schedule_timezone,
        keep_daily: args.keep_daily,
        keep_weekly: args.keep_weekly,
        keep_monthly: args.keep_monthly,
    };
    let status: BackupStatus = client.http().post(BACKUPS, &request).await?;
    output.line(&describe_settings(&status))?;
    output.line(&describe_contents(&status.contents))?;
    if has_repository {
        output.line(
            "To back up now, run `meshctl backup run`.\n\n\
             Store the repository's location, credentials and password OUTSIDE this cluster now, for example in a password\n\
             manager. mesh never shows them again, and nobody can restore a backup without them.",
        )?;
    }
    status
        .warnings
        .iter()
        .for_each(|warning| output.note(&format!("warning: {}", printable(warning))));
    Ok(())
}

async fn back_up(check: bool, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let BackupRun { number, .. } = client
        .http()
        .post(&format!("{BACKUPS}/run?check={check}"), &Value::Null)
        .await?;
    output.note("Waiting for the backup. It continues if you press Ctrl-C.");
    let ended = |status: BackupStatus| {
        Some((
            status.last_run.clone().filter(|run| run.number >= number)?,
            status,
        ))
    };
    let (run, status) = wait_for(client, ended).await?;
    let (volumes, images) = (
        plural(run.volumes.into(), "volume"),
        plural(run.images.into(), "image"),
    );
    let id = backup_id(&run.started_at);
    if run.errors.is_empty() {
        let added = human_size(run.added);
        output.line(&format!(
            "Saved backup {id}: the cluster's state, {volumes} and {images} ({added} of new data)."
        ))?;
        if let Some(text) = describe_pruning(&status) {
            output.note(&text);
        }
        return Ok(());
    }
    let errors: Vec<_> = run
        .errors
        .iter()
        .map(|error| format!("\n  {}", printable(error)))
        .collect();
    Err(CliError::Failed(format!(
        "backup {id} has failed, and has saved {volumes} and {images}:{}\n{}",
        errors.concat(),
        next_run(&status)
    )))
}
