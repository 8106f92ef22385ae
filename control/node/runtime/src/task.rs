//! The definition, state and events of a task, as the runtimes see them.

mod image;
mod local_data;
mod new_container;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_model::assignment::NetworkView;
use mesh_model::content::Data;
use mesh_model::id::TaskId;
use mesh_model::object::{AllocatedPort, LocalData, Stamp, TaskEndpoint};
use mesh_model::spec::{ContainerOptions, FileTarget, HealthConfig, Resources, Ulimit};
use mesh_model::time::Timestamp;
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::signal::Signal;
use rustix::thread::{CapabilitySet, capability_is_in_bounding_set};
use serde::{Deserialize, Serialize};

pub(crate) use self::image::merge;
pub use self::image::{Image, ImageConfig};
pub use self::new_container::{NetworkMode, NewContainer};
use crate::exec::TerminalSize;
use crate::health::HealthCheck;

/// Path at which a container finds meshd's binary, if the container runs one of its helpers.
pub(crate) const HELPER_PATH: &str = "/.mesh/gate";

/// The words that precede a one-off command in the arguments of its container's main process.
pub(crate) const HOLD_COMMAND: [&str; 3] = [HELPER_PATH, "one-off", "hold"];
/// Highest signal number on Linux.
pub(crate) const SIGNAL_MAX: i32 = 64;
/// The first real-time signal that glibc makes available to programs.
const SIGRTMIN: i32 = 34;

/// The definition of a task for its runtime: the spec with its templates and defaults resolved.
///
/// The agent builds it in `control/node/agent/src/tasks/launch.rs`. The native runtime converts it into an OCI bundle
/// for runc in `native/bundle.rs`, and the Docker runtime converts it into a container in `docker/create.rs`. It is
/// persisted in task records, so every new field needs a serde default.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TaskLaunch {
    pub id: TaskId,
    /// Container name, such as `SERVICE.SLOT.TASKID`.
    pub name: String,
    /// Image reference, with its tag.
    pub image: String,
    /// Command that replaces the image's entry point. An empty list keeps the image's entry point.
    pub command: Vec<String>,
    /// Arguments that replace the image's `CMD`. The image's `CMD` is used only if both `args` and `command` are empty.
    pub args: Vec<String>,
    /// Environment variables as `KEY=value`, applied on top of the image's. For a service's task, the agent adds
    /// `MESH_TASK_ID`, `MESH_TASK_NAME`, `MESH_TASK_SLOT`, `MESH_SERVICE_NAME`, `MESH_SERVICE_ID`, `MESH_NODE_ID` and
    /// `MESH_NODE_HOSTNAME`.
    pub env: Vec<String>,
    /// Labels of the container.
    pub labels: BTreeMap<String, String>,
    /// The task's hostname. `None` selects the first 12 characters of the container ID.
    pub hostname: Option<String>,
    /// IP address that `/etc/hosts` gives for the task's own hostname. `None` selects 127.0.0.1.
    pub address: Option<IpAddr>,
    /// Working directory. `None` selects the image's working directory.
    pub dir: Option<String>,
    /// User as `USER[:GROUP]`, by name or ID. `None` selects the image's user.
    pub user: Option<String>,
    /// Resource limits and reservations.
    pub resources: Resources,
    /// Number of the stop signal. `None` selects the image's stop signal, or else SIGTERM.
    pub stop_signal: Option<i32>,
    /// Time between the stop signal and SIGKILL.
    pub stop_grace_period: Duration,
    /// Whether the root file system is mounted read-only.
    pub read_only: bool,
    /// Health check settings, which override those of the image.
    pub health: HealthConfig,
    /// Lines of `/etc/resolv.conf`.
    pub resolv_conf: Vec<String>,
    /// Lines of `/etc/hosts` that follow the entries for localhost and the task's hostname.
    pub hosts: Vec<String>,
    /// Further container options from the spec, such as mounts, capabilities and ulimits.
    pub options: ContainerOptions,
    /// The task's networks. The first is the network of `eth0`. Runtimes only store this list, for container
    /// inspection.
    pub networks: Vec<TaskNetwork>,
    /// The ports that the task publishes in host mode. The runtime does not act on them. It stores them only so that
    /// inspecting the container can show them.
    pub host_ports: Vec<AllocatedPort>,
    /// The settings of a container that belongs to no service (`docker run`). `None` for a service's task.
    pub standalone: Option<Standalone>,
    /// The stamps that the copies of the task's cluster-scoped volumes must have, by volume name.
    pub stamps: BTreeMap<String, Stamp>,
    /// The task whose anonymous volumes this task mounts, which is usually the task itself. `None` for a standalone
    /// container, whose anonymous volumes are removed with it.
    pub volume_creator: Option<TaskId>,
    /// Secrets and configs. They are never serialized, so they do not appear in task records.
    #[serde(skip)]
    pub files: Vec<TaskFile>,
}

/// The settings of a standalone container, which is created by `docker run` and belongs to no service. Its supervisor,
/// rather than the runtime, acts on these settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standalone {
    /// The placeholder task that owns the container's network namespace. `None` with `--network none` or `host`.
    pub sandbox: Option<TaskId>,
    /// Whether the container is removed when it exits.
    pub auto_remove: bool,
    /// The initial size of the container's terminal, if the client has specified it.
    pub terminal_size: Option<TerminalSize>,
    /// The task whose namespaces the runtime lets the container join, if this is a debug container.
    pub debugs: Option<DebugTarget>,
}

/// The task that a [debug container](crate::debug) inspects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DebugTarget {
    pub task: TaskId,
    /// ID of the task's main process on the node.
    pub pid: u32,
}

impl TaskLaunch {
    /// Returns the inspected task if this is a debug container.
    pub fn debug_target(&self) -> Option<DebugTarget> {
        self.standalone?.debugs
    }

    /// Returns whether the task holds the container of a [one-off command](crate::one_off).
    pub(crate) fn is_one_off(&self) -> bool {
        self.standalone.is_none() && self.labels.contains_key(mesh_model::label::ONE_OFF)
    }

    /// Returns the arguments of the main process for the task's command `line`.
    pub(crate) fn main_process(&self, mut line: Vec<String>) -> Vec<String> {
        if self.is_one_off() && !line.is_empty() {
            line.splice(..0, HOLD_COMMAND.map(str::to_owned));
        }
        line
    }

    /// Returns the task's hostname. As in Docker, the default is the first 12 characters of the container ID.
    pub fn hostname_in<'a>(&'a self, container_id: &'a str) -> &'a str {
        self.hostname
            .as_deref()
            .unwrap_or_else(|| container_id.get(..12).unwrap_or(container_id))
    }

    /// Returns whether the spec has a mount with `path` as its target.
    pub fn has_mount(&self, path: &str) -> bool {
        self.options
            .mounts
            .iter()
            .any(|mount| Path::new(&mount.target) == Path::new(path))
    }

    /// Returns the container's labels. For a service's task, Swarm's `com.docker.swarm.*` labels are added and override
    /// those in the spec, so that a spec cannot impersonate another task.
    pub fn container_labels(&self) -> BTreeMap<String, String> {
        let variable = |name: &str| {
            let value = self
                .env
                .iter()
                .rev()
                .find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='));
            value.unwrap_or_default().to_owned()
        };
        let swarm = [
            ("com.docker.swarm.node.id", variable("MESH_NODE_ID")),
            ("com.docker.swarm.service.id", variable("MESH_SERVICE_ID")),
            ("com.docker.swarm.service.name", variable("MESH_SERVICE_NAME")),
            ("com.docker.swarm.task", String::new()),
            ("com.docker.swarm.task.id", self.id.to_string()),
            ("com.docker.swarm.task.name", self.name.clone()),
        ];
        let swarm = swarm
            .into_iter()
            .filter(|_| self.standalone.is_none())
            .map(|(key, value)| (key.to_owned(), value));
        self.labels.clone().into_iter().chain(swarm).collect()
    }
}

/// A task's attachment to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskNetwork {
    /// The task's endpoint in the network.
    pub endpoint: TaskEndpoint,
    pub network: NetworkView,
}

/// A secret or config file of a task. It is kept only in memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFile {
    /// The file's absolute path, owner, group and mode.
    pub target: FileTarget,
    pub data: Data,
}

/// The result of preparing a task, which is then ready to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedTask {
    /// Path of the bind mount that keeps the task's network namespace alive.
    pub netns: PathBuf,
    /// Container ID, 64 hexadecimal digits.
    pub container_id: String,
    /// The task's effective health check, if it has one.
    pub health: Option<HealthCheck>,
    pub local_data: LocalData,
}

/// State of a task's process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunState {
    /// The task is prepared, and its program has not been started.
    Prepared,
    /// The main process is running.
    Running {
        /// Process ID on the node.
        pid: u32,
    },
    /// The main process has exited.
    Exited {
        /// Exit status, or 128 plus the number of the signal that killed the process.
        code: i32,
    },
}

/// The current state of a task that exists in the runtime. The task may have been created by an earlier daemon process.
#[derive(Debug, Clone, PartialEq)]
pub struct ExistingTask {
    /// The definition with which the task was prepared.
    pub launch: TaskLaunch,
    /// The task's network namespace, container ID and health check.
    pub prepared: PreparedTask,
    /// The task's image. Only the runtime can interpret the image's list of layers.
    pub image: Image,
    /// The time at which the task was prepared.
    pub created: Timestamp,
    pub state: RunState,
    /// Whether [`RuntimeEvent::Interrupted`] has occurred.
    pub is_interrupted: bool,
    /// The start and exit times of the main process.
    pub times: RunTimes,
}

impl ExistingTask {
    /// Returns the image's environment variables merged with the task's own.
    pub fn environment(&self) -> Vec<String> {
        merge(self.image.config.env.iter().chain(&self.launch.env))
    }
}

/// The start and exit times of a task's main process. Each is `None` if it is unknown or has not happened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RunTimes {
    pub started: Option<Timestamp>,
    pub ended: Option<Timestamp>,
}

/// A notification from the runtime to the agent that a task has exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuntimeEvent {
    /// The task's main process has exited, but its exit status is not known yet. [`RuntimeEvent::Exited`] follows.
    Gone { task: TaskId },
    /// The task's main process was killed, and the kernel's OOM killer has killed at least one process of this task.
    /// [`RuntimeEvent::Exited`] follows.
    OutOfMemory { task: TaskId },
    /// The Docker Engine or the restore of a volume stops the task's main process, so exit status 0 does not mean that
    /// its work is done. [`RuntimeEvent::Exited`] follows.
    Interrupted { task: TaskId },
    /// The process has exited.
    Exited {
        task: TaskId,
        /// Exit status, or 128 plus the number of the signal that killed the process.
        code: i32,
    },
}

/// Parses a signal number or name, such as `9`, `INT`, `SIGINT` or `SIGRTMIN+3`. Returns `None` if there is no such
/// signal.
pub fn signal_number(text: &str) -> Option<i32> {
    let signals = 1..=SIGNAL_MAX;
    if let Ok(number) = text.parse::<i32>() {
        return Some(number).filter(|number| signals.contains(number));
    }
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    if let Some(rest) = name.strip_prefix("RTMIN") {
        let offset = if rest.is_empty() {
            0
        } else {
            rest.strip_prefix('+')?.parse::<i32>().ok()?
        };
        return SIGRTMIN
            .checked_add(offset)
            .filter(|number| (SIGRTMIN..=SIGNAL_MAX).contains(number));
    }
    if let Some(rest) = name.strip_prefix("RTMAX") {
        let offset = if rest.is_empty() {
            0
        } else {
            rest.strip_prefix('-')?.parse::<i32>().ok()?
        };
        return SIGNAL_MAX
            .checked_sub(offset)
            .filter(|number| (SIGRTMIN..=SIGNAL_MAX).contains(number));
    }
    let name = match name {
        "CLD" => "CHLD",
        "IOT" => "ABRT",
        "POLL" => "IO",
        name => name,
    };
    format!("SIG{name}")
        .parse::<Signal>()
        .ok()
        .map(|signal| signal as i32)
}

/// Returns the kernel's limit on the number of processes and threads, or `None` if it cannot be read.
pub(crate) fn kernel_pids_limit() -> Option<u64> {
    let pids = procfs::sys::kernel::pid_max().ok().map(i32::cast_unsigned);
    let threads = procfs::sys::kernel::threads_max().ok();
    pids.into_iter().chain(threads).min().map(u64::from)
}

/// Returns the process limit of a task that sets none. It is half of the kernel's limit, so that a fork bomb leaves
/// process IDs for the other tasks.
pub fn default_pids_limit() -> Option<u64> {
    kernel_pids_limit().map(|limit| limit / 2)
}

/// Returns the maximum number of processes and threads of a task with these `resources`.
pub(crate) fn pids_limit(resources: &Resources) -> Option<u64> {
    Some(resources.pids_limit)
        .filter(|limit| *limit > 0)
        .or_else(default_pids_limit)
}

/// Returns a task's default `core` ulimit. It disables core dumps, which could write secrets to the node's disk.
///
/// The limit is 1 byte, because 0 does not stop a dump to a pipe (core(5)). It is 0 only if meshd's own hard limit is 0
/// and cannot be raised, as under sudo in a container. No task could start otherwise.
pub(crate) fn default_core_limit() -> Ulimit {
    let is_stuck_at_zero = getrlimit(Resource::RLIMIT_CORE).is_ok_and(|(_, hard)| hard == 0)
        && capability_is_in_bounding_set(CapabilitySet::SYS_RESOURCE) == Ok(false);
    let bytes = i64::from(!is_stuck_at_zero);
    Ulimit {
        name: "core".to_owned(),
        soft: bytes,
        hard: bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_names_and_numbers_are_parsed() {
        let known = [
            ("SIGINT", 2),
            ("int", 2),
            ("9", 9),
            ("SIGQUIT", 3),
            ("37", 37),
            ("SIGRTMIN+3", 37),
        ];
        let rare = [("SIGRTMAX", 64), ("RTMAX-2", 62), ("SIGIOT", 6)];
        for (text, number) in known.into_iter().chain(rare) {
            assert_eq!(signal_number(text), Some(number), "{text}");
        }
        for text in ["", "0", "65", "SIGNOPE", "-1", "RTMIN+31", "RTMIN-1", "RTMIN+-3"] {
            assert_eq!(signal_number(text), None, "{text}");
        }
    }
}
