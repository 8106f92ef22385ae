//! The `meshctl service rebalance` command.

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::Service;

use super::flags::WaitFlags;
use super::wait::{ServiceChange, follow};
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl service rebalance`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl service rebalance\n  meshctl service rebalance web\n  meshctl service rebalance --parallelism 2 web api"
)]
pub struct RebalanceArgs {
    /// Service names or IDs [default: all services whose tasks can move]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Maximum number of tasks moved simultaneously. Each replacement starts on the new node before the old task stops
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    parallelism: u32,
    #[command(flatten)]
    wait: WaitFlags,
}

/// Rebalances each service in turn, waiting for it to converge unless `--detach` is set.
pub async fn run(args: &RebalanceArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut names = args.services.clone();
    if names.is_empty() {
        let mut replicated = Filters::default();
        replicated.add("mode", "replicated");
        for Service {
            spec,
            service_status,
            update_status,
            ..
        } in client.services(&replicated).await?
        {
            // The command would wait for ever for a service that cannot converge.
            if update_status.is_some_and(|it| !it.state.ends_with("completed")) {
                output.note(&format!("skipping {}: its update is not finished", spec.name));
            } else if service_status.is_some_and(|it| it.running_tasks < it.desired_tasks) {
                output.note(&format!("skipping {}: not all its tasks are running", spec.name));
            } else {
                names.push(spec.name);
            }
        }
        names.sort();
    }
    for name in &names {
        let service = client
            .service(name)
            .await
            .map_err(|error| error.or_no_such("service", name))?;
        match client.rebalance_service(&service.id, args.parallelism).await {
            Err(CliError::Daemon {
                status: 400 | 409,
                message,
                ..
            }) if args.services.is_empty() => {
                output.note(&format!("skipping {name}: {message}"));
                continue;
            }
            started => started?,
        }
        output.line(name)?;
        let change = ServiceChange {
            rebalance: true,
            ..ServiceChange::of(&service, name)
        };
        if !args.wait.detach {
            // Do not use `wait_for_service` here. It returns `Ok` after Ctrl-C, so the loop would continue with the
            // next service.
            follow(&[change], args.wait, client, output).await?;
        }
    }
    Ok(())
}
