//! The `meshctl stack stop` and `meshctl stack start` commands.

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_api::mesh::StackSwitch;
use serde_json::Value;

use super::name::{StackName, stack_name, stack_path, with_stack};
use super::project::read_status;
use crate::client::Client;
use crate::commands::service::flags::WaitFlags;
use crate::commands::service::wait::{ServiceChange, wait_for_services};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl stack stop`.
#[derive(Debug, Args)]
#[command(
    after_help = "The services, revisions and data stay. `meshctl stack start` or a deployment starts the stack again.\
                  \n\nExamples:\n  meshctl stack stop staging"
)]
pub struct StopArgs {
    /// Name of the stack
    #[arg(value_name = "STACK", value_parser = stack_name)]
    stack: String,
    #[command(flatten)]
    wait: WaitFlags,
}

/// Arguments of `meshctl stack start`.
#[derive(Debug, Args)]
#[command(after_help = "No job runs again.\n\nExamples:\n  meshctl stack start staging")]
pub struct StartArgs {
    #[command(flatten)]
    stack: StackName,
    #[command(flatten)]
    wait: WaitFlags,
}

/// Stops the services of a stack, and waits for the end of their tasks unless `--detach` is set.
pub async fn stop(args: StopArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    change(&args.stack, "stop", "Stopping", args.wait, client, output).await
}

/// Starts the services of a stopped stack, and waits for them unless `--detach` is set.
pub async fn start(args: StartArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    change(
        &args.stack.find()?,
        "start",
        "Starting",
        args.wait,
        client,
        output,
    )
    .await
}

/// Posts to the endpoint `action` of `stack`, and prints each changed service after `verb`.
async fn change(
    stack: &str,
    action: &str,
    verb: &str,
    wait: WaitFlags,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    read_status(stack, client).await?;
    let services = client.services(&with_stack(Filters::default(), stack)).await?;
    let StackSwitch {
        services: changed,
        warnings,
    } = client
        .http()
        .post(&format!("{}/{action}", stack_path(stack)), &Value::Null)
        .await?;
    for name in &changed {
        output.line(&format!("{verb} service {name}"))?;
    }
    for warning in &warnings {
        output.note(&format!("warning: {warning}"));
    }
    if changed.is_empty() {
        output.note(&format!("Stack {stack} has no service to {action}."));
    }
    let awaited: Vec<_> = services
        .iter()
        .filter(|it| changed.contains(&it.spec.name))
        .map(|it| ServiceChange::of(it, &it.spec.name))
        .collect();
    wait_for_services(
        &awaited,
        WaitFlags {
            quiet: wait.quiet || !output.interactive,
            ..wait
        },
        client,
        output,
    )
    .await
}
