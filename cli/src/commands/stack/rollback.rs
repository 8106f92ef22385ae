//! The `meshctl stack rollback` command.

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_api::mesh::StackRolledBack;
use mesh_api::percent_encode;

use super::name::{stack_name, with_stack};
use crate::client::Client;
use crate::commands::service::flags::WaitFlags;
use crate::commands::service::wait::{ServiceChange, wait_for_services};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl stack rollback`.
#[derive(Debug, Args)]
#[command(
    after_help = "Undoes the last `meshctl stack deploy` that changed a service. Jobs, such as migrations, are \
                        neither undone nor run again. Network policy stays unchanged.\
                        \n\nExamples:\n  meshctl stack rollback shop"
)]
pub struct RollbackArgs {
    /// Name of the stack
    #[arg(value_name = "STACK", value_parser = stack_name)]
    stack: String,
    #[command(flatten)]
    wait: WaitFlags,
}

/// Rolls back all services of the stack's last deployment at once, and waits for them unless `--detach` is set.
pub async fn run(args: &RollbackArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let services = client.services(&with_stack(Filters::default(), &args.stack)).await?;
    if services.is_empty() {
        return Err(CliError::NoSuch { kind: "stack", name: args.stack.clone() });
    }
    let path = format!("/mesh/v1/stacks/{}/rollback", percent_encode(&args.stack));
    let done: StackRolledBack = client.http().post(&path, &()).await?;
    done.warnings.iter().for_each(|warning| output.note(warning));
    let mut changes = Vec::new();
    for service in services.iter().filter(|service| done.services.contains(&service.id)) {
        output.line(&format!("Rolling back service {}", service.spec.name))?;
        changes.push(ServiceChange { rollback: true, ..ServiceChange::of(service, &service.spec.name) });
    }
    wait_for_services(&changes, args.wait, client, output).await
}
