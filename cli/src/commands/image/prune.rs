//! The `meshctl image prune` command.

use clap::Args;

use super::rm::line;
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::text::decimal_size;
use crate::prompt::confirm;

/// Arguments of `meshctl image prune`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl image prune\n  meshctl image prune --all --force")]
pub struct PruneArgs {
    /// Remove all unused images, not just dangling ones
    #[arg(short, long)]
    all: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
}

/// Removes unused images after confirmation, and prints them with the reclaimed disk space.
pub async fn run(args: &PruneArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let which = if args.all {
        "images without at least one task associated to them"
    } else {
        "dangling images"
    };
    if !args.force && !confirm(&format!("WARNING! This will remove all {which}."), output)? {
        return Ok(());
    }
    let pruned = client.prune_images(args.all).await?;
    let removals = pruned.images_deleted.unwrap_or_default();
    if !removals.is_empty() {
        output.line("Deleted Images:")?;
        removals
            .iter()
            .try_for_each(|removal| output.line(&line(removal, "untagged", "deleted")))?;
        output.line("")?;
    }
    output.line(&format!(
        "Total reclaimed space: {}",
        decimal_size(pruned.space_reclaimed)
    ))?;
    if pruned.space_reclaimed == 0 && removals.iter().any(|removal| !removal.deleted.is_empty()) {
        output
            .note("No space was reclaimed, because other images still use all layers of the deleted images.");
    }
    Ok(())
}
