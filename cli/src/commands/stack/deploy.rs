//! The `meshctl stack deploy` command.

use clap::Args;
use mesh_api::engine::content::{ConfigReference, ContentSpec, SecretReference};
use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::{Service, ServiceSpec};
use mesh_api::mesh::StackPlan;
use mesh_api::policy::unknown_caller_warning;

use super::build::{prune_images, send_images};
use super::directories;
use super::name::with_stack;
use super::plan::{Deployment, StackFlags, describe_effect};
use super::rm::{RemovalOutcome, remove_services, wait_for_tasks};
use super::traffic::find_blocked;
use crate::client::{Client, ContentKind, ImageOptions};
use crate::commands::secret_config::version::{find_downgrades, keep_advice};
use crate::commands::service::flags::WaitFlags;
use crate::commands::service::flags::secret_config::{ContentReference, find_ids};
use crate::commands::service::wait::{ServiceChange, wait_for_services};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl stack deploy`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl stack deploy --build\n  meshctl stack deploy -c stack.yml shop\n  meshctl stack deploy -c stack.yml -c production.yml --prune --detach=false shop\n  meshctl stack deploy -c compose.yaml --fill-volumes yes shop\n  meshctl stack deploy -c compose.yaml -c policy.yaml --confirm-blocking shop"
)]
pub struct DeployArgs {
    #[command(flatten)]
    stack: StackFlags,
    /// Exit immediately instead of waiting for the stack services to converge [default: true, or false with --build]
    #[arg(
        short,
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_possible_values = true
    )]
    detach: Option<bool>,
    /// Deploy even if the change blocks traffic that has been in use
    #[arg(long)]
    confirm_blocking: bool,
}

/// Creates or updates the networks, secrets, configs and services that the Compose files describe. The daemon checks
/// the whole stack first, so that an invalid file changes nothing.
pub async fn run(args: &DeployArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut deployment = Deployment::read(&args.stack, client, output).await?;
    let plan = match deployment.plan(client, output).await {
        Ok(plan) => {
            let blocked = find_blocked(&plan, &deployment.pruned, client, output).await;
            confirm(blocked, args.confirm_blocking, output)?;
            deployment.adopt(&plan)?;
            plan
        }
        // Deploy without the check if the stack's secrets and configs are too large for one request.
        Err(error @ CliError::Daemon { status: 413, .. }) => {
            output.note(&format!("warning: cannot check the stack before deploying it: {error}"));
            StackPlan::default()
        }
        Err(error) => return Err(error),
    };
    let Deployment { name, stack, existing, pruned, images, .. } = &deployment;
    let fills = directories::choose_fills(stack, args.stack.fill_volumes, output)?;
    send_images(images, client, output).await?;
    directories::create_volumes(stack, fills, client, output).await?;
    put_networks(&deployment, client, output).await?;
    let removal = remove_services(pruned, client, output).await?;
    for (kind, contents, planned) in [
        (ContentKind::Secret, &stack.secrets, &plan.secrets),
        (ContentKind::Config, &stack.configs, &plan.configs),
    ] {
        for (at, content) in contents.iter().enumerate() {
            if planned.get(at).is_none_or(|it| it.is_new || it.changes_labels) {
                put_content(kind, content, client, output).await?;
            }
        }
    }
    for name in ServiceSpec::shared_volumes(&stack.services).into_iter().chain(directories::shared(stack)) {
        client.share_volume(name).await?;
    }
    let ids = put_services(&deployment, &plan, client, output).await?;
    prune(&deployment, &plan, client, output).await?;
    let changes = stack.services.iter().zip(&ids).map(|(ServiceSpec { name, .. }, id)| ServiceChange {
        limits_restarts: args.stack.build,
        ..existing
            .get(name)
            .map_or_else(|| ServiceChange::new(id, name), |before| ServiceChange::of(before, name))
    });
    // When waiting for the services, keep monitoring their tasks after they have started, as Docker does. A task that
    // exits soon after starting is then reported as a failure.
    let flags = WaitFlags {
        detach: args.detach.unwrap_or(!args.stack.build),
        quiet: args.stack.quiet,
        monitor: true,
    };
    if let Err(error) = wait_for_services(&changes.collect::<Vec<_>>(), flags, client, output).await {
        if !existing.is_empty() {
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
    if removal == RemovalOutcome::Removed && !flags.detach {
        wait_for_tasks(pruned, client).await?;
    }
    Ok(())
}

async fn put_networks(deployment: &Deployment, client: &Client, output: &mut Output) -> Result<(), CliError> {
    for network in &deployment.stack.networks {
        output.line(&format!("Creating network {}", network.name))?;
        client
            .create_network(network)
            .await
            .map_err(|error| failed("create network", &network.name, &error))?;
    }
    for (name, value) in &deployment.attachable {
        output.line(&format!("Updating network {name}"))?;
        client.set_attachable(name, *value).await.map_err(|error| failed("update network", name, &error))?;
    }
    Ok(())
}

/// Creates or updates the services that are not up to date according to `plan`. Returns the IDs of all services.
async fn put_services(
    deployment: &Deployment,
    plan: &StackPlan,
    client: &Client,
    output: &mut Output,
) -> Result<Vec<String>, CliError> {
    let services = &deployment.stack.services;
    // A network policy rule may name a service of this stack that has not been created yet. Suppress the daemon's
    // warnings about such rules.
    let expected: Vec<_> = services.iter().map(|spec| unknown_caller_warning(&spec.name)).collect();
    let mut ids = Vec::new();
    for (at, spec) in services.iter().enumerate() {
        let (current, planned) = (deployment.existing.get(&spec.name), plan.services.get(at));
        let (id, warnings) = match (current, planned, planned.and_then(describe_effect)) {
            (Some(current), Some(planned), None) => {
                output.line(&format!("Service {} is up to date", spec.name))?;
                (
                    current.id.clone(),
                    planned.kept_policy.iter().map(|label| format!("warning: {label}")).collect(),
                )
            }
            (.., effect) => {
                put_service(spec.clone(), current, effect, &deployment.options[&spec.name], client, output)
                    .await?
            }
        };
        warnings
            .iter()
            .filter(|warning| !expected.contains(warning))
            .for_each(|warning| output.note(warning));
        ids.push(id);
    }
    Ok(ids)
}

/// Removes the secrets, configs and built images that no rollback needs any more. A failed removal is only a warning.
async fn prune(
    deployment: &Deployment,
    plan: &StackPlan,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    for (kind, names) in
        [(ContentKind::Secret, &plan.obsolete_secrets), (ContentKind::Config, &plan.obsolete_configs)]
    {
        if names.is_empty() {
            continue;
        }
        let all = client.contents(kind, &Filters::default()).await?;
        for content in all.iter().filter(|it| names.contains(&it.spec.name)) {
            let what = format!("{} {}", kind.name(), content.spec.name);
            output.line(&format!("Removing {what}"))?;
            if let Err(error) = client.remove_content(kind, &content.id).await {
                output.note(&format!("warning: cannot remove {what}: {error}"));
            }
        }
    }
    if !deployment.images.is_empty()
        && let Err(error) = prune_images(&with_stack(Filters::default(), &deployment.name), client).await
    {
        output.note(&format!("warning: cannot remove the stack's old images: {error}"));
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
    effect: Option<&str>,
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
    let effect = effect.map(|text| format!(": {text}")).unwrap_or_default();
    output.line(&format!("Updating service {name} (id: {}){effect}", current.id))?;
    warn_about_downgrades::<SecretReference>(&mut spec, current, output);
    warn_about_downgrades::<ConfigReference>(&mut spec, current, output);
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
            "service {} will be reverted from {} {present} to {wanted}; {}",
            current.spec.name,
            R::KIND.name(),
            keep_advice(&present)
        ));
    }
}

fn failed(action: &str, name: &str, error: &CliError) -> CliError {
    CliError::Failed(format!("failed to {action} {name}: {error}"))
}
