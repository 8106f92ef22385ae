//! Compares Compose files with the cluster, for `stack deploy` and `stack diff`. Nothing here changes the cluster.

use std::collections::BTreeMap;
use std::path::Path;

use clap::{Args, ValueEnum};
use mesh_api::engine::content::Base64;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::{Service, ServiceSpec};
use mesh_api::label::REUSE_ANONYMOUS_VOLUMES;
use mesh_api::mesh::{ImageLookup, StackOptions, StackPlan, StackProblem, StackRequest, StackStatus};
use mesh_compose::{Build, Compose, Dialect, IMAGE_LABEL, ImageName, ResolveImage, Stack};

use super::build::{BuiltImage, Tool, build_images};
use super::directories::{self, Fill};
use super::files::{FileFlags, warn};
use super::name::{stack_name, stack_path, with_stack};
use super::networks::{check_external, check_unchanged};
use super::project::{self, Project};
use crate::client::{Client, ImageOptions};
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
    /// Confirm that the change removes a restriction of access, such as a policy label or a password
    #[arg(long)]
    confirm_opening: bool,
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
    existing: BTreeMap<String, Service>,
    /// The services that `--prune` removes.
    pub pruned: Vec<Service>,
    /// The new value of `attachable` for each existing network in which it changes, by name.
    pub attachable: BTreeMap<String, bool>,
    /// The images that `--build` has produced. They have not been sent to the cluster.
    pub images: Vec<BuiltImage>,
    /// The status of the stack before the deployment.
    pub status: StackStatus,
    /// The settings for each service's image, by service name.
    lookups: BTreeMap<String, ImageLookup>,
    commit: String,
}

impl Deployment {
    /// Reads the Compose files and the stack's existing objects, builds images and prints warnings. Fails if a file is
    /// invalid, a build fails, an external network is missing, or an existing network has other settings.
    pub async fn read(flags: &StackFlags, client: &Client, output: &mut Output) -> Result<Self, CliError> {
        let Project {
            name,
            compose,
            mut context,
        } = Project::read(&flags.files, flags.stack.as_deref(), client, output).await?;
        let status: StackStatus = client.http().get(&stack_path(&name)).await?;
        let commit = git_commit(&context.base_dir).await.unwrap_or_default();
        // Build first, because the cluster may change during a long build.
        let images = if flags.build {
            build_images(
                &compose.builds(&name, &context)?,
                flags.builder,
                flags.quiet,
                status.is_deployer,
                client,
                output,
            )
            .await?
        } else {
            Vec::new()
        };
        let filters = with_stack(Filters::default(), &name);
        let services = client.services(&filters).await?;
        let container = |it: &Service| {
            Some((
                it.spec.name.clone(),
                it.spec.task_template.container_spec.clone()?,
            ))
        };
        context.deployed.containers = services.iter().filter_map(container).collect();
        if status.is_deployer {
            let mounts = context.deployed.containers.values().flat_map(|it| &it.mounts);
            context.deployed.volumes = mounts.map(|it| it.source.clone()).collect();
        } else if compose.mounts_client_directory(&context) {
            context.deployed.volumes = directories::volume_names(client).await?;
        }
        if compose.has_external_networks() {
            for network in client.networks(&Filters::default()).await? {
                if mesh_compose::is_loopback_network(&network.labels) {
                    context.deployed.loopback_networks.insert(network.name.clone());
                }
                if network.internal {
                    context.deployed.internal_networks.insert(network.name);
                }
            }
        }
        let mut stack = compose.stack(&name, &context)?;
        stack
            .services
            .iter_mut()
            .for_each(|spec| project::record(compose.dialect, spec));
        warn(&stack.warnings, output);
        directories::limit_host_path_creation(&mut stack, &context.deployed);
        if compose.dialect == Dialect::Compose || !compose.declares_version_3 {
            directories::reuse_anonymous_volumes(&mut stack);
        }
        let (mut existing, mut pruned) = (BTreeMap::new(), Vec::new());
        for service in services {
            if let Some(spec) = stack
                .services
                .iter_mut()
                .find(|spec| spec.name == service.spec.name)
            {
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
            for wanted in stack
                .networks
                .extract_if(.., |wanted| wanted.name == current.name)
            {
                check_unchanged(&wanted, &current, output)?;
                if wanted.attachable != current.attachable {
                    attachable.insert(wanted.name, wanted.attachable);
                }
            }
        }
        let mut deployment = Self {
            name,
            compose,
            stack,
            existing,
            pruned,
            attachable,
            images,
            status,
            commit,
            lookups: BTreeMap::new(),
        };
        deployment.choose_images(flags, output)?;
        Ok(deployment)
    }

    /// Gives each service its built image, its current image, or a name that the plan resolves. Fails if an image
    /// can come only from a build, and `--build` is not set.
    fn choose_images(&mut self, flags: &StackFlags, output: &mut Output) -> Result<(), CliError> {
        let default = match flags.resolve_image {
            ResolveFlag::Always => ResolveImage::Always,
            ResolveFlag::Changed => ResolveImage::Changed,
            ResolveFlag::Never => ResolveImage::Never,
        };
        for spec in &mut self.stack.services {
            let mut resolve = self
                .stack
                .pull_policies
                .get(&spec.name)
                .copied()
                .unwrap_or(default);
            let current = self.existing.get(&spec.name).map(|it| &it.spec);
            let current = current.filter(|it| it.labels.get(IMAGE_LABEL) == spec.labels.get(IMAGE_LABEL));
            let name = Build::with_tag(image(spec));
            let origin = self.stack.built_images.get(&name);
            let deployed = self.existing.values().chain(&self.pruned);
            let current = current.or_else(|| origin.and_then(|_| user_of_build(&name, deployed)));
            if let Some(origin) = origin {
                if flags.build {
                    self.images.iter().for_each(|image| image.apply(spec));
                } else if let Some(current) = current {
                    let platforms = current
                        .task_template
                        .placement
                        .iter()
                        .flat_map(|it| it.platforms.clone());
                    spec.task_template.placement.get_or_insert_default().platforms = platforms.collect();
                    // A registry may have an unrelated image under a generated name. After a rollback, the tag of a
                    // built image still names the failed release.
                    let was_built = current.image().contains('@') && !self.status.revisions.is_empty();
                    if *origin == ImageName::Generated
                        || (was_built && !self.stack.pull_policies.contains_key(&spec.name))
                    {
                        output.note(&if current.name == spec.name {
                            format!("Service {} keeps its built image", spec.name)
                        } else {
                            format!("Service {} gets the built image of {}", spec.name, current.name)
                        });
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
            let login = ImageOptions::new(spec, flags.with_registry_auth, false)?.login;
            let lookup = ImageLookup {
                resolve: resolve != ResolveImage::Never,
                refresh: resolve == ResolveImage::Always,
                assume_available: default == ResolveImage::Never,
                registry_auth: login.map(|login| Base64(login.to_header())),
                prefer_registry: self.stack.pull_policies.get(&spec.name) == Some(&ResolveImage::Always),
                planned_digest: None,
            };
            self.lookups.insert(spec.name.clone(), lookup);
        }
        if !flags.build && !self.stack.built_images.is_empty() {
            output.note("warning: the `build` sections are ignored; to build the images, add --build");
        }
        Ok(())
    }

    pub fn request(&self, flags: &StackFlags) -> StackRequest {
        StackRequest {
            networks: self.stack.networks.clone(),
            attachable: self.attachable.clone(),
            shared_volumes: directories::shared(&self.stack).map(str::to_owned).collect(),
            declares_version_3: self.compose.declares_version_3,
            commit: self.commit.clone(),
            options: StackOptions {
                prune: flags.prune,
                confirm_opening: flags.confirm_opening,
            },
            secrets: self.stack.secrets.clone(),
            configs: self.stack.configs.clone(),
            services: self.stack.services.clone(),
            images: self.lookups.clone(),
        }
    }

    /// Requests a dry run from the daemon. Fails if it would reject an object, with the object's place in the files.
    pub async fn plan(&self, request: &StackRequest, client: &Client) -> Result<StackPlan, CliError> {
        let plan: StackPlan = match client
            .http()
            .post(&format!("{}/plan", stack_path(&self.name)), request)
            .await
        {
            Err(CliError::Daemon {
                status: 413, message, ..
            }) => {
                return Err(CliError::Failed(format!(
                    "the stack is too large ({message}); put large files into an image, or make them `external`"
                )));
            }
            plan => plan?,
        };
        let Some(StackProblem {
            kind,
            name,
            mut message,
            volume,
        }) = plan.problem
        else {
            return Ok(plan);
        };
        if let Some(key) = volume.and_then(|volume| self.stack.client_paths.volumes.get(&volume)) {
            message =
                format!("{message}. For a directory, add `{key}: {{labels: …}}` to the top-level `volumes`");
        }
        if name.is_empty() {
            return Err(CliError::Failed(message));
        }
        let key = self
            .stack
            .keys
            .iter()
            .find(|((of, known), _)| *of == kind && *known == name);
        Err(self
            .compose
            .error(key.map_or(&name, |(_, key)| key), message)
            .into())
    }
}

/// Returns one of the `deployed` services that runs a build of the image `name`. Prefers a service that is not a job,
/// because a rollback leaves jobs at the newer build.
fn user_of_build<'a>(name: &str, deployed: impl Iterator<Item = &'a Service>) -> Option<&'a ServiceSpec> {
    let is_user = |spec: &&ServiceSpec| {
        spec.image().contains('@')
            && spec
                .labels
                .get(IMAGE_LABEL)
                .is_some_and(|it| Build::with_tag(it) == name)
    };
    let is_job = |spec: &&ServiceSpec| {
        spec.mode
            .as_ref()
            .is_some_and(|it| it.replicated_job.is_some() || it.global_job.is_some())
    };
    deployed.map(|it| &it.spec).filter(is_user).min_by_key(is_job)
}

/// Returns the commit that is checked out in `dir`, followed by `-dirty` if tracked files have changed.
async fn git_commit(dir: &Path) -> Option<String> {
    let arguments = "-c core.fsmonitor=false describe --always --dirty --abbrev=12 --exclude=*".split(' ');
    let ran = tokio::process::Command::new("git")
        .args(arguments)
        .current_dir(dir)
        .output()
        .await
        .ok()?;
    ran.status
        .success()
        .then(|| String::from_utf8_lossy(&ran.stdout).trim().to_owned())
}

fn image(spec: &mut ServiceSpec) -> &mut String {
    &mut spec.task_template.container_spec.get_or_insert_default().image
}
