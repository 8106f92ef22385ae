//! Flags for a service's container: process, hostname, filesystem, logging and privileges.

use clap::Args;
use mesh_api::engine::container_spec::{ContainerSpec, LogDriver};
use mesh_api::engine::service::ServiceSpec;

use crate::output::list::key_value;
use crate::parse::shell_words::ShellWords;
use crate::parse::{capability, container_labels, units};

/// Container flags that `service create` and `service update` share.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Container")]
pub struct ContainerFlags {
    /// Container hostname
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "PATH")]
    workdir: Option<String>,
    /// Signal to stop the container
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Time to wait before force killing a container (ns|us|ms|s|m|h) [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    stop_grace_period: Option<i64>,
    /// Mount the container's root filesystem as read only
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_possible_values = true
    )]
    read_only: Option<bool>,
    /// Use an init inside each service container to forward signals and reap processes
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    init: Option<bool>,
    /// Allocate a pseudo-TTY
    #[arg(short, long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    tty: Option<bool>,
    /// Give the container all capabilities and access to all devices on its node. Use --privileged=false to turn this
    /// off
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    privileged: Option<bool>,
    /// Size of /dev/shm, in bytes or with a unit, such as 1g (0 = default) [default: 64m]
    #[arg(long, value_name = "BYTES", value_parser = units::memory)]
    shm_size: Option<i64>,
    /// Logging driver for service, such as json-file, local, journald, syslog or none
    #[arg(long, value_name = "NAME")]
    log_driver: Option<String>,
    /// Logging driver options, such as max-size=10m
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value, requires = "log_driver")]
    log_opt: Vec<(String, String)>,
    /// Tune host's OOM preferences (-1000 to 1000)
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    oom_score_adj: Option<i64>,
    /// Add Linux capabilities
    #[arg(long, value_name = "CAPABILITY", value_parser = capability)]
    cap_add: Vec<String>,
    /// Drop Linux capabilities
    #[arg(long, value_name = "CAPABILITY", value_parser = capability)]
    cap_drop: Vec<String>,
    /// Overwrite the default ENTRYPOINT of the image. The value is split using shell quoting rules
    #[arg(long, value_name = "COMMAND", allow_hyphen_values = true)]
    entrypoint: Option<ShellWords>,
}

impl ContainerFlags {
    /// Updates the service spec with the flags that the user passed.
    pub fn apply(&self, spec: &mut ServiceSpec) {
        if let Some(name) = &self.log_driver {
            let options = self.log_opt.iter().cloned().collect();
            spec.task_template.log_driver = (!name.is_empty()).then(|| LogDriver {
                name: name.clone(),
                options,
            });
        }
        let container: &mut ContainerSpec = spec.task_template.container_spec.get_or_insert_default();
        for (field, value) in [
            (&mut container.hostname, &self.hostname),
            (&mut container.user, &self.user),
            (&mut container.dir, &self.workdir),
            (&mut container.stop_signal, &self.stop_signal),
        ] {
            if let Some(value) = value {
                field.clone_from(value);
            }
        }
        container.stop_grace_period = self.stop_grace_period.or(container.stop_grace_period);
        container.read_only = self.read_only.unwrap_or(container.read_only);
        container.init = self.init.or(container.init);
        container.tty = self.tty.unwrap_or(container.tty);
        container.oom_score_adj = self.oom_score_adj.unwrap_or(container.oom_score_adj);
        if let Some(privileged) = self.privileged {
            container_labels::set_privileged(&mut container.labels, privileged);
        }
        if let Some(bytes) = self.shm_size {
            container_labels::set_shm_size(&mut container.labels, bytes);
        }
        move_capabilities(
            &self.cap_add,
            &mut container.capability_drop,
            &mut container.capability_add,
        );
        move_capabilities(
            &self.cap_drop,
            &mut container.capability_add,
            &mut container.capability_drop,
        );
        if let Some(ShellWords(entrypoint)) = &self.entrypoint {
            container.command.clone_from(entrypoint);
        }
    }
}

/// Removes `names` from `from` and adds them to `to`, which is left sorted and without duplicates.
fn move_capabilities(names: &[String], from: &mut Vec<String>, to: &mut Vec<String>) {
    from.retain(|existing| !names.contains(existing));
    to.extend(names.iter().cloned());
    to.sort_unstable();
    to.dedup();
}
