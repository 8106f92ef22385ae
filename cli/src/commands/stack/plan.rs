//! Compares Compose files with the cluster, for `stack deploy` and `stack diff`. Nothing here changes the cluster.

use std::collections::BTreeMap;

use clap::Args;
use mesh_api::engine::content::{ConfigReference, ContentSpec, SecretReference};
use mesh_api::engine::filter::Filters;
use mesh_api::engine::network::{ENCRYPTED_OPTION, Network, NetworkCreate};
use mesh_api::engine::service::{Service, ServiceSpec};
use mesh_api::label::VOLUME_SCOPE;
use mesh_api::mesh::{PlannedContent, StackPlan, StackProblem, StackRequest};
use mesh_compose::{Compose, IMAGE_LABEL, ResolveImage, Stack};

use super::directories::{self, Fill};
use super::files::{FileFlags, warn};
use super::name::{stack_name, with_stack};
use crate::client::Client;
use crate::commands::force_counter::increment;
use crate::commands::service::flags::secret_config::ContentReference;
use crate::error::CliError;
use crate::output::Output;

/// The arguments that describe the desired state of a stack.
#[derive(Debug, Args)]
pub struct StackFlags {
    /// Name of the stack [default: the top-level name in the Compose file]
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
}

/// The desired state of a stack from its Compose files, and the stack's currently deployed services.
pub struct Deployment {
    compose: Compose,
    /// The desired stack, without the networks that already exist.
    pub stack: Stack,
    /// The deployed services that the Compose files still define, keyed by name.
    pub existing: BTreeMap<String, Service>,
    /// The services that `--prune` removes.
    pub pruned: Vec<Service>,
}

impl Deployment {
    /// Reads the Compose files and the stack's existing objects, and prints warnings. Fails if a file is invalid, an
    /// external network is missing, or an existing network lacks a requested `encrypted` or `internal` setting.
    pub async fn read(flags: &StackFlags, client: &Client, output: &mut Output) -> Result<Self, CliError> {
        let (compose, mut context) = flags.files.read(true, output)?;
        let name = flags.stack.as_deref().or(compose.name()).ok_or_else(|| {
            CliError::Usage(
                "the stack has no name; pass one as an argument, or set `name` in the Compose file"
                    .to_owned(),
            )
        })?;
        let filters = with_stack(Filters::default(), name);
        let services = client.services(&filters).await?;
        let container =
            |it: &Service| Some((it.spec.name.clone(), it.spec.task_template.container_spec.clone()?));
        context.deployed.containers = services.iter().filter_map(container).collect();
        if compose.mounts_client_directory(&context) {
            context.deployed.volumes = directories::volume_names(client).await?;
        }
        let mut stack = compose.stack(name, &context)?;
        warn(&stack.warnings, output);
        directories::limit_host_path_creation(&mut stack, &context.deployed, client).await?;
        if !compose.is_version_3 {
            directories::reuse_anonymous_volumes(&mut stack, client).await?;
        }
        let (mut existing, mut pruned) = (BTreeMap::new(), Vec::new());
        for service in services {
            if let Some(spec) = stack.services.iter_mut().find(|spec| spec.name == service.spec.name) {
                spec.task_template.force_update = service.spec.task_template.force_update;
                existing.insert(spec.name.clone(), service);
            } else if flags.prune {
                pruned.push(service);
            }
        }
        check_external(&stack.external_networks, client).await?;
        for current in client.networks(&filters).await? {
            for wanted in stack.networks.extract_if(.., |wanted| wanted.name == current.name) {
                check_unchanged(&wanted, &current)?;
            }
        }
        Ok(Self { compose, stack, existing, pruned })
    }

    /// Requests a dry run of the deployment from the daemon. `resolve` returns the image resolution policy for a
    /// service name. Fails if the daemon would reject an object. The error gives the object's location in the Compose
    /// files.
    pub async fn plan(
        &self,
        resolve: impl Fn(&str) -> ResolveImage,
        client: &Client,
    ) -> Result<StackPlan, CliError> {
        let mut services = self.stack.services.clone();
        for spec in &mut services {
            if let Some(current) = self.existing.get(&spec.name) {
                keep_image(spec, &current.spec, resolve(&spec.name));
            }
        }
        let request = StackRequest {
            networks: self.stack.networks.clone(),
            removed_services: self.pruned.iter().map(|service| service.id.clone()).collect(),
            secrets: self.stack.secrets.clone(),
            configs: self.stack.configs.clone(),
            services,
        };
        let plan: StackPlan = client.http().post("/mesh/v1/stacks/plan", &request).await?;
        let Some(StackProblem { kind, name, mut message }) = plan.problem else { return Ok(plan) };
        let mut volumes = self.stack.client_paths.volumes.iter().filter(|_| message.contains(VOLUME_SCOPE));
        if let Some((_, key)) = volumes.find(|(name, _)| message.contains(&format!("{name} "))) {
            message =
                format!("{message}. For a directory, add `{key}: {{labels: …}}` to the top-level `volumes`");
        }
        let key = self.stack.keys.iter().find(|((of, known), _)| *of == kind && *known == name);
        Err(self.compose.error(key.map_or(&name, |(_, key)| key), message).into())
    }

    /// Gives the secrets and configs the versioned names from `plan`. Also increments `ForceUpdate` in the specs of
    /// failed jobs, so that the deployment runs those jobs again.
    pub fn adopt(&mut self, plan: &StackPlan) -> Result<(), CliError> {
        let Stack { secrets, configs, services, .. } = &mut self.stack;
        rename::<SecretReference>(secrets, &plan.secrets, services);
        rename::<ConfigReference>(configs, &plan.configs, services);
        for (spec, _) in services.iter_mut().zip(&plan.services).filter(|(_, planned)| planned.is_failed_job)
        {
            spec.task_template.force_update = increment("ForceUpdate", spec.task_template.force_update)?;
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

/// Copies the already resolved image from `current` to `spec`, unless the image name has changed or `resolve` is
/// `Always`.
pub fn keep_image(spec: &mut ServiceSpec, current: &ServiceSpec, resolve: ResolveImage) {
    let is_same_image = spec.labels.get(IMAGE_LABEL) == current.labels.get(IMAGE_LABEL);
    if let (Some(container), Some(current)) =
        (&mut spec.task_template.container_spec, &current.task_template.container_spec)
        && is_same_image
        && resolve != ResolveImage::Always
    {
        container.image.clone_from(&current.image);
    }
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

/// Fails if a network should be encrypted or internal but exists without that setting. Networks cannot be changed.
fn check_unchanged(wanted: &NetworkCreate, current: &Network) -> Result<(), CliError> {
    let what =
        if wanted.options.contains_key(ENCRYPTED_OPTION) && !current.options.contains_key(ENCRYPTED_OPTION) {
            ENCRYPTED_OPTION
        } else if wanted.internal && !current.internal {
            "internal"
        } else {
            return Ok(());
        };
    Err(CliError::Failed(format!(
        "network {} already exists and is not {what}; networks cannot be changed, so rename the network in the \
         Compose file or remove the stack first",
        wanted.name
    )))
}
