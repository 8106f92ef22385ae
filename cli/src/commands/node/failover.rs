//! The `meshctl node failover` command.

use std::collections::BTreeSet;

use clap::Args;
use jiff::Timestamp;
use mesh_api::mesh::{Failover, FailoverData};
use mesh_api::percent_encode;

use crate::client::Client;
use crate::commands::backup::restore::replace_lost;
use crate::commands::volume::transfer::wait_for_named_services;
use crate::error::CliError;
use crate::output::Output;
use crate::output::text::ago;
use crate::prompt;

/// Arguments of `meshctl node failover`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl node failover n2\n  meshctl node failover --force n2")]
pub struct FailoverArgs {
    /// The lost node. The writes that only it has are given up
    node: String,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Exit without waiting for the services to run again
    #[arg(short, long)]
    detach: bool,
}

/// Continues from the standbys and backups of a lost node's data. Fails if some data has neither.
pub async fn run(args: &FailoverArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let path = format!("/mesh/v1/nodes/{}/failover", percent_encode(&args.node));
    let plan: Failover = client.http().get(&path).await?;
    let node = &plan.node;
    if plan.data.is_empty() {
        return Ok(output.line(&format!("Node {node} has no data that a service needs."))?);
    }
    show(&plan, output)?;
    if plan.data.iter().all(|it| it.time.is_empty()) {
        return check_complete(&plan);
    }
    let warning = format!("The services continue without the writes that only {node} has.");
    if !args.force && !prompt::confirm(&warning, output)? {
        return Err(CliError::Failed(
            "nothing was changed; add --force to skip the question".to_owned(),
        ));
    }
    if !args.force && client.http().get::<Failover>(&path).await? != plan {
        return Err(CliError::Failed(
            "nothing was changed, because other standbys or backups are available now; run the command again"
                .to_owned(),
        ));
    }
    let done: Failover = client.http().post(&path, &()).await?;
    if done != plan {
        show(&done, output)?;
    }
    restore_backups(&done, client, output).await?;
    let (recovered, lost): (Vec<_>, Vec<_>) = done.data.iter().partition(|it| !it.time.is_empty());
    let services = Vec::from_iter(&services_of(&recovered) - &services_of(&lost));
    wait_for_named_services(&services, args.detach, client, output).await?;
    output.line(&format!(
        "If {node} returns, its tasks stop and it keeps its data as stale copies. Otherwise, run `meshctl node rm {node}`."
    ))?;
    check_complete(&done)
}

/// Restores the data that has only a backup. One failure does not keep the other data from being restored.
async fn restore_backups(done: &Failover, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut failed = Vec::new();
    let from_backup = |it: &&FailoverData| it.standby.is_empty() && !it.time.is_empty();
    for data in done.data.iter().filter(from_backup) {
        // A task needs all its data on one node.
        let is_related = |other: &&FailoverData| other.services.iter().any(|it| data.services.contains(it));
        let standby = done
            .data
            .iter()
            .filter(is_related)
            .find(|it| !it.standby.is_empty());
        let target = standby.map_or("", |it| &it.standby);
        if let Err(error) = replace_lost(&data.backup_name, &data.place, target, client, output).await {
            failed.push(format!("cannot restore {}: {error}", data.place));
        }
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(failed.join("; ")))
}

fn services_of(data: &[&FailoverData]) -> BTreeSet<String> {
    data.iter().flat_map(|it| &it.services).cloned().collect()
}

fn show(plan: &Failover, output: &mut Output) -> Result<(), CliError> {
    for FailoverData {
        place, standby, time, ..
    } in &plan.data
    {
        let age = || ago(time, Timestamp::now());
        output.line(&match (standby.as_str(), time.as_str()) {
            (_, "") => format!("{place}: no standby and no backup"),
            ("", _) => format!("{place}: the backup of {}", age()),
            (_, _) => format!("{place}: the standby on {standby} of {}", age()),
        })?;
    }
    for warning in &plan.warnings {
        output.note(&format!("warning: {warning}"));
    }
    Ok(())
}

fn check_complete(plan: &Failover) -> Result<(), CliError> {
    let lost: Vec<_> = plan
        .data
        .iter()
        .filter(|it| it.time.is_empty())
        .map(|it| it.place.as_str())
        .collect();
    if lost.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "the tasks of {} keep waiting for {}; `meshctl status` lists any older copies",
        lost.join(", "),
        plan.node
    )))
}
