//! The labels of containers. `mesh-convert` copies most of their values into fields of the container spec.

use std::num::NonZeroU16;
use std::time::Duration;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::duration::duration;
use crate::is_name;
use crate::value::{Value, ValueError};

crate::labels!(ContainerValues for Container {
    /// Runs the task as a privileged container, like `--privileged`.
    PRIVILEGED = "mesh.privileged" => privileged: bool {
        since: 4,
        parse: boolean => "`on`, `off`",
        default: false => "`off`",
        if_invalid: false => "`off`",
    }

    /// Lets the task reach the cloud metadata addresses although the cluster blocks them, for example to use the role of its
    /// instance. The task can then also read the instance's user data.
    CLOUD_METADATA = "mesh.cloud-metadata" => cloud_metadata: bool {
        since: 5,
        parse: boolean => "`on`, `off`",
        default: false => "`off`",
        if_invalid: false => "`off`",
    }

    /// Adds devices of the node to the container, like `--device`. The permissions are a subset of `rwm`, and default
    /// to all three.
    DEVICES = "mesh.devices" => devices: Vec<Device> {
        since: 4,
        parse: |value| Ok(value.text.split(',').filter_map(device).collect())
            => "A comma-separated list of `HOST_PATH[:CONTAINER_PATH][:PERMISSIONS]`",
        default: Vec::new() => "No devices",
        if_invalid: Vec::new() => "the default",
    }

    /// Sets the size of `/dev/shm`, like `--shm-size`.
    SHM_SIZE = "mesh.shm-size" => shm_size_bytes: Option<u64> {
        since: 4,
        parse: size => "A number of bytes, optionally followed by `k`, `m` or `g`",
        default: None => "64 MiB",
        if_invalid: None => "the default",
    }

    /// Prevents processes from gaining privileges, for example through setuid programs, like `--security-opt
    /// no-new-privileges`.
    NO_NEW_PRIVILEGES = "mesh.security-opt.no-new-privileges" => no_new_privileges: bool {
        since: 4,
        parse: boolean => "`on`, `off`",
        default: false => "`off`",
        if_invalid: true => "`on`",
    }

    /// Selects the seccomp profile, like `--security-opt seccomp`.
    SECCOMP = "mesh.security-opt.seccomp" => seccomp: Seccomp {
        since: 4,
        parse: seccomp => "`builtin`, `unconfined`, or a profile in JSON",
        default: Seccomp::Default => "`builtin`",
        if_invalid: Seccomp::Default => "`builtin`",
    }

    /// Selects the AppArmor profile, like `--security-opt apparmor`.
    APPARMOR = "mesh.security-opt.apparmor" => apparmor_profile: Option<String> {
        since: 4,
        parse: |value| Ok(Some(value.text.to_owned()))
            => "`unconfined`, or the name of a profile that is loaded on the node",
        default: None => "The runtime's default",
        if_invalid: None => "the default",
    }

    /// Turns off SELinux labelling, like `--security-opt label=disable`. It affects only the Docker runtime, because
    /// the native runtime applies no SELinux labels.
    SELINUX = "mesh.security-opt.label" => selinux_disabled: bool {
        since: 4,
        parse: |value| (value.text == "disable").then_some(true).ok_or(ValueError::Selinux) => "`disable`",
        default: false => "The Docker Engine's setting",
        if_invalid: false => "the default",
    }

    /// Configures an HTTP health check, like `--health-http`. It cannot be combined with a health check command.
    HEALTH_HTTP = "mesh.health-http" => health_http: Option<(NonZeroU16, String)> {
        since: 4,
        parse: |value| port_and_path(value).map(Some) => "`PORT` or `PORT/PATH`",
        default: None => "No HTTP check",
        if_invalid: None => "the default",
    }

    /// Extends the start period of the health check to at least this time. Until its first check passes, the task
    /// receives connections if its service has no healthy task. Without a health check, this is the time that a
    /// `start-first` replacement has to listen on its ports.
    START_GRACE = "mesh.start-grace" => start_grace: Option<Duration> {
        since: 4,
        parse: |value| duration(value.text).map(Some) => "A duration, such as `10m`",
        default: None => "A task receives no connections until it is healthy, and has `10m` to listen",
        if_invalid: None => "the default",
    }

    /// Maps names to the task's own address in its `/etc/hosts`. A network alias gets the address in that network.
    OWN_NAMES = "mesh.own-names" => own_names: Vec<String> {
        since: 4,
        parse: host_names => "A comma-separated list of host names, which may be empty",
        default: Vec::new() => "No names",
        if_invalid: Vec::new() => "the default",
    }

    /// Applies the restart condition only when the task's program exits by itself. A task that mesh or a reboot has
    /// stopped is replaced, and exit status 0 fails a stop-first update only if the old task was still running.
    UNTIL_EXIT = "mesh.until-exit" => until_exit: bool {
        since: 4,
        parse: Value::switch => "`on`, `off`",
        default: false => "`off`",
        if_invalid: false => "`off`",
    }
});

/// Prefix of the labels for `--security-opt`. The option's name follows it.
pub const SECURITY_OPT_PREFIX: &str = "mesh.security-opt.";

/// A device of the node that a task can use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Device {
    /// Absolute path on the node. A directory stands for all devices below it.
    #[n(0)]
    pub host_path: String,
    /// Absolute path in the task.
    #[n(1)]
    pub container_path: String,
    /// Device cgroup permissions: a non-empty subset of `r` (read), `w` (write) and `m` (mknod).
    #[n(2)]
    pub permissions: String,
}

/// The system call filter of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum Seccomp {
    /// The runtime's default allow list.
    #[default]
    #[n(0)]
    Default,
    /// No filter.
    #[n(1)]
    Unconfined,
    /// A profile in Docker's JSON format.
    #[n(2)]
    Custom(#[n(0)] String),
}

impl Seccomp {
    /// Checks a profile in Docker's JSON format. Fails without a `defaultAction`, because Docker applies no filter at
    /// all for an empty profile such as `{}`.
    pub fn custom(profile: &str) -> Result<Self, ValueError> {
        match serde_json::from_str::<serde_json::Value>(profile) {
            Ok(json) if json["defaultAction"].is_string() => Ok(Self::Custom(profile.to_owned())),
            _ => Err(ValueError::SeccompProfile),
        }
    }
}

fn seccomp(value: Value) -> Result<Seccomp, ValueError> {
    match value.text {
        "builtin" => Ok(Seccomp::Default),
        "unconfined" => Ok(Seccomp::Unconfined),
        profile => Seccomp::custom(profile),
    }
}

/// Parses `on` or `off`, and also Docker's `true` or `false`.
fn boolean(value: Value) -> Result<bool, ValueError> {
    value.text.parse().or_else(|_| value.switch())
}

/// Parses a size such as `512m`. As in Docker, zero selects the default.
fn size(value: Value) -> Result<Option<u64>, ValueError> {
    let bytes = value.parse_as("size", "a number and a unit, such as 512m or 2g", |text| {
        let lower = text.to_ascii_lowercase();
        let text = lower.strip_suffix('b').unwrap_or(&lower);
        let (number, shift) = [('k', 10), ('m', 20), ('g', 30)]
            .into_iter()
            .find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, shift)))
            .unwrap_or((text, 0));
        number.parse::<u64>().ok()?.checked_mul(1 << shift)
    })?;
    Ok((bytes != 0).then_some(bytes))
}

fn host_names(value: Value) -> Result<Vec<String>, ValueError> {
    value.parse_as("list of names", "host names, such as web,db.internal", |text| {
        let names = text.split_terminator(',').map(str::trim);
        names
            .map(|name| name.split('.').all(is_name).then(|| name.to_owned()))
            .collect()
    })
}

fn port_and_path(value: Value) -> Result<(NonZeroU16, String), ValueError> {
    value.parse_as("HTTP check", "PORT or PORT/PATH, such as 80/healthz", |text| {
        let (port, path) = text.find('/').map_or((text, "/"), |at| text.split_at(at));
        let port = port.parse().ok()?;
        path.bytes()
            .all(|byte| byte.is_ascii_graphic())
            .then(|| (port, path.to_owned()))
    })
}

/// Parses a device mapping of the form `HOST_PATH[:CONTAINER_PATH][:PERMISSIONS]`. Returns `None` if `text` is blank.
/// The paths and permissions are validated later, in `mesh-core`.
fn device(text: &str) -> Option<Device> {
    let text = Some(text.trim()).filter(|text| !text.is_empty())?;
    let (host_path, container_path, permissions) = match text.split_once(':') {
        None => (text, text, "rwm"),
        Some((host, rest)) => match rest.split_once(':') {
            Some((container, permissions)) => (host, container, permissions),
            None if rest.starts_with('/') => (host, rest, "rwm"),
            None => (host, host, rest),
        },
    };
    Some(Device {
        host_path: host_path.to_owned(),
        container_path: container_path.to_owned(),
        permissions: permissions.to_owned(),
    })
}
