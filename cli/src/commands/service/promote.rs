//! The `meshctl service promote` command.

use clap::Args;
use serde::de::IgnoredAny;

use super::flags::WaitFlags;
use super::wait::{ServiceChange, wait_for_service};
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl service promote`.
#[derive(Debug, Args)]
#[command(
    after_help = "The service keeps its canary settings for the next update.\n\nExamples:\n  meshctl service promote web"
)]
pub struct PromoteArgs {
    /// Service name or ID
    service: String,
    #[command(flatten)]
    wait: WaitFlags,
}

/// Continues the service's update past its canary, and waits for it unless `--detach` is set.
pub async fn run(args: &PromoteArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let name = &args.service;
    let service = client
        .service(name)
        .await
        .map_err(|error| error.or_no_such("service", name))?;
    client
        .http()
        .post::<IgnoredAny>(&format!("/mesh/v1/services/{}/promote", service.id), &())
        .await?;
    output.line(name)?;
    wait_for_service(&ServiceChange::of(&service, name), args.wait, client, output).await
}
