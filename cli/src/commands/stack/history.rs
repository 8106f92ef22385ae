//! The `meshctl stack history` command.

use clap::Args;
use jiff::Timestamp;
use mesh_api::mesh::{RolloutReason, RolloutState, StackRevision, StackStatus};

use super::name::{StackName, stack_path};
use super::outcome::describe_revisions;
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::text::{ago, image_build};

/// Arguments of `meshctl stack history`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl stack history shop\n  meshctl stack history --format '{{.Revision}} {{.Secrets}} {{.Configs}}' shop"
)]
pub struct HistoryArgs {
    #[command(flatten)]
    stack: StackName,
    /// Format output as 'table', 'table TEMPLATE' or 'json', or using a Go template, such as '{{.Revision}} {{.Commit}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

const FIELDS: &[(&str, &str)] = &[
    ("Revision", "REVISION"),
    ("CreatedSince", "CREATED"),
    ("CreatedAt", "CREATED AT"),
    ("User", "USER"),
    ("Commit", "COMMIT"),
    ("Status", "STATUS"),
    ("Images", "IMAGES"),
    ("Secrets", "SECRETS"),
    ("Configs", "CONFIGS"),
];

/// Lists the kept revisions, oldest first. Then names the services that differ from the current one.
pub async fn run(args: HistoryArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let name = args.stack.find()?;
    let status: StackStatus = client.http().get(&stack_path(&name)).await?;
    let Some(current) = status.revisions.last().map(|it| it.number) else {
        return Err(CliError::Failed(format!(
            "stack {name} has no revisions; only `meshctl stack deploy` records them"
        )));
    };
    let row = |it: &StackRevision| {
        let state = match status.state {
            _ if it.is_removal => "removed",
            _ if it.was_abandoned => "abandoned",
            _ if it.number != current => "replaced",
            _ if status.is_stopped => "stopped",
            RolloutState::InProgress | RolloutState::Monitoring => "in progress",
            RolloutState::Held => "held",
            RolloutState::Complete => "running",
            RolloutState::Failed if status.reason == Some(RolloutReason::Superseded) => "modified",
            RolloutState::Failed => "failed",
        };
        Row::new(
            FIELDS,
            [
                it.number.to_string(),
                ago(&it.created_at, Timestamp::now()),
                it.created_at.clone(),
                it.user.clone(),
                it.commit.clone(),
                it.restores
                    .map_or(state.to_owned(), |number| format!("{state} (restores {number})")),
                it.images
                    .iter()
                    .map(|image| image_build(image))
                    .collect::<Vec<_>>()
                    .join(", "),
                it.secret_names.join(", "),
                it.config_names.join(", "),
            ],
        )
    };
    let columns = &["Revision", "CreatedSince", "User", "Commit", "Status", "Images"];
    Listing {
        fields: FIELDS,
        columns,
        rows: status.revisions.iter().map(row).collect(),
    }
    .show(
        &ListArgs {
            format: args.format,
            ..ListArgs::default()
        },
        output,
    )?;
    for service in status
        .services
        .iter()
        .filter(|it| !status.is_stopped && (it.is_modified || it.state != RolloutState::Complete))
    {
        let difference = if service.is_modified {
            format!("; its settings differ from revision {current}")
        } else {
            String::new()
        };
        output.note(&format!("{}{difference}", describe_revisions(service)));
    }
    Ok(())
}
