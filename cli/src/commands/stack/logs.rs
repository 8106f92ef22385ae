//! The `meshctl stack logs` command.

use clap::Args;
use mesh_api::engine::filter::Filters;

use super::name::{StackName, stack_path, with_stack};
use crate::client::Client;
use crate::commands::logs::{LogFlags, previous, print};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl stack logs`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl stack logs shop\n  meshctl stack logs -f --tail 10 shop")]
pub struct LogsArgs {
    #[command(flatten)]
    stack: StackName,
    #[command(flatten)]
    flags: LogFlags,
}

/// Prints the logs of all services in the stack.
pub async fn run(
    LogsArgs { stack, flags }: &LogsArgs,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let stack = &stack.find()?;
    if flags.previous {
        let tasks = client.tasks(&with_stack(Filters::default(), stack)).await?;
        if tasks.is_empty() {
            return Err(CliError::Failed(format!("nothing found in stack: {stack}")));
        }
        return previous::print_ended(flags, stack, &tasks, client, output).await;
    }
    print(flags, &flags.path(&stack_path(stack)), client, output).await
}
