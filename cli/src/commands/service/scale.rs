//! The `meshctl service scale` command.

use clap::Args;
use mesh_api::engine::service::Service;

use super::flags::WaitFlags;
use super::flags::scale::set_replicas;
use super::wait::{ServiceChange, wait_for_services};
use crate::client::{Client, ImageOptions};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl service scale`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl service scale web=5\n  meshctl service scale web=5 api=2")]
pub struct ScaleArgs {
    /// Service names with their desired number of replicas, such as web=5
    #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = target)]
    targets: Vec<(String, u64)>,
    #[command(flatten)]
    wait: WaitFlags,
}

fn target(text: &str) -> Result<(String, u64), String> {
    let (name, number) = text
        .split_once('=')
        .filter(|(name, _)| !name.is_empty())
        .ok_or_else(|| format!("invalid scale specifier '{text}': expected SERVICE=REPLICAS"))?;
    let number = number
        .parse()
        .map_err(|_| format!("invalid replicas value {number}: expected a number"))?;
    Ok((name.to_owned(), number))
}

/// Scales the services, then waits for them to converge unless `--detach` is set. If the daemon refuses to scale a
/// service, prints the error, continues with the other services and fails at the end.
pub async fn run(args: &ScaleArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut scaled = Vec::new();
    let mut failed = false;
    for (name, replicas) in &args.targets {
        match scale(name, *replicas, client, output).await {
            Ok(service) => {
                output.line(&format!("{name} scaled to {replicas}"))?;
                scaled.push((service, name));
            }
            Err(error) => failed |= report(name, error, output)?,
        }
    }
    let changes: Vec<_> = scaled
        .iter()
        .map(|(service, name)| ServiceChange::of(service, name))
        .collect();
    wait_for_services(&changes, args.wait, client, output).await?;
    if failed {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}

/// Prints the error from scaling the service `name`, and returns `Ok(true)` to mark the command as failed. Returns
/// connection errors as `Err` instead, because they would affect the remaining services too.
fn report(name: &str, error: CliError, output: &mut Output) -> Result<bool, CliError> {
    if matches!(
        error,
        CliError::Unreachable { .. } | CliError::ConnectionLost { .. }
    ) {
        return Err(error);
    }
    output.note(&format!("{name}: {error}"));
    Ok(true)
}

/// Scales one service and returns its state from before the update.
async fn scale(name: &str, replicas: u64, client: &Client, output: &mut Output) -> Result<Service, CliError> {
    let service = client
        .service(name)
        .await
        .map_err(|error| error.or_no_such("service", name))?;
    let mut spec = service.spec.clone();
    set_replicas(spec.mode.get_or_insert_default(), replicas, "scale")?;
    for warning in client
        .update_service(
            &service.id,
            service.version.index,
            &spec,
            &ImageOptions::default(),
        )
        .await?
    {
        output.note(&warning);
    }
    Ok(service)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scale_argument_is_parsed_into_service_and_replica_count() {
        assert_eq!(target("web=5"), Ok(("web".to_owned(), 5)));
        for bad in ["web", "=5", "web=", "web=x", "web=-1"] {
            assert!(target(bad).is_err(), "{bad}");
        }
    }
}
