//! The `meshctl service rebalance` command.

use clap::Args;

use super::flags::WaitFlags;
use super::wait::{ServiceChange, Waiter};
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl service rebalance`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl service rebalance web\n  meshctl service rebalance --parallelism 2 web api"
)]
pub struct RebalanceArgs {
    /// Service names or IDs
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
    /// Maximum number of tasks moved simultaneously. Each replacement starts on the new node before the old task stops
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    parallelism: u32,
    #[command(flatten)]
    wait: WaitFlags,
}

/// Rebalances each service in turn, waiting for it to converge unless `--detach` is set.
pub async fn run(args: &RebalanceArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    for name in &args.services {
        let service = client.service(name).await.map_err(|error| error.or_no_such("service", name))?;
        client.rebalance_service(&service.id, args.parallelism).await?;
        output.line(name)?;
        let change = ServiceChange { rebalance: true, ..ServiceChange::of(&service, name) };
        if !args.wait.detach {
            // Do not use `wait_for_service` here. It returns `Ok` after Ctrl-C, so the loop would continue with the
            // next service.
            Waiter::new(args.wait, client, output).wait(&[change]).await?;
        }
    }
    Ok(())
}
