//! The `meshctl network prune` command.

use clap::Args;
use mesh_api::engine::filter::Filters;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::key_value;
use crate::prompt::confirm;

/// Arguments of `meshctl network prune`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl network prune --force --filter until=24h")]
pub struct PruneArgs {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Provide filter values, such as until=24h or label=tier=back
    #[arg(long = "filter", value_name = "KEY=VALUE", value_parser = key_value)]
    filters: Vec<(String, String)>,
}

/// Removes unused networks after confirmation, and prints their names.
pub async fn run(args: &PruneArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let warning =
        "WARNING! This will remove all custom networks not used by at least one service or container.";
    if !args.force && !confirm(warning, output)? {
        return Err(CliError::Failed("network prune has been cancelled".to_owned()));
    }
    let mut filters = Filters::default();
    for (name, value) in &args.filters {
        filters.add(name, value);
    }
    let deleted = client.prune_networks(&filters).await?.networks_deleted;
    if !deleted.is_empty() {
        output.line(&format!("Deleted Networks:\n{}\n", deleted.join("\n")))?;
    }
    Ok(())
}
