//! The `meshctl stack deploy` command.

use std::collections::BTreeMap;

use clap::{Args, ValueEnum};
use mesh_api::engine::content::{ConfigReference, ContentSpec, SecretReference};
use mesh_api::engine::filter::Filters;
use mesh_api::engine::network::{ENCRYPTED_OPTION, NetworkCreate};
use mesh_api::engine::service::{Service, ServiceSpec};
use mesh_compose::{IMAGE_LABEL, Stack};

use super::rm::remove_services;
use super::{files, stack_name, with_stack};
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
    after_help = "Examples:\n  meshctl stack deploy -c stack.yml shop\n  meshctl stack deploy -c stack.yml -c production.yml --prune --detach=false shop"
)]
#[expect(clippy::struct_excessive_bools, reason = "each bool is a command-line flag")]
pub struct DeployArgs {
    /// Name of the stack
    #[arg(value_name = "STACK", value_parser = stack_name)]
    stack: String,
    /// Path to a Compose file, or '-' to read from STDIN. If repeated, later files override earlier ones
    #[arg(short = 'c', long, value_name = "FILE", value_delimiter = ',', required = true)]
    compose_file: Vec<String>,
    /// Prune services that are no longer referenced
    #[arg(long)]
    prune: bool,
    /// When to resolve image names to digests
    #[arg(long, value_name = "WHEN", default_value = "always")]
    resolve_image: ResolveImage,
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
}

/// The values of `--resolve-image`. They determine when a deployment resolves an image name to a digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ResolveImage {
    /// On every deployment
    Always,
    /// Only if the image name in the Compose file has changed
    Changed,
    /// Never. A new image name is not pinned to a digest
    Never,
}

/// Creates or updates the networks, secrets, configs and services that the Compose files describe.
pub async fn run(args: &DeployArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let (compose, load_context) = files::read(&args.compose_file, true)?;
    compose.warnings.iter().chain(&compose.ignored).for_each(|note| output.note(note));
    let stack = compose.stack(&args.stack, &load_context)?;
    let existing = client.services(&with_stack(Filters::default(), &args.stack)).await?;
    check_external(&stack.external_networks, client).await?;
    create_networks(&stack.networks, &args.stack, client, output).await?;
    if args.prune {
        prune(&existing, &stack, client, output).await?;
    }
    for (kind, contents) in [(ContentKind::Secret, &stack.secrets), (ContentKind::Config, &stack.configs)] {
        for content in contents {
            put_content(kind, content, client, output).await?;
        }
    }
    let existing: BTreeMap<_, _> =
        existing.into_iter().map(|service| (service.spec.name.clone(), service)).collect();
    let mut changed = Vec::new();
    for spec in stack.services {
        let name = spec.name.clone();
        let current = existing.get(&name);
        changed.push((put_service(spec, current, args, client, output).await?, name, current));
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
    wait_for_services(&awaited, flags, client, output).await
}

/// Removes the stack's services that are no longer in the Compose files.
async fn prune(
    existing: &[Service],
    stack: &Stack,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let is_unreferenced =
        |service: &&Service| stack.services.iter().all(|spec| spec.name != service.spec.name);
    let unreferenced: Vec<Service> = existing.iter().filter(is_unreferenced).cloned().collect();
    remove_services(&unreferenced, client, output).await.map(|_| ())
}

async fn check_external(networks: &[String], client: &Client) -> Result<(), CliError> {
    for name in networks {
        let invalid = |reason: String| {
            CliError::Failed(format!("network {name:?} is declared as external, but {reason}"))
        };
        match client.network(name).await {
            Ok(network) if network.scope == "swarm" => {}
            Ok(network) => {
                let scope = network.scope;
                return Err(invalid(format!("it is not in the right scope: {scope:?} instead of \"swarm\"")));
            }
            Err(error) if error.is_not_found() => {
                return Err(invalid(format!(
                    "could not be found. You need to create a swarm-scoped network before the stack is deployed: \
                     `meshctl network create {name}`"
                )));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Creates the stack's missing networks. Fails if a network should be encrypted or internal but already exists without
/// that setting, because networks cannot be changed.
async fn create_networks(
    networks: &[NetworkCreate],
    stack: &str,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let existing = client.networks(&with_stack(Filters::default(), stack)).await?;
    for network in networks {
        if let Some(current) = existing.iter().find(|current| current.name == network.name) {
            let lacks_encryption = network.options.contains_key(ENCRYPTED_OPTION)
                && !current.options.contains_key(ENCRYPTED_OPTION);
            if lacks_encryption || (network.internal && !current.internal) {
                let what = if lacks_encryption { ENCRYPTED_OPTION } else { "internal" };
                return Err(CliError::Failed(format!(
                    "network {} already exists and is not {what}; networks cannot be changed, so rename \
                     the network in the Compose file or remove the stack first",
                    network.name
                )));
            }
            continue;
        }
        output.line(&format!("Creating network {}", network.name))?;
        client
            .create_network(network)
            .await
            .map_err(|error| failed("create network", &network.name, &error))?;
    }
    Ok(())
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

/// Creates a service, or updates the existing service `current`. Returns the service ID.
async fn put_service(
    mut spec: ServiceSpec,
    current: Option<&Service>,
    args: &DeployArgs,
    client: &Client,
    output: &mut Output,
) -> Result<String, CliError> {
    find_ids::<SecretReference>(&mut spec, client).await?;
    find_ids::<ConfigReference>(&mut spec, client).await?;
    let name = spec.name.clone();
    let image = ImageOptions::new(&spec, args.with_registry_auth, args.resolve_image == ResolveImage::Never);
    let Some(current) = current else {
        output.line(&format!("Creating service {name}"))?;
        let created = client.create_service(&spec, &image).await;
        let created = created.map_err(|error| failed("create service", &name, &error))?;
        created.warnings.iter().flatten().for_each(|warning| output.note(warning));
        return Ok(created.id);
    };
    output.line(&format!("Updating service {name} (id: {})", current.id))?;
    warn_about_downgrades::<SecretReference>(&mut spec, current, output);
    warn_about_downgrades::<ConfigReference>(&mut spec, current, output);
    keep_existing_values(&mut spec, &current.spec, args.resolve_image);
    let updated = client.update_service(&current.id, current.version.index, &spec, &image).await;
    let warnings = updated.map_err(|error| failed("update service", &name, &error))?;
    for warning in &warnings {
        output.note(warning);
    }
    Ok(current.id.clone())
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

/// Copies the `ForceUpdate` counter from the existing spec `current` to `spec`. Also keeps the already resolved image,
/// unless the image name has changed or `resolve_image` is `Always`.
fn keep_existing_values(spec: &mut ServiceSpec, current: &ServiceSpec, resolve_image: ResolveImage) {
    spec.task_template.force_update = current.task_template.force_update;
    let is_same_image = spec.labels.get(IMAGE_LABEL) == current.labels.get(IMAGE_LABEL);
    if let (Some(container), Some(current)) =
        (&mut spec.task_template.container_spec, &current.task_template.container_spec)
        && is_same_image
        && resolve_image != ResolveImage::Always
    {
        container.image.clone_from(&current.image);
    }
}

fn failed(action: &str, name: &str, error: &CliError) -> CliError {
    CliError::Failed(format!("failed to {action} {name}: {error}"))
}
