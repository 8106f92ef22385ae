//! The `meshctl service run` command.

use clap::Args;

use super::flags::WaitFlags;
use super::wait::{ServiceChange, follow};
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl service run`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl service run backup\n  meshctl service run --detach shop_report")]
pub struct RunArgs {
    /// Name or ID of the job
    #[arg(value_name = "SERVICE")]
    service: String,
    /// Exit immediately instead of waiting for the result of the run
    #[arg(short, long)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
}

/// Starts a run of a job. Unless `--detach` is set, then waits for the run, and fails if the run does.
pub async fn run(args: &RunArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let name = &args.service;
    let service = client
        .service(name)
        .await
        .map_err(|error| error.or_no_such("service", name))?;
    let run = client.run_job(&service.id).await?.job_iteration.index;
    output.line(name)?;
    if args.detach {
        return Ok(());
    }
    let change = ServiceChange {
        run: Some(run),
        ..ServiceChange::of(&service, name)
    };
    // `wait_for_service` succeeds after Ctrl-C, which a script would mistake for a successful run.
    follow(
        &[change],
        WaitFlags {
            quiet: args.quiet,
            ..WaitFlags::default()
        },
        client,
        output,
    )
    .await
}
