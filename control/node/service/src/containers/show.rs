//! Converts the runtime's tasks to Docker's container representation.
//!
//! The result combines the service spec with the image's defaults and is the same for every runtime. Secrets and
//! configs are never included.

mod mounts;
mod networks;

use mesh_api::engine::Map;
use mesh_api::engine::container::{
    Container, ContainerConfig, ContainerHealth, ContainerState, ContainerSummary, Empty, HealthcheckResult,
    NetworkMode,
};
use mesh_api::engine::container_spec::ContainerSpec;
use mesh_api::engine::container_state::{HostConfig, LogConfig, NetworkSettings, RestartPolicy};
use mesh_api::human::human_duration;
use mesh_convert::event::health_name;
use mesh_convert::health::show_check;
use mesh_convert::{container_options, time_text};
use mesh_model::object::Health;
use mesh_model::spec::LogDriver;
use mesh_model::time::Timestamp;
use mesh_rpc::clock::now;
use mesh_runtime::health::log::{HealthHistory, HealthResult};
use mesh_runtime::task::{ExistingTask, RunState};
use mesh_runtime::volume::Volume;
use nix::sys::signal::Signal;

use self::mounts::mount_points;
use self::networks::{listed_ports, network_settings, ports};

/// Returns the container's `NetworkMode`.
fn network_mode(task: &ExistingTask) -> String {
    if task.launch.options.host_network {
        "host"
    } else {
        "default"
    }
    .to_owned()
}

/// Returns the health suffix of a running container's status in `docker ps`.
fn health_text(health: Health) -> &'static str {
    match health {
        Health::None => "",
        Health::Starting => " (health: starting)",
        Health::Healthy => " (healthy)",
        Health::Failing => " (health: failing)",
        Health::Unhealthy => " (unhealthy)",
        Health::Stopping => " (stopping)",
    }
}

/// Returns Docker's name for the state of a task's process.
pub fn state_name(state: &RunState) -> &'static str {
    match state {
        RunState::Prepared => "created",
        RunState::Running { .. } => "running",
        RunState::Exited { .. } => "exited",
    }
}

/// Converts a task to an entry of Docker's container list.
pub fn summary(task: &ExistingTask, health: Health) -> ContainerSummary {
    let since = |time: Timestamp| human_duration(saturating_i64(now().since(time).as_secs()));
    let status = match task.state {
        RunState::Prepared => "Created".to_owned(),
        RunState::Running { .. } => {
            format!(
                "Up {}{}",
                since(task.times.started.unwrap_or(task.created)),
                health_text(health)
            )
        }
        RunState::Exited { code } => {
            let ended = task.times.ended.map(|ended| format!(" {} ago", since(ended)));
            format!("Exited ({code}){}", ended.unwrap_or_default())
        }
    };
    let networks = network_settings(task).networks;
    ContainerSummary {
        id: task.prepared.container_id.clone(),
        names: vec![format!("/{}", task.launch.name)],
        image: task.launch.image.clone(),
        image_id: image_id(task),
        command: join_command_line(&command_line(task)),
        created: saturating_i64(task.created.0 / 1_000_000_000),
        ports: listed_ports(&ports(task)),
        labels: labels(task),
        state: state_name(&task.state).to_owned(),
        status,
        host_config: NetworkMode {
            network_mode: network_mode(task),
        },
        network_settings: NetworkSettings {
            networks,
            ..NetworkSettings::default()
        },
        mounts: mount_points(task, &[]),
    }
}

/// Converts a task to the output of `docker inspect`. `volumes` are the node's volumes, which supply the mount paths.
pub fn container(
    task: &ExistingTask,
    health: Health,
    checks: HealthHistory,
    volumes: &[Volume],
) -> Container {
    let mut line = command_line(task).into_iter();
    Container {
        id: task.prepared.container_id.clone(),
        created: time_text(task.created),
        path: line.next().unwrap_or_default(),
        args: line.collect(),
        state: state(task, health, checks),
        image: image_id(task),
        name: format!("/{}", task.launch.name),
        restart_count: 0,
        platform: "linux".to_owned(),
        config: config(task),
        host_config: host_config(task),
        mounts: mount_points(task, volumes),
        network_settings: network_settings(task),
    }
}

fn state(task: &ExistingTask, health: Health, checks: HealthHistory) -> ContainerState {
    let (pid, exit_code) = match task.state {
        RunState::Prepared => (0, 0),
        RunState::Running { pid } => (i64::from(pid), 0),
        RunState::Exited { code } => (0, i64::from(code)),
    };
    // Docker shows an unset time as Go's zero time.
    let time = |time: Option<Timestamp>| time.map_or_else(|| "0001-01-01T00:00:00Z".to_owned(), time_text);
    ContainerState {
        status: state_name(&task.state).to_owned(),
        running: pid != 0,
        pid,
        exit_code,
        started_at: time(task.times.started),
        finished_at: time(task.times.ended),
        health: (health != Health::None).then(|| ContainerHealth {
            status: health_name(health).to_owned(),
            failing_streak: checks
                .failing_streak
                .max(u32::from(health == Health::Failing))
                .into(),
            log: checks.results.into_iter().map(health_result).collect(),
        }),
        ..ContainerState::default()
    }
}

fn health_result(HealthResult { start, end, outcome }: HealthResult) -> HealthcheckResult {
    let exit_code = outcome.exit_code.into();
    let output = outcome.raw_output;
    HealthcheckResult {
        start: time_text(start),
        end: time_text(end),
        exit_code,
        output,
    }
}

fn config(task: &ExistingTask) -> ContainerConfig {
    let launch = &task.launch;
    let image = &task.image.config;
    let (entrypoint, cmd) = image.command(&launch.command, &launch.args);
    let or_image = |given: &Option<String>, of_image: &String| given.as_ref().unwrap_or(of_image).clone();
    let stop_signal = launch.stop_signal.or(image.stop_signal);
    let stop_signal = stop_signal.map(|number| {
        Signal::try_from(number).map_or_else(|_| number.to_string(), |signal| signal.as_str().to_owned())
    });
    let volumes = image.volumes.iter().map(|path| (path.clone(), Empty {}));
    ContainerConfig {
        hostname: launch.hostname_in(&task.prepared.container_id).to_owned(),
        user: or_image(&launch.user, &image.user),
        exposed_ports: ports(task).into_keys().map(|port| (port, Empty {})).collect(),
        tty: launch.options.tty,
        open_stdin: launch.options.open_stdin,
        env: task.environment(),
        cmd: cmd.to_vec(),
        healthcheck: task.prepared.health.as_ref().and_then(show_check),
        image: launch.image.clone(),
        volumes: volumes.collect(),
        working_dir: or_image(&launch.dir, &image.working_dir),
        entrypoint: entrypoint.to_vec(),
        labels: labels(task),
        stop_signal: stop_signal.unwrap_or_default(),
        stop_timeout: saturating_i64(launch.stop_grace_period.as_secs()),
    }
}

fn host_config(task: &ExistingTask) -> HostConfig {
    let launch = &task.launch;
    let mut spec = ContainerSpec::default();
    container_options::show(&launch.options, &mut spec);
    let log = launch.options.log_driver.clone();
    let LogDriver { name, options } = log.unwrap_or_else(|| LogDriver {
        name: "json-file".to_owned(),
        options: Map::new(),
    });
    let mut port_bindings = ports(task);
    port_bindings.retain(|_, bindings| bindings.is_some());
    HostConfig {
        log_config: LogConfig {
            kind: name,
            config: options,
        },
        network_mode: network_mode(task),
        port_bindings,
        restart_policy: RestartPolicy {
            name: "no".to_owned(),
            maximum_retry_count: 0,
        },
        auto_remove: launch.standalone.is_some_and(|standalone| standalone.auto_remove),
        cap_add: spec.capability_add,
        cap_drop: spec.capability_drop,
        extra_hosts: launch.hosts.iter().flat_map(|line| extra_hosts(line)).collect(),
        group_add: spec.groups,
        oom_score_adj: spec.oom_score_adj,
        privileged: launch.options.privileged,
        readonly_rootfs: launch.read_only,
        sysctls: spec.sysctls,
        memory: saturating_i64(launch.resources.limits.memory_bytes),
        memory_reservation: saturating_i64(launch.resources.reservations.memory_bytes),
        nano_cpus: saturating_i64(launch.resources.limits.nano_cpus),
        pids_limit: Some(saturating_i64(launch.resources.pids_limit)).filter(|limit| *limit != 0),
        ulimits: spec.ulimits,
        mounts: spec.mounts,
        init: spec.init,
        ..HostConfig::default()
    }
}

/// Converts a line of a hosts file to Docker's format, with one `NAME:ADDRESS` entry per name.
fn extra_hosts(line: &str) -> Vec<String> {
    let mut words = line.split_whitespace();
    let address = words.next().unwrap_or_default();
    words.map(|name| format!("{name}:{address}")).collect()
}

/// Returns the image's labels merged with the container's labels, which take precedence.
pub fn labels(task: &ExistingTask) -> Map {
    task.image
        .config
        .labels
        .clone()
        .into_iter()
        .chain(task.launch.container_labels())
        .collect()
}

/// Returns the ID of the task's image, or an empty string if the image has no ID.
fn image_id(task: &ExistingTask) -> String {
    task.image.id.map_or_default(|id| id.to_string())
}

fn command_line(task: &ExistingTask) -> Vec<String> {
    task.image
        .config
        .command_line(&task.launch.command, &task.launch.args)
}

/// Converts to the signed integer that Docker's API uses, saturating at `i64::MAX`.
fn saturating_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Joins a command line as Docker does, quoting arguments that contain spaces.
fn join_command_line(words: &[String]) -> String {
    let quoted = |word: &String| {
        if word.contains(' ') {
            format!("'{word}'")
        } else {
            word.clone()
        }
    };
    words.iter().map(quoted).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_and_extra_hosts_are_formatted_like_docker() {
        let words = ["/bin/sh", "-c", "echo hello world"].map(str::to_owned);
        assert_eq!(join_command_line(&words), "/bin/sh -c 'echo hello world'");
        assert_eq!(
            extra_hosts("192.0.2.1 db cache"),
            ["db:192.0.2.1", "cache:192.0.2.1"]
        );
    }
}
