//! The `meshctl stack config` command.

use clap::Args;

use super::files::FileFlags;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl stack config`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl stack config -c stack.yml -c production.yml\n  meshctl stack config -c stack.yml | meshctl stack deploy -c - shop"
)]
pub struct ConfigArgs {
    #[command(flatten)]
    files: FileFlags,
    /// Skip interpolation and output only merged config
    #[arg(long)]
    skip_interpolation: bool,
}

/// Merges the Compose files and prints the result as YAML.
pub fn run(args: &ConfigArgs, output: &mut Output) -> Result<(), CliError> {
    let files = args.files.open()?;
    let (compose, _) = files.read(files.context.dialect, !args.skip_interpolation)?;
    for warning in &compose.warnings {
        output.note(&format!("warning: {warning}"));
    }
    Ok(output.raw(&compose.to_yaml())?)
}
