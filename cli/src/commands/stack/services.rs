//! The `meshctl stack services` command.

use clap::Args;

use super::name::{StackName, with_stack};
use crate::client::Client;
use crate::commands::service::list_services;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::ListArgs;

/// Arguments of `meshctl stack services`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl stack services shop\n  meshctl stack services shop --format '{{.Name}} {{.Replicas}}'"
)]
pub struct ServicesArgs {
    #[command(flatten)]
    stack: StackName,
    #[command(flatten)]
    list: ListArgs,
}

/// Lists the services of the stack, sorted by name.
pub async fn run(args: &ServicesArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let stack = &args.stack.find()?;
    let services = client.services(&with_stack(args.list.filters(), stack)).await?;
    if services.is_empty() {
        output.note(&format!("Nothing found in stack: {stack}"));
        return Ok(());
    }
    list_services(services, &args.list, output)
}
