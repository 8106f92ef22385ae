//! The `meshctl volume prune` command.

use clap::Args;
use mesh_api::engine::filter::Filters;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::key_value;
use crate::prompt::confirm;

/// Arguments of `meshctl volume prune`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl volume prune --all --force")]
pub struct PruneArgs {
    /// Remove all unused volumes, not just anonymous ones
    #[arg(short, long)]
    all: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Provide filter values, such as label=tier=back
    #[arg(long = "filter", value_name = "KEY=VALUE", value_parser = key_value)]
    filters: Vec<(String, String)>,
}

/// Removes unused volumes after confirmation, and prints their names and the reclaimed disk space.
pub async fn run(args: &PruneArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let what = if args.all {
        "all volumes"
    } else {
        "anonymous volumes"
    };
    let warning = format!(
        "WARNING! This will remove {what} not used by at least one task on this node.\n\
         Volumes that a service may need are kept, except for stale copies."
    );
    if !args.force && !confirm(&warning, output)? {
        return Err(CliError::Failed("volume prune has been cancelled".to_owned()));
    }
    let mut filters = Filters::default();
    for (name, value) in &args.filters {
        filters.add(name, value);
    }
    if args.all {
        filters.add("all", "true");
    }
    let pruned = client.prune_volumes(&filters).await?;
    if !pruned.volumes_deleted.is_empty() {
        output.line("Deleted Volumes:")?;
        for name in &pruned.volumes_deleted {
            output.line(name)?;
        }
        output.line("")?;
    }
    Ok(output.line(&format!(
        "Total reclaimed space: {}",
        size(pruned.space_reclaimed)
    ))?)
}

/// Formats a size in bytes with decimal units, such as `1.5kB`.
fn size(bytes: u64) -> String {
    let units = [("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1000)];
    match units.into_iter().find(|(_, unit)| bytes >= *unit) {
        Some((name, unit)) => format!("{}.{}{name}", bytes / unit, bytes % unit * 10 / unit),
        None => format!("{bytes}B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_use_decimal_units() {
        let sizes = [0, 999, 1500, 12_345_678, 2_000_000_000].map(size);
        assert_eq!(sizes, ["0B", "999B", "1.5kB", "12.3MB", "2.0GB"]);
    }
}
