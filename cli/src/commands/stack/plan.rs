//! Compares Compose files with the cluster, for `stack deploy` and `stack diff`. Nothing here changes the cluster.

use std::collections::BTreeMap;

use clap::{Args, ValueEnum};
use mesh_api::engine::content::{Base64, ConfigReference, ContentSpec, SecretReference};
use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::{Service, ServiceSpec};
use mesh_api::label::{REUSE_ANONYMOUS_VOLUMES, VOLUME_SCOPE};
use mesh_api::mesh::{
    ImageLookup, PlannedContent, PlannedService, ServiceEffect, StackPlan, StackProblem, StackRequest,
};
use mesh_compose::{Build, Compose, IMAGE_LABEL, ImageName, ResolveImage, Stack};

use super::build::{BuiltImage, Tool, build_images};
use super::directories::{self, Fill};
use super::files::{FileFlags, warn};
use super::name::{stack_name, with_stack};
use super::networks::{check_external, check_unchanged};
use super::project::{self, Project};
use crate::client::{Client, ImageOptions};
use crate::commands::force_counter::increment;
use crate::commands::service::flags::secret_config::ContentReference;
use crate::error::CliError;
use crate::output::Output;

/// The arguments that describe the desired state of a stack.
#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each field is a command-line flag")]
pub struct StackFlags {
    /// Name of the stack [default: `$COMPOSE_PROJECT_NAME`, the top-level name in the Compose file, or the name of
    /// its directory]
    #[arg(value_name = "STACK", value_parser = stack_name)]
    stack: Option<String>,
    #[command(flatten)]
    files: FileFlags,
    /// Prune services that are no longer referenced
    #[arg(long)]
    prune: bool,
    /// Whether a writable directory with content, such as ./data, fills the new volume that replaces it. An existing
    /// volume is never changed [default: ask]
    #[arg(long, value_name = "ANSWER")]
    pub fill_volumes: Option<Fill>,
    /// Build the images of the services that have a `build` section
    #[arg(long)]
    pub build: bool,
    /// The program that builds the images [default: docker if a Docker Engine is running, and otherwise buildah]
    #[arg(long, value_name = "PROGRAM", requires = "build")]
    builder: Option<Tool>,
    /// When to resolve image names to digests, for services that set no pull policy
    #[arg(long, value_name = "WHEN", default_value = "always")]
    resolve_image: ResolveFlag,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
    /// Send registry authentication details to swarm agents
    #[arg(long)]
    with_registry_auth: bool,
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

/// The desired state of a stack from its Compose files, and the stack's currently deployed services.
pub struct Deployment {
    pub name: String,
    compose: Compose,
    /// The desired stack, without the networks that already exist.
    pub stack: Stack,
    /// The deployed services that the Compose files still define, keyed by name.
    pub existing: BTreeMap<String, Service>,
    /// The services that `--prune` removes.
    pub pruned: Vec<Service>,
    /// The new value of `attachable` for each existing network in which it changes, by name.
    pub attachable: BTreeMap<String, bool>,
    /// The images that `--build` has produced. They have not been sent to the cluster.
    pub images: Vec<BuiltImage>,
    /// The options of the request that creates or updates each service, by service name.
    pub options: BTreeMap<String, ImageOptions>,
}

impl Deployment {
    /// Reads the Compose files and the stack's existing objects, builds images and prints warnings. Fails if a file is
    /// invalid, a build fails, an external network is missing, or an existing network has other settings.
    pub async fn read(flags: &StackFlags, client: &Client, output: &mut Output) -> Result<Self, CliError> {
        let Project { name, compose, mut context } =
            Project::read(&flags.files, flags.stack.as_deref(), client, output).await?;
        // Build first, because the cluster may change during a long build.
        let images = if flags.build {
            build_images(&compose.builds(&name, &context)?, flags.builder, flags.quiet, client, output)
                .await?
        } else {
            Vec::new()
        };
        let filters = with_stack(Filters::default(), &name);
        let services = client.services(&filters).await?;
        let container =
            |it: &Service| Some((it.spec.name.clone(), it.spec.task_template.container_spec.clone()?));
        context.deployed.containers = services.iter().filter_map(container).collect();
        if compose.mounts_client_directory(&context) {
            context.deployed.volumes = directories::volume_names(client).await?;
        }
        let mut stack = compose.stack(&name, &context)?;
        stack.services.iter_mut().for_each(|spec| project::record(compose.dialect, spec));
        warn(&stack.warnings, output);
        directories::limit_host_path_creation(&mut stack, &context.deployed);
        if !compose.is_version_3 {
            directories::reuse_anonymous_volumes(&mut stack);
        }
        let (mut existing, mut pruned) = (BTreeMap::new(), Vec::new());
        for service in services {
            if let Some(spec) = stack.services.iter_mut().find(|spec| spec.name == service.spec.name) {
                spec.task_template.force_update = service.spec.task_template.force_update;
                // A change of the dialect or version must not leave the data in anonymous volumes behind.
                if let Some((key, value)) = service.spec.labels.get_key_value(REUSE_ANONYMOUS_VOLUMES) {
                    spec.labels.entry(key.clone()).or_insert_with(|| value.clone());
                }
                existing.insert(spec.name.clone(), service);
            } else if flags.prune {
                pruned.push(service);
            }
        }
        check_external(&stack.external_networks, client).await?;
        let mut attachable = BTreeMap::new();
        for current in client.networks(&filters).await? {
            for wanted in stack.networks.extract_if(.., |wanted| wanted.name == current.name) {
                check_unchanged(&wanted, &current, output)?;
                if wanted.attachable != current.attachable {
                    attachable.insert(wanted.name, wanted.attachable);
                }
            }
        }
        let mut deployment =
            Self { name, compose, stack, existing, pruned, attachable, images, options: BTreeMap::new() };
        deployment.choose_images(flags, client, output).await?;
        Ok(deployment)
    }

    /// Gives each service its built image, its current image, or a name that the plan resolves. Fails if an image
    /// can come only from a build, and `--build` is not set.
    async fn choose_images(
        &mut self,
        flags: &StackFlags,
        client: &Client,
        output: &mut Output,
    ) -> Result<(), CliError> {
        let default = match flags.resolve_image {
            ResolveFlag::Always => ResolveImage::Always,
            ResolveFlag::Changed => ResolveImage::Changed,
            ResolveFlag::Never => ResolveImage::Never,
        };
        for spec in &mut self.stack.services {
            let mut resolve = self.stack.pull_policies.get(&spec.name).copied().unwrap_or(default);
            let current = self.existing.get(&spec.name).map(|it| &it.spec);
            let current = current.filter(|it| it.labels.get(IMAGE_LABEL) == spec.labels.get(IMAGE_LABEL));
            let name = Build::with_tag(image(spec));
            if let Some(origin) = self.stack.built_images.get(&name) {
                if flags.build {
                    self.images.iter().for_each(|image| image.apply(spec));
                } else if let Some(current) = current {
                    let platforms =
                        current.task_template.placement.iter().flat_map(|it| it.platforms.clone());
                    spec.task_template.placement.get_or_insert_default().platforms = platforms.collect();
                    // A registry may have an unrelated image under a generated name. After a rollback, the tag of a
                    // built image still names the failed release.
                    if *origin == ImageName::Generated
                        || (!self.stack.pull_policies.contains_key(&spec.name)
                            && has_built_image(current, &self.name, client).await?)
                    {
                        output.note(&format!("Service {} keeps its built image", spec.name));
                        resolve = ResolveImage::Never;
                    }
                } else if *origin == ImageName::Generated {
                    return Err(CliError::Failed(format!(
                        "service {} has no image yet; add --build, or set `image`",
                        spec.name
                    )));
                }
            }
            if let Some(current) = current.and_then(|it| it.task_template.container_spec.as_ref())
                && resolve != ResolveImage::Always
                && !image(spec).contains('@')
            {
                image(spec).clone_from(&current.image);
            }
            let options = ImageOptions::new(spec, flags.with_registry_auth, resolve == ResolveImage::Never);
            self.options.insert(spec.name.clone(), options);
        }
        if !flags.build && !self.stack.built_images.is_empty() {
            output.note("warning: the `build` sections are ignored; to build the images, add --build");
        }
        Ok(())
    }

    /// Requests a dry run of the deployment from the daemon, and prints its warnings. Fails if the daemon would reject
    /// an object. The error gives the object's location in the Compose files.
    pub async fn plan(&self, client: &Client, output: &mut Output) -> Result<StackPlan, CliError> {
        let lookup = |options: &ImageOptions| ImageLookup {
            resolve: !options.no_resolve,
            registry_auth: options.login.as_ref().map(|login| Base64(login.to_header())),
        };
        let request = StackRequest {
            networks: self.stack.networks.clone(),
            removed_services: self.pruned.iter().map(|service| service.id.clone()).collect(),
            secrets: self.stack.secrets.clone(),
            configs: self.stack.configs.clone(),
            services: self.stack.services.clone(),
            images: self.options.iter().map(|(name, options)| (name.clone(), lookup(options))).collect(),
        };
        let mut plan: StackPlan = client.http().post("/mesh/v1/stacks/plan", &request).await?;
        // An object that the files declare, but do not create, is external.
        for (kind, own, obsolete) in [
            ("secret", &request.secrets, &mut plan.obsolete_secrets),
            ("config", &request.configs, &mut plan.obsolete_configs),
        ] {
            let is_declared = |name: &String| self.stack.keys.contains_key(&(kind, name.clone()));
            obsolete.retain(|name| !is_declared(name) || own.iter().any(|it| it.name == *name));
        }
        plan.warnings.iter().for_each(|warning| output.note(warning));
        let Some(StackProblem { kind, name, mut message }) = plan.problem else { return Ok(plan) };
        let mut volumes = self.stack.client_paths.volumes.iter().filter(|_| message.contains(VOLUME_SCOPE));
        if let Some((_, key)) = volumes.find(|(name, _)| message.contains(&format!("{name} "))) {
            message =
                format!("{message}. For a directory, add `{key}: {{labels: …}}` to the top-level `volumes`");
        }
        let key = self.stack.keys.iter().find(|((of, known), _)| *of == kind && *known == name);
        Err(self.compose.error(key.map_or(&name, |(_, key)| key), message).into())
    }

    /// Adopts the images and the versions of secrets and configs from `plan`. Also increments `ForceUpdate` in the specs
    /// of failed jobs, so that the deployment runs those jobs again.
    pub fn adopt(&mut self, plan: &StackPlan) -> Result<(), CliError> {
        let Stack { secrets, configs, services, .. } = &mut self.stack;
        rename::<SecretReference>(secrets, &plan.secrets, services);
        rename::<ConfigReference>(configs, &plan.configs, services);
        for (spec, planned) in services.iter_mut().zip(&plan.services) {
            spec.adopt_route_secrets(&plan.secrets);
            if planned.is_failed_job {
                spec.task_template.force_update = increment("ForceUpdate", spec.task_template.force_update)?;
            }
            let options = self.options.entry(spec.name.clone()).or_default();
            options.deployment = Some(plan.deployment).filter(|id| *id != 0);
            if let Some(container) = &planned.spec.task_template.container_spec {
                image(spec).clone_from(&container.image);
                options.no_resolve = true;
            }
        }
        Ok(())
    }
}

fn rename<R: ContentReference>(
    contents: &mut [ContentSpec],
    planned: &[PlannedContent],
    services: &mut [ServiceSpec],
) {
    for (content, planned) in contents.iter_mut().zip(planned) {
        content.name.clone_from(&planned.version);
    }
    for reference in services.iter_mut().flat_map(|spec| R::list(spec).iter_mut().flatten()) {
        if let Some(planned) = planned.iter().find(|planned| planned.name == reference.name()) {
            reference.set("", &planned.version);
        }
    }
}

/// Returns whether the service is pinned to an image that `--build` has sent to the connected node for `stack`.
async fn has_built_image(spec: &ServiceSpec, stack: &str, client: &Client) -> Result<bool, CliError> {
    let built = client.images(&with_stack(Filters::default(), stack)).await?;
    let container = spec.task_template.container_spec.as_ref();
    Ok(container.is_some_and(|container| built.iter().any(|it| container.image.ends_with(&it.id))))
}

fn image(spec: &mut ServiceSpec) -> &mut String {
    &mut spec.task_template.container_spec.get_or_insert_default().image
}

/// Describes the effect of a deployment on the tasks of an existing service. Returns `None` if the service is up to date.
pub fn describe_effect(planned: &PlannedService) -> Option<&'static str> {
    Some(match planned.effect {
        _ if planned.is_failed_job => "the job has failed and runs again",
        ServiceEffect::Unchanged => return None,
        ServiceEffect::KeepsTasks => "no task is replaced",
        ServiceEffect::ReplacesTasks => "its tasks are replaced",
        ServiceEffect::RunsJob => "the job runs again",
        ServiceEffect::RestartsTasks => "its failed tasks start again",
        ServiceEffect::ContinuesUpdate => "its unfinished update continues",
    })
}
