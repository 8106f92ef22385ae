//! The flags that `service create` and `service update` share.
//!
//! Flags for single values ([`SpecFlags`]) are identical in both commands. Flags for lists ([`lists`]) differ: for
//! example, `create` has `--env`, and `update` has `--env-add` and `--env-rm`.

mod container;
pub mod container_lists;
mod cron;
mod generic_resource;
pub mod health;
pub mod lists;
pub mod policy;
mod publish;
mod requests;
mod resources;
mod restart;
pub mod scale;
pub mod secret_config;
mod update;
mod wait;

use clap::Args;
use mesh_api::engine::service::ServiceSpec;
use mesh_api::label::{POLICY, UPDATE_CANARY, UPDATE_CANARY_AUTO};

use crate::client::ImageOptions;
use crate::commands::unsupported::UnsupportedServiceFlags;
use crate::error::CliError;

pub use wait::WaitFlags;

/// Flags for the single-valued fields of a service spec.
#[derive(Debug, Default, Args)]
pub struct SpecFlags {
    #[command(flatten)]
    scale: scale::ScaleFlags,
    /// Endpoint mode: 'vip' resolves the service name to a virtual IP, and 'dnsrr' to the addresses of its tasks
    /// [default: vip]
    #[arg(long, value_name = "MODE", value_parser = ["vip", "dnsrr"])]
    endpoint_mode: Option<String>,
    /// Whether to reject the traffic that the service's network policy does not allow, or only to report it [default:
    /// enforce]
    #[arg(long, value_name = "MODE", value_parser = ["enforce", "audit"], help_heading = "Network policy")]
    policy: Option<String>,
    #[command(flatten)]
    container: container::ContainerFlags,
    #[command(flatten)]
    health: health::HealthFlags,
    #[command(flatten)]
    resources: resources::ResourceFlags,
    #[command(flatten)]
    restart: restart::RestartFlags,
    #[command(flatten)]
    schedule: cron::ScheduleFlags,
    #[command(flatten)]
    requests: requests::RequestFlags,
    #[command(flatten, next_help_heading = "Update")]
    update: update::UpdateFlags,
    /// Pause updates once this percentage of tasks is updated, such as 10%, and send the same percentage of new
    /// connections to those tasks. Use 'off' to let the update finish
    #[arg(long, value_name = "SHARE|off", help_heading = "Update")]
    update_canary: Option<String>,
    /// Automatically finish or roll back a canary update by comparing the request failure rates of the new and old
    /// tasks. Requires --update-canary
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", help_heading = "Update")]
    update_canary_auto: Option<bool>,
    #[command(flatten, next_help_heading = "Rollback")]
    rollback: update::RollbackFlags,
    /// Do not pin the image to a digest. Each node then resolves the image name by itself
    #[arg(long)]
    no_resolve_image: bool,
    /// Send registry authentication details to swarm agents
    #[arg(long)]
    with_registry_auth: bool,
    #[command(flatten)]
    unsupported: UnsupportedServiceFlags,
}

impl SpecFlags {
    /// Returns whether `--schedule` is set.
    pub fn has_schedule(&self) -> bool {
        self.schedule.schedule.is_some()
    }

    /// Returns the settings of `--with-registry-auth` and `--no-resolve-image` for the image in `spec`.
    pub fn image_options(&self, spec: &ServiceSpec) -> Result<ImageOptions, CliError> {
        ImageOptions::new(spec, self.with_registry_auth, self.no_resolve_image)
    }

    /// Applies the flags that are set to the service spec. Fails if a flag is unsupported, conflicts with another flag
    /// or does not apply to the service's mode.
    pub fn apply(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        self.unsupported.check()?;
        self.scale.apply(spec)?;
        self.schedule.apply(spec);
        self.requests.apply(spec);
        self.container.apply(spec);
        self.health.apply(spec)?;
        self.resources.apply(&mut spec.task_template.resources);
        self.restart.apply(&mut spec.task_template.restart_policy);
        spec.update_config = self.update.apply(spec.update_config.take());
        spec.rollback_config = self.rollback.apply(spec.rollback_config.take());
        match self.update_canary.as_deref() {
            Some("off" | "100%") => {
                spec.labels
                    .retain(|key, _| key != UPDATE_CANARY && key != UPDATE_CANARY_AUTO);
            }
            Some(share) => drop(spec.labels.insert(UPDATE_CANARY.to_owned(), share.to_owned())),
            None => {}
        }
        match self.update_canary_auto {
            Some(true) => drop(spec.labels.insert(UPDATE_CANARY_AUTO.to_owned(), "on".to_owned())),
            Some(false) => drop(spec.labels.remove(UPDATE_CANARY_AUTO)),
            None => {}
        }
        spec.labels
            .extend(self.policy.clone().map(|mode| (POLICY.to_owned(), mode)));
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
