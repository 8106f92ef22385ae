//! The `meshctl service rollback` command.

use clap::Args;
use mesh_api::engine::service::Service;

use super::flags::WaitFlags;
use super::wait::{ServiceChange, wait_for_service};
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl service rollback`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl service rollback web\n  meshctl service rollback --detach web")]
pub struct RollbackArgs {
    /// Service name or ID
    service: String,
    #[command(flatten)]
    wait: WaitFlags,
}

/// Rolls a service back to its previous spec.
pub async fn run(args: &RollbackArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let name = &args.service;
    let service = client
        .service(name)
        .await
        .map_err(|error| error.or_no_such("service", name))?;
    roll_back(&service, name, args.wait, false, client, output).await
}

/// Rolls back a service that the caller has already fetched, and prints the service's `name`. `flags` determines
/// whether to wait for the rollback to finish. `no_resolve` skips the check that the previous image exists.
pub async fn roll_back(
    service: &Service,
    name: &str,
    flags: WaitFlags,
    no_resolve: bool,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    for warning in client
        .roll_back_service(&service.id, service.version.index, &service.spec, no_resolve)
        .await?
    {
        output.note(&warning);
    }
    output.line(name)?;
    let change = ServiceChange {
        rollback: true,
        ..ServiceChange::of(service, name)
    };
    wait_for_service(&change, flags, client, output).await
}
