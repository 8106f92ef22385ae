//! The `meshctl stack deploy` command.

use clap::Args;
use mesh_api::engine::content::{ConfigReference, SecretReference};
use mesh_api::engine::filter::Filters;
use mesh_api::mesh::{PlannedService, StackPlan};

use super::build::{prune_images, send_images, upload_images};
use super::name::{stack_path, with_stack};
use super::plan::{Deployment, StackFlags};
use super::project::Purpose;
use super::traffic::confirm;
use super::{directories, outcome};
use crate::client::Client;
use crate::commands::secret_config::version::{find_downgrades, keep_advice};
use crate::commands::service::flags::secret_config::ContentReference;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl stack deploy`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl stack deploy --build\n  meshctl stack deploy -c stack.yml shop\n  meshctl stack deploy -c stack.yml -c production.yml --prune --detach shop\n  meshctl stack deploy -c compose.yaml --fill-volumes yes shop\n  meshctl stack deploy -c compose.yaml -c policy.yaml --confirm-blocking shop\n  meshctl stack deploy --images-from staging shop"
)]
pub struct DeployArgs {
    #[command(flatten)]
    stack: StackFlags,
    /// Exit as soon as the revision is stored, instead of waiting for its result
    #[arg(short, long)]
    detach: bool,
    /// Deploy even if the change blocks traffic that has been in use
    #[arg(long)]
    confirm_blocking: bool,
}

/// Checks the stack, sends its images and the content of its new volumes, and commits it as one revision.
pub async fn run(args: &DeployArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut deployment = Deployment::read(&args.stack, Purpose::Deploy, client, output).await?;
    let plan = deployment.plan(client).await?;
    confirm(&plan, args.confirm_blocking, "correct the files", output)?;
    let Deployment {
        name,
        stack,
        deployed,
        images,
        status,
        notices,
        request,
        ..
    } = &mut deployment;
    for (service, lookup) in &mut request.images {
        lookup.planned_digest = plan.registry_digests.get(service).cloned();
    }
    let fills = directories::choose_fills(stack, args.stack.fill_volumes, output)?;
    if status.is_deployer {
        upload_images(images, name, client, output).await?;
    } else {
        send_images(images, client, output).await?;
    }
    for line in stack
        .client_paths
        .report
        .iter()
        .filter(|line| notices.is_new(line))
    {
        output.line(line)?;
    }
    for notice in &plan.notices {
        notices.note(notice, output);
    }
    request.notices = std::mem::take(&mut notices.digests);
    directories::create_volumes(stack, fills, client, output).await?;
    let done: StackPlan = client
        .http()
        .post(&format!("{}/deploy", stack_path(name)), &request)
        .await?;
    outcome::show_changes(&done, output)?;
    for service in &done.services {
        warn_about_downgrades::<SecretReference>(service, output);
        warn_about_downgrades::<ConfigReference>(service, output);
    }
    if !images.is_empty()
        && !status.is_deployer
        && let Err(error) = prune_images(&with_stack(Filters::default(), name), client).await
    {
        output.note(&format!("warning: cannot remove the stack's old images: {error}"));
    }
    if args.detach {
        return outcome::detach(name, &done, output);
    }
    outcome::wait(name, &done, deployed, args.stack.quiet, client, output).await
}

/// Warns if the Compose files revert a service to an older version of a rotated secret or config.
fn warn_about_downgrades<R: ContentReference>(service: &PlannedService, output: &mut Output) {
    let mut current = service.current.clone().unwrap_or_default();
    for (wanted, present) in find_downgrades::<R>(&mut service.spec.clone(), &mut current) {
        output.note(&format!(
            "service {} will be reverted from {} {present} to {wanted}; {}",
            current.name,
            R::KIND.name(),
            keep_advice(&present)
        ));
    }
}
