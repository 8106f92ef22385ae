//! The `meshctl stack deploy` command.

use clap::{Args, ValueEnum};
use mesh_api::engine::content::{ConfigReference, ContentSpec, SecretReference};
use mesh_api::engine::service::{Service, ServiceSpec};
use mesh_api::policy::unknown_caller_warning;
use mesh_compose::{NAMESPACE_LABEL, ResolveImage};

use super::directories;
use super::plan::{Deployment, StackFlags, keep_image};
use super::rm::{RemovalOutcome, remove_services, wait_for_tasks};
use super::traffic::find_blocked;
use crate::client::{Client, ContentKind, ImageOptions};
use crate::commands::secret_config::version::find_downgrades;
use crate::commands::service::flags::WaitFlags;
use crate::commands::service::flags::secret_config::{ContentReference, find_ids};
use crate::commands::service::wait::{ServiceChange, wait_for_services};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl stack deploy`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl stack deploy -c stack.yml shop\n  meshctl stack deploy -c stack.yml -c production.yml --prune --detach=false shop\n  meshctl stack deploy -c compose.yaml --fill-volumes yes shop\n  meshctl stack deploy -c compose.yaml -c policy.yaml --confirm-blocking shop"
)]
#[expect(clippy::struct_excessive_bools, reason = "each field is a command-line flag")]
pub struct DeployArgs {
    #[command(flatten)]
    stack: StackFlags,
    /// When to resolve image names to digests, for services that set no pull policy
    #[arg(long, value_name = "WHEN", default_value = "always")]
    resolve_image: ResolveFlag,
    /// Exit immediately instead of waiting for the stack services to converge [default: true]
    #[arg(
        short,
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value = "true",
        hide_default_value = true,
        hide_possible_values = true
    )]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Send registry authentication details to swarm agents
    #[arg(long)]
    with_registry_auth: bool,
    /// Deploy even if the change blocks traffic that has been in use
    #[arg(long)]
    confirm_blocking: bool,
}

/// The values of `--resolve-image`. They determine when a deployment resolves an image name to a digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ResolveFlag {
    /// On every deployment
    Always,
    /// Only if the image name in the Compose file has changed
    Changed,
    /// Never. A new image name is not pinned to a digest
    Never,
}

/// Creates or updates the networks, secrets, configs and services that the Compose files describe. The daemon checks
/// the whole stack first, so that an invalid file changes nothing.
pub async fn run(args: &DeployArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut deployment = Deployment::read(&args.stack, client, output).await?;
    let policies = std::mem::take(&mut deployment.stack.pull_policies);
    let resolve = |name: &str| {
        policies.get(name).copied().unwrap_or(match args.resolve_image {
            ResolveFlag::Always => ResolveImage::Always,
            ResolveFlag::Changed => ResolveImage::Changed,
            ResolveFlag::Never => ResolveImage::Never,
        })
    };
    let mut deployment_id = None;
    match deployment.plan(resolve, client).await {
        Ok(plan) => {
            let blocked = find_blocked(&plan, &deployment.pruned, client, output).await;
            confirm(blocked, args.confirm_blocking, output)?;
            deployment.adopt(&plan)?;
            deployment_id = Some(plan.deployment).filter(|id| *id != 0);
        }
        // Deploy without the check if the daemon is too old to support it (404, 501), or if the stack's secrets and
        // configs are too large for one request (413).
        Err(error @ CliError::Daemon { status: 404 | 413 | 501, .. }) => {
            output.note(&format!("warning: cannot check the stack before deploying it: {error}"));
        }
        Err(error) => return Err(error),
    }
    let Deployment { stack, existing, pruned, .. } = deployment;
    directories::create_volumes(&stack, args.stack.fill_volumes, client, output).await?;
    for network in &stack.networks {
        output.line(&format!("Creating network {}", network.name))?;
        client
            .create_network(network)
            .await
            .map_err(|error| failed("create network", &network.name, &error))?;
    }
    let removal = remove_services(&pruned, client, output).await?;
    for (kind, contents) in [(ContentKind::Secret, &stack.secrets), (ContentKind::Config, &stack.configs)] {
        for content in contents {
            put_content(kind, content, client, output).await?;
        }
    }
    for name in ServiceSpec::shared_volumes(&stack.services).into_iter().chain(directories::shared(&stack)) {
        client.share_volume(name).await?;
    }
    // A network policy rule may name a service of this stack that has not been created yet. Suppress the daemon's
    // warnings about such rules.
    let expected: Vec<_> = stack.services.iter().map(|spec| unknown_caller_warning(&spec.name)).collect();
    let mut changed = Vec::new();
    for spec in stack.services {
        let name = spec.name.clone();
        let current = existing.get(&name);
        let options =
            ImageOptions::new(&spec, args.with_registry_auth, resolve(&name) == ResolveImage::Never);
        let options = ImageOptions { deployment: deployment_id, ..options };
        let (id, warnings) = put_service(spec, current, resolve(&name), &options, client, output).await?;
        warnings
            .iter()
            .filter(|warning| !expected.contains(warning))
            .for_each(|warning| output.note(warning));
        changed.push((id, name, current));
    }
    let awaited: Vec<_> = changed
        .iter()
        .map(|(id, name, current)| {
            current.map_or_else(|| ServiceChange::new(id, name), |before| ServiceChange::of(before, name))
        })
        .collect();
    // When waiting for the services, keep monitoring their tasks after they have started, as Docker does. A task that
    // exits soon after starting is then reported as a failure.
    let flags = WaitFlags { detach: args.detach, quiet: args.quiet, monitor: true };
    if let Err(error) = wait_for_services(&awaited, flags, client, output).await {
        if let Some(name) = existing.values().find_map(|it| it.spec.labels.get(NAMESPACE_LABEL)) {
            output
                .note(&format!("To return to the previous deployment, run `meshctl stack rollback {name}`."));
        }
        return Err(error);
    }
    if removal == RemovalOutcome::Failed {
        return Err(CliError::Failed(
            "the stack was deployed, but some services could not be pruned".to_owned(),
        ));
    }
    if removal == RemovalOutcome::Removed && !args.detach {
        wait_for_tasks(&pruned, client).await?;
    }
    Ok(())
}

/// Prints the result of the traffic check. Unless `is_confirmed`, fails if traffic is blocked or the check failed.
fn confirm(
    blocked: Result<Vec<String>, CliError>,
    is_confirmed: bool,
    output: &mut Output,
) -> Result<(), CliError> {
    let messages =
        blocked.unwrap_or_else(|error| vec![format!("cannot check the change against the traffic: {error}")]);
    for message in &messages {
        output.note(message);
    }
    if messages.is_empty() || is_confirmed {
        return Ok(());
    }
    Err(CliError::Failed(
        "nothing was deployed; correct the files, or deploy anyway with --confirm-blocking".to_owned(),
    ))
}

/// Creates a secret or config, or updates its labels if it already exists. Fails if the data of an existing object
/// differs.
async fn put_content(
    kind: ContentKind,
    spec: &ContentSpec,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let what = kind.name();
    match client.content(kind, &spec.name).await {
        Ok(current) => client
            .update_content(kind, &current.id, current.version.index, spec)
            .await
            .map_err(|error| failed(&format!("update {what}"), &spec.name, &error)),
        Err(error) if error.is_not_found() => {
            output.line(&format!("Creating {what} {}", spec.name))?;
            let created = client.create_content(kind, spec).await;
            created.map(|_| ()).map_err(|error| failed(&format!("create {what}"), &spec.name, &error))
        }
        Err(error) => Err(error),
    }
}

/// Creates a service, or updates the existing service `current`. Returns the service ID and the daemon's warnings.
async fn put_service(
    mut spec: ServiceSpec,
    current: Option<&Service>,
    resolve: ResolveImage,
    options: &ImageOptions,
    client: &Client,
    output: &mut Output,
) -> Result<(String, Vec<String>), CliError> {
    find_ids::<SecretReference>(&mut spec, client).await?;
    find_ids::<ConfigReference>(&mut spec, client).await?;
    let name = spec.name.clone();
    let Some(current) = current else {
        output.line(&format!("Creating service {name}"))?;
        let created = client.create_service(&spec, options).await;
        let created = created.map_err(|error| failed("create service", &name, &error))?;
        return Ok((created.id, created.warnings.unwrap_or_default()));
    };
    output.line(&format!("Updating service {name} (id: {})", current.id))?;
    warn_about_downgrades::<SecretReference>(&mut spec, current, output);
    warn_about_downgrades::<ConfigReference>(&mut spec, current, output);
    keep_image(&mut spec, &current.spec, resolve);
    let updated = client.update_service(&current.id, current.version.index, &spec, options).await;
    let warnings = updated.map_err(|error| failed("update service", &name, &error))?;
    Ok((current.id.clone(), warnings))
}

/// Warns if the Compose files revert a service to an older version of a rotated secret or config.
fn warn_about_downgrades<R: ContentReference>(
    spec: &mut ServiceSpec,
    current: &Service,
    output: &mut Output,
) {
    for (wanted, present) in find_downgrades::<R>(spec, &mut current.spec.clone()) {
        output.note(&format!(
            "service {} will be reverted from {} {present} to {wanted}; to keep the newer \
             version, set `name: {present}` in the Compose file",
            current.spec.name,
            R::KIND.name()
        ));
    }
}

fn failed(action: &str, name: &str, error: &CliError) -> CliError {
    CliError::Failed(format!("failed to {action} {name}: {error}"))
}
