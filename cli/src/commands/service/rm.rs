//! The `meshctl service rm` command.

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::ServiceSpec;

use super::wait::wait_converged;
use crate::client::Client;
use crate::commands::for_each::for_each;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl service rm`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl service rm web")]
pub struct RmArgs {
    /// Service names or IDs
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

/// Removes the services, then waits up to two seconds for every node to apply the removal to its load balancer and DNS.
pub async fn run(args: &RmArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let removed = for_each(&args.services, output, |name| async move {
        client
            .remove_service(name)
            .await
            .map_err(|error| error.or_no_such("service", name))
    })
    .await;
    let converged = wait_converged(client, output).await;
    check_remaining_routes(client, output).await;
    removed.and(converged)
}

/// Calls [`warn_about_missing_auth`] for the services that remain after a removal, if the daemon lists them.
pub async fn check_remaining_routes(client: &Client, output: &mut Output) {
    if let Ok(services) = client.services(&Filters::default()).await {
        let specs: Vec<_> = services.iter().map(|it| &it.spec).collect();
        for warning in ServiceSpec::missing_auth_warnings(&specs) {
            output.note(&warning);
        }
    }
}
