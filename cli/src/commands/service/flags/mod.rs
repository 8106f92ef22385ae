//! Flags of `service create` and `service update`, each defined once for both. Flags for single values
//! ([`SpecFlags`]) are the same in both. Flags for lists ([`lists`]) differ: `--env` of `create` is
//! `--env-add` and `--env-rm` in `update`.

mod container;
pub mod container_lists;
mod generic_resource;
pub mod health;
pub mod lists;
mod resources;
mod restart;
pub mod scale;
pub mod secret_config;
mod update;
mod wait;

use clap::Args;
use mesh_api::engine::service::ServiceSpec;
use mesh_api::mesh::UPDATE_CANARY_LABEL;
use mesh_login::{ConfigFile, Login};

use crate::commands::unsupported::UnsupportedServiceFlags;
use crate::error::CliError;

pub use wait::WaitFlags;

/// Flags for single values of a service's spec.
#[derive(Debug, Default, Args)]
pub struct SpecFlags {
    #[command(flatten)]
    scale: scale::ScaleFlags,
    /// Endpoint mode: one virtual IP, or the addresses of the tasks by DNS round-robin [default: vip]
    #[arg(long, value_name = "MODE", value_parser = ["vip", "dnsrr"])]
    endpoint_mode: Option<String>,
    #[command(flatten)]
    container: container::ContainerFlags,
    #[command(flatten)]
    health: health::HealthFlags,
    #[command(flatten)]
    resources: resources::ResourceFlags,
    #[command(flatten)]
    restart: restart::RestartFlags,
    #[command(flatten, next_help_heading = "Update")]
    update: update::UpdateFlags,
    /// Hold updates at this share of tasks and of new connections, such as 10%; off lets them go on
    #[arg(long, value_name = "SHARE|off", help_heading = "Update")]
    update_canary: Option<String>,
    #[command(flatten, next_help_heading = "Rollback")]
    rollback: update::RollbackFlags,
    /// A flag of docker without effect: the daemon finds out what the name of an image means
    #[arg(long, hide = true)]
    no_resolve_image: bool,
    /// Send registry authentication details to swarm agents
    #[arg(long)]
    with_registry_auth: bool,
    #[command(flatten)]
    unsupported: UnsupportedServiceFlags,
}

/// The user's login at the registry of a service's image.
pub fn registry_login(spec: &ServiceSpec) -> Option<Login> {
    ConfigFile::of_user().find(&spec.task_template.container_spec.as_ref()?.image)
}

impl SpecFlags {
    /// What the nodes are to log in with, if they are.
    pub fn registry_login(&self, spec: &ServiceSpec) -> Option<Login> {
        self.with_registry_auth.then(|| registry_login(spec)).flatten()
    }

    /// Applies the flags to the spec; a flag that is not given leaves its value.
    pub fn apply(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        self.unsupported.check()?;
        self.scale.apply(spec)?;
        self.container.apply(spec);
        self.health.apply(spec)?;
        self.resources.apply(&mut spec.task_template.resources);
        self.restart.apply(&mut spec.task_template.restart_policy);
        spec.update_config = self.update.apply(spec.update_config.take());
        spec.rollback_config = self.rollback.apply(spec.rollback_config.take());
        match self.update_canary.as_deref() {
            Some("off" | "100%") => drop(spec.labels.remove(UPDATE_CANARY_LABEL)),
            Some(share) => drop(spec.labels.insert(UPDATE_CANARY_LABEL.to_owned(), share.to_owned())),
            None => {}
        }
        if let Some(mode) = &self.endpoint_mode {
            spec.endpoint_spec.get_or_insert_default().mode.clone_from(mode);
        }
        let is_job = |mode: &mesh_api::engine::service::ServiceMode| {
            mode.replicated_job.is_some() || mode.global_job.is_some()
        };
        let updates = spec.update_config.is_some() || spec.rollback_config.is_some();
        if updates && spec.mode.as_ref().is_some_and(is_job) {
            let reason = "update and rollback configuration is not supported for jobs";
            return Err(CliError::Usage(reason.to_owned()));
        }
        Ok(())
    }
}
