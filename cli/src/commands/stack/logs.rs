//! The `meshctl stack logs` command.

use clap::Args;
use mesh_api::engine::filter::Filters;

use super::name::{stack_name, with_stack};
use crate::client::{Client, percent_encode};
use crate::commands::logs::{LogFlags, previous, print};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl stack logs`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl stack logs shop\n  meshctl stack logs -f --tail 10 shop")]
pub struct LogsArgs {
    /// Name of the stack
    #[arg(value_name = "STACK", value_parser = stack_name)]
    stack: String,
    #[command(flatten)]
    flags: LogFlags,
}

/// Prints the logs of all services in the stack.
pub async fn run(
    LogsArgs { stack, flags }: &LogsArgs,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    if flags.previous {
        let tasks = client.tasks(&with_stack(Filters::default(), stack)).await?;
        if tasks.is_empty() {
            return Err(CliError::Failed(format!("nothing found in stack: {stack}")));
        }
        return previous::print_ended(flags, stack, &tasks, client, output).await;
    }
    print(flags, &flags.path(&format!("/mesh/v1/stacks/{}", percent_encode(stack))), client, output).await
}
