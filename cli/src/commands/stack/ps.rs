//! The `meshctl stack ps` command.

use clap::Args;
use mesh_api::engine::filter::Filters;

use super::name::{StackName, with_stack};
use crate::client::Client;
use crate::commands::task_list::{TaskArgs, release_note, show_tasks};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl stack ps`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl stack ps shop\n  meshctl stack ps shop --filter desired-state=running -q"
)]
pub struct PsArgs {
    #[command(flatten)]
    stack: StackName,
    #[command(flatten)]
    tasks: TaskArgs,
}

/// Lists the tasks of the stack's services, then prints notes on their releases to standard error.
pub async fn run(args: &PsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let stack = &args.stack.find()?;
    let filters = with_stack(args.tasks.filters(client).await?, stack);
    let tasks = client.tasks(&filters).await?;
    if tasks.is_empty() {
        return Err(CliError::Failed(format!("nothing found in stack: {stack}")));
    }
    show_tasks(tasks, &args.tasks, client, output).await?;
    let services = client
        .services_with_obstacles(&with_stack(Filters::default(), stack))
        .await?;
    services
        .iter()
        .filter_map(release_note)
        .for_each(|note| output.note(&note));
    Ok(())
}
