//! The spec of a task: its container, resources, restart policy, placement and networks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{ConfigId, NetworkId, SecretId};
use crate::label::{ContainerValues, FromLabels, Labels, SERVICE_LABEL_PREFIX};
use crate::port::Port;
use crate::spec::{ContainerOptions, DnsConfig, HostEntry, MountSource};

/// Default time between the stop signal and SIGKILL.
pub const DEFAULT_STOP_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The template from which a service's tasks are created.
///
/// Each new task gets a copy in [`Task::spec`](crate::object::Task::spec). See [`crate::spec`] for the whole path from
/// the API to the process.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TaskSpec {
    #[n(0)]
    pub container: ContainerSpec,
    /// The task's resource limits and reservations.
    #[n(1)]
    pub resources: Resources,
    #[n(2)]
    pub restart: RestartPolicy,
    #[n(3)]
    pub placement: Placement,
    /// The networks that the task joins, in the order that the user specified. The ingress network is never listed.
    #[n(4)]
    pub networks: Vec<NetworkAttachment>,
    /// A counter that `service update --force` increments to replace tasks without any other change.
    #[n(5)]
    pub force_update: u64,
}

impl TaskSpec {
    /// Returns the names of the volumes, and the paths other than sockets, that the task mounts for writing.
    pub fn written_sources(&self) -> BTreeSet<&str> {
        let mounts = self
            .container
            .options
            .mounts
            .iter()
            .filter(|mount| !mount.read_only);
        let sources = mounts.filter_map(|mount| match &mount.source {
            MountSource::Volume { name, .. } => name.as_deref(),
            MountSource::Bind { path, .. } => {
                Some(path.trim_end_matches('/')).filter(|it| it.rsplit('.').next() != Some("sock"))
            }
            MountSource::Tmpfs { .. } => None,
        });
        sources.collect()
    }

    /// Returns the names of the task's volumes whose data exists only on the task's node.
    pub fn node_volumes(&self) -> impl Iterator<Item = &str> {
        self.container
            .options
            .mounts
            .iter()
            .filter_map(|mount| mount.source.node_volume())
    }
}

/// The container that a task runs.
///
/// `control/api/convert/src/container.rs` builds it from an API request, and `control/node/agent/src/tasks/launch.rs`
/// passes it to the runtime.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ContainerSpec {
    /// The image reference, such as `mesh/whoami:1`. If the user gave neither a tag nor a digest, it ends in `:latest`.
    #[n(0)]
    pub image: String,
    /// The command, which replaces the image's entrypoint unless it is empty. A single empty string removes the
    /// entrypoint.
    #[n(1)]
    pub command: Vec<String>,
    #[n(2)]
    pub args: Vec<String>,
    /// Environment variables in the form `KEY=value`. A `KEY` without `=` unsets a variable of the image.
    #[n(3)]
    pub env: Vec<String>,
    #[n(4)]
    pub labels: Labels,
    /// The container's host name. The default is the short container ID, or the node's host name for a task on the host
    /// network.
    #[n(5)]
    pub hostname: Option<String>,
    /// The working directory of the process.
    #[n(6)]
    pub dir: Option<String>,
    /// The user that runs the process, as `uid[:gid]` or a name from the image's `/etc/passwd`.
    #[n(7)]
    pub user: Option<String>,
    /// The name or number of the signal that stops the process. The default is the image's stop signal, or SIGTERM.
    #[n(8)]
    pub stop_signal: Option<String>,
    /// Time between the stop signal and SIGKILL. The default is 10 s.
    #[n(9)]
    pub stop_grace_period: Option<Duration>,
    /// Mounts the root file system read-only.
    #[n(10)]
    pub read_only: bool,
    /// The health check settings.
    #[n(11)]
    pub health: HealthConfig,
    /// Secrets that are mounted as files, in the order that the user specified.
    #[n(12)]
    pub secrets: Vec<SecretReference>,
    /// Configs that are mounted as files, in the order that the user specified.
    #[n(13)]
    pub configs: Vec<ConfigReference>,
    /// Further container options, such as mounts, capabilities and ulimits. The agent passes them through to the
    /// runtime.
    #[n(14)]
    pub options: ContainerOptions,
    /// DNS settings for names outside the cluster.
    #[n(15)]
    pub dns: DnsConfig,
    /// Additional entries for `/etc/hosts`.
    #[n(16)]
    pub hosts: Vec<HostEntry>,
}

impl ContainerSpec {
    /// Parses the container's `mesh.*` labels.
    pub fn label_values(&self) -> ContainerValues {
        ContainerValues::from_labels(&self.labels, &mut Vec::new())
    }

    /// Returns the container's labels without those that start with [`SERVICE_LABEL_PREFIX`].
    pub fn user_labels(&self) -> Labels {
        let mut labels = self.labels.clone();
        labels.retain(|key, _| !key.starts_with(SERVICE_LABEL_PREFIX));
        labels
    }

    /// Returns the time between the stop signal and SIGKILL, with the default applied.
    pub fn stop_grace(&self) -> Duration {
        self.stop_grace_period.unwrap_or(DEFAULT_STOP_GRACE_PERIOD)
    }
}

/// The health check settings of a task.
///
/// Unset fields take the image's value, or else Docker's default: interval 30 s, timeout 30 s, start period 0 s, start
/// interval 5 s and 3 retries. The checks run in `control/node/runtime/src/health.rs`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct HealthConfig {
    /// The check to run.
    #[n(0)]
    pub test: HealthTest,
    /// Time between health checks.
    #[n(1)]
    pub interval: Option<Duration>,
    /// Time after which an unfinished health check counts as failed.
    #[n(2)]
    pub timeout: Option<Duration>,
    /// Time after the task's start during which failures do not count towards `retries`.
    #[n(3)]
    pub start_period: Option<Duration>,
    /// Time between health checks during the start period, until the first success.
    #[n(4)]
    pub start_interval: Option<Duration>,
    /// Number of consecutive failures after which the task is unhealthy.
    #[n(5)]
    pub retries: Option<u32>,
}

/// The test that a health check performs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum HealthTest {
    /// Uses the image's health check, if it has one.
    #[default]
    #[n(0)]
    Inherit,
    /// Disables health checks, even if the image defines one.
    #[n(1)]
    Disabled,
    /// Runs a program with arguments inside the task. Exit code 0 means healthy.
    #[n(2)]
    Exec(#[n(0)] Vec<String>),
    /// Runs a command line with `/bin/sh -c` inside the task. Exit code 0 means healthy.
    #[n(3)]
    Shell(#[n(0)] String),
    /// Sends an HTTP GET request inside the task's network namespace. A status from 200 to 399 means healthy.
    #[n(4)]
    Http {
        #[n(0)]
        port: Port,
        /// The request path, starting with `/`.
        #[n(1)]
        path: String,
    },
}

/// A secret that is mounted as a file in a task.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SecretReference {
    #[n(0)]
    pub secret: SecretId,
    /// The secret's name when the reference was created.
    #[n(1)]
    pub name: String,
    /// The target file. A relative path is resolved against `/run/secrets`.
    #[n(2)]
    pub file: FileTarget,
}

/// A config that is mounted as a file in a task.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ConfigReference {
    #[n(0)]
    pub config: ConfigId,
    /// The config's name when the reference was created.
    #[n(1)]
    pub name: String,
    /// The target file. A relative path is resolved against `/`.
    #[n(2)]
    pub file: FileTarget,
}

/// The path, owner and mode of a secret's or config's file inside a task.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct FileTarget {
    #[n(0)]
    pub path: String,
    /// The owner, as a numeric ID or a name from the image's `/etc/passwd`.
    #[n(1)]
    pub uid: String,
    /// The group, as a numeric ID or a name from the image's `/etc/group`.
    #[n(2)]
    pub gid: String,
    /// The Unix permission bits, at most 7777 (octal).
    #[n(3)]
    pub mode: u32,
}

/// An amount of CPU and memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ResourceAmount {
    /// CPU in units of 10⁻⁹ cores.
    #[n(0)]
    pub nano_cpus: u64,
    #[n(1)]
    pub memory_bytes: u64,
}

/// A task's resource limits and reservations. A value of zero means no limit or no reservation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Resources {
    /// Maximum CPU and memory that the running task can use.
    #[n(0)]
    pub limits: ResourceAmount,
    /// Maximum number of processes in the task.
    #[n(1)]
    pub pids_limit: u64,
    /// CPU and memory that the scheduler reserves for the task. A node is eligible only if it has this much left after
    /// the reservations of other tasks.
    #[n(2)]
    pub reservations: ResourceAmount,
    /// Number of units of each generic resource kind, such as `gpu`, that the task reserves.
    #[n(3)]
    pub generic: BTreeMap<String, u64>,
    /// The generic resources that the task reserves by name, such as specific GPU UUIDs, keyed by kind. They are
    /// reserved in addition to the counts in `generic`.
    #[cbor(n(4), skip_if = "mesh_encoding::is_default")]
    pub named: BTreeMap<String, BTreeSet<String>>,
}

impl Resources {
    /// Returns whether the task reserves any CPU, memory or generic resources.
    pub fn reserves_any(&self) -> bool {
        self.reservations != ResourceAmount::default() || self.reserves_generic()
    }

    /// Returns whether the task reserves generic resources, by count or by name.
    pub fn reserves_generic(&self) -> bool {
        !self.generic.is_empty() || !self.named.is_empty()
    }
}

/// An amount of a generic (user-defined) resource, such as GPUs, that a node has or that is assigned to a task.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum GenericAmount {
    /// A number of interchangeable units.
    #[n(0)]
    Discrete(#[n(0)] u64),
    /// The names of individual units of the resource, such as GPU UUIDs.
    #[n(1)]
    Named(#[n(0)] BTreeSet<String>),
}

/// The policy for replacing a task that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct RestartPolicy {
    #[n(0)]
    pub condition: RestartCondition,
    /// Time to wait before the replacement task starts.
    #[n(1)]
    pub delay: Duration,
    /// Maximum number of restarts within `window`. 0 means no limit.
    #[n(2)]
    pub max_attempts: u64,
    /// The period over which `max_attempts` is counted. Zero means an unbounded period.
    #[n(3)]
    pub window: Duration,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay: Duration::from_secs(5),
            max_attempts: 0,
            window: Duration::ZERO,
        }
    }
}

/// The condition under which an ended task is restarted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub enum RestartCondition {
    /// Does not restart a task that ends on its own.
    #[n(0)]
    None,
    /// Restarts the task unless it completed successfully.
    #[n(1)]
    OnFailure,
    /// Restarts the task regardless of how it ended. For a job, this behaves like `OnFailure`.
    #[default]
    #[n(2)]
    Any,
}

/// The rules that determine on which nodes a task can be scheduled.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Placement {
    /// Constraints on the node. A node must satisfy all of them.
    #[n(0)]
    pub constraints: Vec<Constraint>,
    /// Preferences for spreading tasks evenly, for example across zones. Earlier entries take precedence.
    #[n(1)]
    pub preferences: Vec<SpreadPreference>,
    /// Maximum number of the service's tasks per node. 0 means no limit.
    #[n(2)]
    pub max_replicas_per_node: u64,
    /// The platforms that the image supports. An empty list allows any platform.
    #[n(3)]
    pub platforms: Vec<Platform>,
}

/// An operating system and CPU architecture as named in images, such as `linux` and `amd64`. An empty field matches any
/// value.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Platform {
    #[n(0)]
    pub os: String,
    #[n(1)]
    pub arch: String,
}

/// A placement constraint of the form `KEY == VALUE` or `KEY != VALUE`. `PartialEq` ignores the `written` field, which
/// holds the user's original text.
#[derive(Debug, Clone, Encode, Decode)]
pub struct Constraint {
    /// The node attribute to compare.
    #[n(0)]
    pub key: ConstraintKey,
    /// `true` for `==` and `false` for `!=`.
    #[n(1)]
    pub equal: bool,
    /// The value to compare with, ignoring case. For `node.ip` it is an IP address or a CIDR range.
    #[n(2)]
    pub value: String,
    /// The constraint exactly as the user wrote it. `docker service update --constraint-rm` matches on this text.
    #[n(3)]
    pub written: String,
}

impl PartialEq for Constraint {
    fn eq(&self, other: &Self) -> bool {
        (&self.key, self.equal, &self.value) == (&other.key, other.equal, &other.value)
    }
}

impl Eq for Constraint {}

/// A node attribute that constraints and preferences can refer to.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum ConstraintKey {
    /// The node's ID, written `node.id`.
    #[n(0)]
    NodeId,
    /// The node's host name, written `node.hostname`.
    #[n(1)]
    NodeHostname,
    /// The node's advertise address, written `node.ip`.
    #[n(2)]
    NodeIp,
    /// The node's desired role, written `node.role`.
    #[n(3)]
    NodeRole,
    /// The node's operating system, written `node.platform.os`.
    #[n(4)]
    PlatformOs,
    /// The node's CPU architecture, written `node.platform.arch`.
    #[n(5)]
    PlatformArch,
    /// A label that the operator set on the node, written `node.labels.KEY`.
    #[n(6)]
    NodeLabel(#[n(0)] String),
    /// A label that the node reports itself, written `engine.labels.KEY`.
    #[n(7)]
    EngineLabel(#[n(0)] String),
}

/// A preference to spread tasks evenly across the values of a node attribute (`--placement-pref spread=KEY`).
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SpreadPreference {
    /// The node attribute, usually `node.labels.KEY` or `engine.labels.KEY`.
    #[n(0)]
    pub descriptor: ConstraintKey,
    /// Whether the user wrote only the key of a node label, without `node.labels.`.
    #[cbor(n(1), skip_if = "mesh_encoding::is_default")]
    pub is_bare_label: bool,
}

/// A network that a service's tasks join.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NetworkAttachment {
    /// The network's ID. The API resolves names to IDs.
    #[n(0)]
    pub network: NetworkId,
    /// Additional DNS names of the service in this network.
    #[n(1)]
    pub aliases: Vec<String>,
}
