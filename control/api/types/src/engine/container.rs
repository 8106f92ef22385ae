//! Types for the container and exec endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Map;
use super::container_spec::Healthcheck;
use super::container_state::{HostConfig, MountPoint, NetworkSettings};
use crate::blank;

/// An entry in the response to `GET /containers/json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSummary {
    /// Container ID, as 64 hexadecimal digits.
    pub id: String,
    /// Container names, each with a leading slash.
    pub names: Vec<String>,
    pub image: String,
    /// Image ID. Empty for a built-in image.
    #[serde(rename = "ImageID")]
    pub image_id: String,
    pub command: String,
    /// Creation time in seconds since the Unix epoch.
    pub created: i64,
    /// The ports that the image exposes, and the ports that are published directly on this container's node. A
    /// service's ports in `ingress` mode are not listed as published.
    pub ports: Vec<ContainerPort>,
    pub labels: Map,
    /// `created`, `running` or `exited`. A Docker Engine's own containers can also have Docker's other states, such as
    /// `paused`.
    pub state: String,
    /// Human-readable state, such as `Up 5 minutes`.
    pub status: String,
    pub host_config: NetworkMode,
    pub network_settings: NetworkSettings,
    pub mounts: Vec<MountPoint>,
}

/// An exposed or published port of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerPort {
    /// Host address on which the port is published.
    #[serde(rename = "IP", skip_serializing_if = "blank")]
    pub ip: String,
    /// Port inside the container.
    pub private_port: u16,
    /// Port on the host, or 0 if the port is not published.
    #[serde(skip_serializing_if = "blank")]
    pub public_port: u16,
    /// `tcp` or `udp`.
    #[serde(rename = "Type")]
    pub protocol: String,
}

/// The `HostConfig` of a [`ContainerSummary`], which holds only the network mode.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkMode {
    pub network_mode: String,
}

/// The response to `GET /containers/ID/json`, limited to the fields that apply to tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Container {
    /// Container ID, as 64 hexadecimal digits.
    pub id: String,
    /// Creation time in RFC 3339 format.
    pub created: String,
    /// The program that the container runs.
    pub path: String,
    pub args: Vec<String>,
    pub state: ContainerState,
    /// Image ID. Empty for a built-in image.
    pub image: String,
    /// Container name with a leading slash.
    pub name: String,
    /// Always 0, because a failed task is replaced rather than restarted.
    pub restart_count: i64,
    /// Always `linux`.
    pub platform: String,
    pub config: ContainerConfig,
    pub host_config: HostConfig,
    pub mounts: Vec<MountPoint>,
    pub network_settings: NetworkSettings,
}

/// The runtime state of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerState {
    /// `created`, `running` or `exited`.
    pub status: String,
    pub running: bool,
    /// Always `false`.
    pub paused: bool,
    /// Always `false`.
    pub restarting: bool,
    /// Always `false`.
    pub dead: bool,
    /// Host PID of the container's main process, or 0 if it is not running.
    pub pid: i64,
    pub exit_code: i64,
    /// Start time in RFC 3339 format, or Go's zero time (year 1) if the container has not started.
    pub started_at: String,
    /// Exit time in RFC 3339 format, or Go's zero time (year 1) if the container has not exited.
    pub finished_at: String,
    /// Health status, if the container has a health check.
    #[serde(skip_serializing_if = "blank")]
    pub health: Option<ContainerHealth>,
}

/// The health status of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerHealth {
    /// `starting`, `healthy` or `unhealthy`.
    pub status: String,
    /// Number of consecutive failed health checks, if known.
    pub failing_streak: i64,
    /// The last five results, oldest first.
    pub log: Vec<HealthcheckResult>,
}

/// The result of one health check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthcheckResult {
    /// Start time in RFC 3339 format.
    pub start: String,
    /// End time in RFC 3339 format.
    pub end: String,
    /// Exit status, or -1 if the check timed out or could not be started.
    pub exit_code: i64,
    /// The first 4096 bytes of standard output and standard error.
    pub output: String,
}

/// The host-independent configuration of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerConfig {
    pub hostname: String,
    pub user: String,
    /// Set of exposed ports, such as `80/tcp`.
    #[expect(
        clippy::zero_sized_map_values,
        reason = "Go encodes a set as a map of empty objects"
    )]
    pub exposed_ports: BTreeMap<String, Empty>,
    pub tty: bool,
    pub open_stdin: bool,
    /// Environment variables as `KEY=value`.
    pub env: Vec<String>,
    pub cmd: Vec<String>,
    /// The container's health check. It is omitted unless the check runs a command.
    #[serde(skip_serializing_if = "blank")]
    pub healthcheck: Option<Healthcheck>,
    pub image: String,
    /// Set of paths that the image declares as volumes.
    #[expect(
        clippy::zero_sized_map_values,
        reason = "Go encodes a set as a map of empty objects"
    )]
    pub volumes: BTreeMap<String, Empty>,
    pub working_dir: String,
    pub entrypoint: Vec<String>,
    pub labels: Map,
    /// Name of the signal that stops the container. Empty means `SIGTERM`.
    #[serde(skip_serializing_if = "blank")]
    pub stop_signal: String,
    /// Seconds to wait after the stop signal before sending `SIGKILL`.
    pub stop_timeout: i64,
}

/// The empty object `{}`, which Docker uses as the value of each key in a set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Empty {}

/// The response to `POST /containers/create`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerCreated {
    pub id: String,
    pub warnings: Option<Vec<String>>,
}

/// The response to `POST /containers/ID/wait`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerWait {
    /// The container's exit code.
    pub status_code: i64,
}

/// The response to `GET /containers/ID/top`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerTop {
    /// Column headings.
    pub titles: Vec<String>,
    /// A row for each process.
    pub processes: Vec<Vec<String>>,
}

/// Body of `POST /containers/ID/exec`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecCreate {
    /// Program and arguments.
    pub cmd: Vec<String>,
    /// Environment variables in addition to the container's, as `KEY=value`.
    pub env: Vec<String>,
    /// User to run as. Empty means the container's user.
    pub user: String,
    /// Working directory. Empty means the container's working directory.
    pub working_dir: String,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    pub tty: bool,
    /// Whether to run the command with extended privileges. This is not supported.
    pub privileged: bool,
    /// Initial terminal size as `[rows, columns]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub console_size: Option<[u16; 2]>,
}

/// The response to `POST /containers/ID/exec`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecCreated {
    pub id: String,
}

/// Body of `POST /exec/ID/start`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecStart {
    /// Whether to return immediately instead of attaching to the command.
    pub detach: bool,
    pub tty: bool,
    /// Initial terminal size as `[rows, columns]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub console_size: Option<[u16; 2]>,
}

/// The response to `GET /exec/ID/json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecInspect {
    #[serde(rename = "ID")]
    pub id: String,
    pub running: bool,
    /// Exit code, or `None` until the command has exited.
    pub exit_code: Option<i64>,
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    /// Host PID of the command.
    pub pid: i64,
}
