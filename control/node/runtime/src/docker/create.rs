//! Builds the Docker Engine's container creation request from a `TaskLaunch` and its image.
//!
//! This module maps the fields of a task's spec to Docker's container settings. The native runtime's counterpart is
//! `native/bundle.rs`.

use std::collections::HashMap;
use std::path::Path;

use bollard::models::{
    ContainerCreateBody, DeviceMapping, HealthConfig, HostConfig, HostConfigLogConfig, Mount,
    MountBindOptions, MountTmpfsOptions, MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig,
    ResourcesUlimits, RestartPolicy, RestartPolicyNameEnum,
};
use mesh_model::label;
use mesh_model::spec::{self, MountSource, Propagation, Seccomp};

use super::config::{DockerConfig, LABEL_OWNER, LABEL_TASK};
use super::gate;
use super::images::ResolvedImage;
use crate::native::mounts::is_api;
use crate::task::{TaskLaunch, default_core_limit, pids_limit};

/// A read-only bind mount of a node's file or directory into the container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    /// Path on the node, as the engine sees it.
    pub source: String,
    /// Path in the container.
    pub target: String,
}

impl Binding {
    pub fn new(source: &Path, target: &str) -> Self {
        Self {
            source: source.to_string_lossy().into_owned(),
            target: target.to_owned(),
        }
    }
}

/// Returns the request that creates a task's container. The container's entry point is the gate, a helper that runs the
/// task's command once the network is ready.
pub fn container(
    launch: &TaskLaunch,
    image: &ResolvedImage,
    bindings: Vec<Binding>,
    config: &DockerConfig,
    log_driver: spec::LogDriver,
) -> ContainerCreateBody {
    let some = |list: &[String]| (!list.is_empty()).then(|| list.to_vec());
    let mut labels: HashMap<_, _> = launch.container_labels().into_iter().collect();
    labels.insert(LABEL_OWNER.to_owned(), config.owner());
    labels.insert(LABEL_TASK.to_owned(), launch.id.to_string());
    let verb = if launch.options.init { "hold-init" } else { "hold" };
    ContainerCreateBody {
        image: Some(image.name.clone()),
        hostname: launch.hostname.clone(),
        user: launch.user.clone(),
        working_dir: launch.dir.clone(),
        env: some(&launch.env),
        entrypoint: Some([gate::PROGRAM, "gate", verb, "--"].map(str::to_owned).to_vec()),
        cmd: Some(image.command_line(launch)),
        tty: Some(launch.options.tty),
        open_stdin: Some(launch.options.open_stdin),
        labels: Some(labels),
        // Disable Docker's networking unless the task uses the host network. The dataplane creates the task's
        // interfaces, and skipping Docker's setup makes the container start faster.
        network_disabled: Some(!launch.options.host_network),
        stop_signal: launch.stop_signal.map(|signal| signal.to_string()),
        stop_timeout: Some(signed(launch.stop_grace_period.as_secs())),
        // Disable the Docker Engine's health checks, because meshd runs the checks itself.
        healthcheck: Some(HealthConfig {
            test: Some(vec!["NONE".to_owned()]),
            ..HealthConfig::default()
        }),
        host_config: Some(HostConfig {
            log_config: Some(log_config(log_driver)),
            ..host_config(launch, bindings, config)
        }),
        ..ContainerCreateBody::default()
    }
}

/// Makes a new container join the network and PID namespaces of the container `other`.
pub fn join_namespaces(body: &mut ContainerCreateBody, other: &str) {
    body.network_disabled = Some(false);
    let host = body.host_config.get_or_insert_default();
    host.network_mode = Some(format!("container:{other}"));
    host.pid_mode.clone_from(&host.network_mode);
}

fn host_config(launch: &TaskLaunch, bindings: Vec<Binding>, config: &DockerConfig) -> HostConfig {
    let options = &launch.options;
    let limit = |amount: u64| (amount != 0).then(|| signed(amount));
    let some = |list: &[String]| (!list.is_empty()).then(|| list.to_vec());
    let no = RestartPolicy {
        name: Some(RestartPolicyNameEnum::NO),
        maximum_retry_count: None,
    };
    let no_dumps = default_core_limit();
    let no_dumps = options
        .ulimits
        .iter()
        .all(|limit| limit.name != no_dumps.name)
        .then_some(no_dumps);
    let ulimits = options
        .ulimits
        .iter()
        .chain(&no_dumps)
        .map(|limit| ResourcesUlimits {
            name: Some(limit.name.clone()),
            soft: Some(limit.soft),
            hard: Some(limit.hard),
        });
    let binds: Vec<_> = options
        .mounts
        .iter()
        .filter_map(|own| creating_bind(own, config))
        .collect();
    let own = options
        .mounts
        .iter()
        .filter(|own| creating_bind(own, config).is_none())
        .map(|own| mount(own, config));
    let devices = options.devices.iter().map(|device| DeviceMapping {
        path_on_host: Some(device.host_path.clone()),
        path_in_container: Some(device.container_path.clone()),
        cgroup_permissions: Some(device.permissions.clone()),
    });
    HostConfig {
        network_mode: Some(if options.host_network { "host" } else { "none" }.to_owned()),
        privileged: Some(options.privileged),
        devices: Some(devices.collect()),
        shm_size: options.shm_size_bytes.map(signed),
        security_opt: some(&security_options(launch)),
        restart_policy: Some(no),
        memory: limit(launch.resources.limits.memory_bytes),
        nano_cpus: limit(launch.resources.limits.nano_cpus),
        pids_limit: pids_limit(&launch.resources).map(signed),
        readonly_rootfs: Some(launch.read_only),
        mounts: Some(own.chain(bindings.into_iter().map(bind_mount)).collect()),
        binds: some(&binds),
        group_add: some(&options.groups),
        cgroup_parent: config.cgroup_parent.clone(),
        cap_add: some(&options.capability_add),
        cap_drop: some(&options.capability_drop),
        sysctls: Some(crate::netns::sysctls(launch)),
        ulimits: Some(ulimits.collect()),
        oom_score_adj: Some(options.oom_score_adj.into()),
        ..HostConfig::default()
    }
}

/// Returns the log settings for `driver`. Only `json-file` has no default size limit, so it gets the defaults of
/// Docker's `local` driver.
fn log_config(driver: spec::LogDriver) -> HostConfigLogConfig {
    let mut options: HashMap<String, String> = driver.options.into_iter().collect();
    if driver.name == "json-file" && !options.contains_key("max-size") {
        options
            .entry("max-file".to_owned())
            .or_insert_with(|| "5".to_owned());
        options.insert("max-size".to_owned(), "20m".to_owned());
    }
    HostConfigLogConfig {
        typ: Some(driver.name),
        config: Some(options),
    }
}

/// Returns the task's security settings in the notation of `docker run --security-opt`.
fn security_options(launch: &TaskLaunch) -> Vec<String> {
    let security = &launch.options.security;
    let seccomp = match &security.seccomp {
        Seccomp::Default => None,
        Seccomp::Unconfined => Some("unconfined"),
        Seccomp::Custom(profile) => Some(profile.as_str()),
    };
    let settings = [
        ("no-new-privileges", security.no_new_privileges.then_some("true")),
        ("seccomp", seccomp),
        ("apparmor", security.apparmor_profile.as_deref()),
        ("label", launch.labels.get(label::SELINUX).map(String::as_str)),
    ];
    settings
        .into_iter()
        .filter_map(|(name, value)| Some(format!("{name}={}", value?)))
        .collect()
}

/// Returns a bind mount that creates its source in the notation of `docker run --volume`, because engines before
/// version 23 ignore `CreateMountpoint`. Returns `None` for other mounts, and for paths that the notation cannot hold.
fn creating_bind(mount: &spec::Mount, config: &DockerConfig) -> Option<String> {
    let MountSource::Bind {
        path,
        propagation,
        create: true,
    } = &mount.source
    else {
        return None;
    };
    if is_api(Path::new(path), &config.api_socket) || path.contains(':') || mount.target.contains(':') {
        return None;
    }
    let bind = format!(
        "{path}:{}:{}",
        mount.target,
        if mount.read_only { "ro" } else { "rw" }
    );
    Some(if *propagation == Propagation::RPrivate {
        bind
    } else {
        format!("{bind},{}", propagation.as_str())
    })
}

fn bind_mount(binding: Binding) -> Mount {
    Mount {
        typ: Some(MountType::BIND),
        source: Some(binding.source),
        target: Some(binding.target),
        read_only: Some(true),
        ..Mount::default()
    }
}

fn mount(mount: &spec::Mount, config: &DockerConfig) -> Mount {
    let common = Mount {
        target: Some(mount.target.clone()),
        read_only: Some(mount.read_only),
        ..Mount::default()
    };
    match &mount.source {
        MountSource::Bind {
            path,
            propagation,
            create,
        } => {
            let is_api = is_api(Path::new(path), &config.api_socket);
            let source = if is_api {
                config.api_socket.display().to_string()
            } else {
                path.clone()
            };
            // Omit the propagation mode if it is the default, `rprivate`. The Docker Engine rejects an explicit
            // `rprivate` if the mount source contains the engine's data directory, for example if the source is `/`.
            let propagation = Some(*propagation).filter(|mode| *mode != Propagation::RPrivate);
            let options = MountBindOptions {
                propagation: propagation.and_then(|mode| mode.as_str().parse().ok()),
                create_mountpoint: (*create && !is_api).then_some(true),
                ..MountBindOptions::default()
            };
            let bind_options = Some(options).filter(|options| *options != MountBindOptions::default());
            Mount {
                typ: Some(MountType::BIND),
                source: Some(source),
                bind_options,
                ..common
            }
        }
        MountSource::Volume {
            name,
            driver,
            driver_options,
            labels,
            no_copy,
            subpath,
        } => {
            let driver = MountVolumeOptionsDriverConfig {
                name: (!driver.is_empty()).then(|| driver.clone()),
                options: Some(driver_options.clone().into_iter().collect()),
            };
            let volume = MountVolumeOptions {
                no_copy: Some(*no_copy),
                labels: Some(labels.to_map().into_iter().collect()),
                driver_config: Some(driver),
                subpath: subpath.clone(),
            };
            Mount {
                typ: Some(MountType::VOLUME),
                source: name
                    .as_ref()
                    .map(|name| format!("{}{name}", config.volume_prefix)),
                volume_options: Some(volume),
                ..common
            }
        }
        MountSource::Tmpfs { size_bytes, mode } => {
            let tmpfs = MountTmpfsOptions {
                size_bytes: (*size_bytes != 0).then(|| signed(*size_bytes)),
                mode: mode.map(i64::from),
                options: None,
            };
            Mount {
                typ: Some(MountType::TMPFS),
                tmpfs_options: Some(tmpfs),
                ..common
            }
        }
    }
}

/// Converts a number to the signed type of Docker's API, saturating at `i64::MAX`.
fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
