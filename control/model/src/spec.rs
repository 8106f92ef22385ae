//! Specs: the desired state that users request. The state that the cluster adds is in [`crate::object`].
//!
//! # From a spec field to the task's process
//!
//! 1. `cli/src/commands/service/flags` and `cli/compose` put the value into a Docker API request. The request types are
//!    in `control/api/types/src/engine/service.rs` and `container_spec.rs`.
//! 2. `control/api/convert/src/service.rs` converts the request into a [`ServiceSpec`], and back for inspection.
//!    Container fields are in `container.rs` and `container_options.rs`.
//! 3. `mesh_core::command` checks the value in `command/validate.rs` and writes the service to the store.
//! 4. The leader's orchestrator copies the [`TaskSpec`] into each new [`Task`](crate::object::Task) in
//!    `orchestrate/slot_operations.rs`. `orchestrate/outdated.rs` decides which existing tasks a change replaces.
//! 5. After scheduling, `dispatch/node_view.rs` adds the task to its node's
//!    [`AssignmentSet`](crate::assignment::AssignmentSet).
//! 6. On the node, `control/node/agent/src/tasks/launch.rs` fills in defaults and templates. The result is a
//!    `TaskLaunch`, defined in `control/node/runtime/src/task.rs`.
//! 7. The runtime turns that into an OCI config in `control/node/runtime/src/native/bundle.rs`, or into a Docker Engine
//!    request in `control/node/runtime/src/docker/create.rs`.
//!
//! Specs are persisted and sent between nodes. [`mesh_encoding`] describes how to add a field without breaking them.

mod container_options;
mod equivalence;
mod sandbox;
mod task_spec;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use mesh_route::{Route, Routing};
use minicbor::{Decode, Encode};

use crate::label::{self, ClusterValues, NetworkValues, NodeValues, Parsed, ServiceValues};
use crate::name::Name;
use crate::port::{Port, Protocol, PublishedPort};
use crate::secret::SecretString;

pub use crate::label::{Device, IngressReply, Labels, Seccomp};
pub use container_options::{
    ContainerOptions, DnsConfig, HostAddress, HostEntry, LogDriver, Mount, MountSource, Propagation,
    SecurityOptions, Ulimit,
};
pub use sandbox::sandbox_spec;
pub use task_spec::{
    ConfigReference, Constraint, ConstraintKey, ContainerSpec, DEFAULT_STOP_GRACE_PERIOD, FileTarget,
    GenericAmount, HealthConfig, HealthTest, NetworkAttachment, Placement, Platform, ResourceAmount,
    Resources, RestartCondition, RestartPolicy, SecretReference, SpreadPreference, TaskSpec,
};

/// The desired state of a service.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct ServiceSpec {
    /// The service's unique name, which is also its DNS name.
    #[n(0)]
    pub name: Name,
    /// The service's labels. Labels that start with `mesh.` are options, see [`crate::label`].
    #[n(1)]
    pub labels: Parsed<ServiceValues>,
    /// The service's mode and number of tasks.
    #[n(2)]
    pub mode: ServiceMode,
    /// The template from which each task is created.
    #[n(3)]
    pub task: TaskSpec,
    /// The service discovery mode and published ports.
    #[n(4)]
    pub endpoint: EndpointSpec,
    /// The rolling update settings for spec changes.
    #[n(5)]
    pub update: UpdateConfig,
    /// The rolling update settings for rollbacks.
    #[n(6)]
    pub rollback: UpdateConfig,
    /// Credentials for the image's registry, as the JSON `AuthConfig` that Docker clients send. Empty if there are
    /// none. They are sent to nodes that pull the image and are never returned by the API.
    #[n(7)]
    pub registry_login: SecretString,
    #[n(8)]
    pub spelling: Spelling,
}

/// The places where a client has written a spec in another way than the API would, such as explicit defaults. Only
/// `mesh_convert::spelling` reads the text. It has no effect on the service, so all spellings are equal.
#[derive(Debug, Clone, Default, Encode, Decode)]
#[cbor(transparent)]
pub struct Spelling(#[n(0)] pub String);

impl PartialEq for Spelling {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl ServiceSpec {
    /// Returns the traffic that the gateway sends to the service.
    pub fn routing(&self) -> &Arc<Routing> {
        &self.labels.parsed().routes.routing
    }

    /// Returns the route with the host and path of `other`.
    pub fn route_like(&self, other: &Route) -> Option<&Route> {
        self.routing()
            .routes
            .iter()
            .find(|it| it.host == other.host && it.path == other.path)
    }

    /// Returns the name of the service's stack.
    pub fn stack(&self) -> Option<&str> {
        self.labels.get(label::STACK).map(String::as_str)
    }

    /// Returns whether the service asks for the number of `port`, which is never so for a dynamic port.
    pub fn publishes(&self, port: PublishedPort) -> bool {
        let is_same = |it: &PublishedPort| (it.published, it.protocol) == (port.published, port.protocol);
        port.published.is_some() && self.endpoint.ports.iter().any(is_same)
    }

    pub fn publishes_tcp(&self, port: u16) -> bool {
        self.endpoint
            .ports
            .iter()
            .any(|it| (it.published, it.protocol) == (Port::new(port), Protocol::Tcp))
    }

    /// Returns whether the service has a VIP with a port that is balanced by request.
    pub fn uses_request_proxy(&self) -> bool {
        !self.labels.parsed().protocols.is_empty()
            && self.endpoint.mode == EndpointMode::Vip
            && !self.task.networks.is_empty()
    }

    /// Returns whether the service has a route or is the fallback.
    pub fn uses_gateway(&self) -> bool {
        !self.routing().is_empty()
    }

    /// Returns whether tasks with the spec `task` are pinned to the node that has their local volumes.
    ///
    /// On another node they would start without their data. The [`MOVE_WITHOUT_DATA`](label::MOVE_WITHOUT_DATA) label
    /// turns pinning off.
    pub fn is_pinned_by_volumes(&self, task: &TaskSpec) -> bool {
        task.node_volumes().next().is_some() && !self.labels.parsed().move_without_data
    }

    /// Returns the service's labels in the form in which a task stores them for its templates.
    pub fn template_labels(&self) -> impl Iterator<Item = (String, String)> {
        self.labels
            .iter()
            .map(|(key, value)| (format!("{}{key}", label::SERVICE_LABEL_PREFIX), value.clone()))
    }

    /// Returns whether new TCP connections to the address of a stopping or ended task are redirected to the service's
    /// other tasks.
    ///
    /// The [`KEEP_ADDRESS`](label::KEEP_ADDRESS) label turns the redirection on or off. Without that label, the
    /// redirection is on, except for services whose tasks are not interchangeable:
    ///
    /// - services in `dnsrr` mode or in a global mode,
    /// - replicated services with volumes and more than one replica,
    /// - services that only attach a standalone container to a network.
    pub fn keeps_addresses(&self) -> bool {
        if let Some(keeps) = self.labels.parsed().keep_address {
            return keeps;
        }
        let is_volume = |mount: &Mount| matches!(mount.source, MountSource::Volume { .. });
        let each_has_data = matches!(self.mode, ServiceMode::Replicated { replicas: 2.. })
            && self.task.container.options.mounts.iter().any(is_volume);
        self.endpoint.mode == EndpointMode::Vip
            && !self.mode.is_global()
            && !each_has_data
            && !self.is_attachment()
    }

    /// Returns whether the service exists only to connect a standalone container to a network
    /// ([`ATTACHMENT`](label::ATTACHMENT)). The task of such a service never moves to another node. The service is
    /// removed when the task ends.
    pub fn is_attachment(&self) -> bool {
        self.labels.contains_key(label::ATTACHMENT)
    }

    /// Returns the stack and the service for which this temporary service runs one command ([`label::ONE_OFF`]).
    pub fn one_off_of(&self) -> Option<(&str, &str)> {
        self.labels.get(label::ONE_OFF)?.split_once('/')
    }

    /// Returns whether the user has scaled the service to 0, or has stopped its stack.
    pub fn is_stopped(&self) -> bool {
        match self.mode {
            ServiceMode::Replicated { replicas } => replicas == 0,
            ServiceMode::ReplicatedJob {
                total_completions, ..
            } => total_completions == 0,
            ServiceMode::Global | ServiceMode::GlobalJob => self.labels.parsed().stopped_scale.is_some(),
        }
    }

    /// Returns the spec that undoes [`label::STOPPED`]. A service that was scaled since then keeps that scale.
    #[must_use]
    pub fn started(&self) -> Self {
        let mut spec = self.clone();
        if let Some(scale) = self.labels.parsed().stopped_scale {
            spec.labels.edit(|labels| drop(labels.remove(label::STOPPED)));
            if let Some(current) = spec.mode.scale_mut().filter(|current| **current == 0) {
                *current = scale;
            }
        }
        spec
    }
}

/// The scheduling mode of a service, which determines its number of tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum ServiceMode {
    /// Runs a fixed number of tasks on any eligible nodes.
    #[n(0)]
    Replicated {
        #[n(0)]
        replicas: u32,
    },
    /// Runs one task on each eligible node.
    #[n(1)]
    Global,
    /// Runs tasks until a given number have completed successfully.
    #[n(2)]
    ReplicatedJob {
        /// Maximum number of tasks that run at the same time.
        #[n(0)]
        max_concurrent: u32,
        /// Number of tasks that must complete successfully.
        #[n(1)]
        total_completions: u32,
    },
    /// Runs one task to successful completion on each eligible node.
    #[n(3)]
    GlobalJob,
}

impl ServiceMode {
    /// Returns the number of replicas or completions, or `None` for a global mode.
    pub fn scale_mut(&mut self) -> Option<&mut u32> {
        match self {
            Self::Replicated { replicas } => Some(replicas),
            Self::ReplicatedJob {
                total_completions, ..
            } => Some(total_completions),
            Self::Global | Self::GlobalJob => None,
        }
    }

    /// Returns whether the service runs one task on each eligible node.
    pub fn is_global(self) -> bool {
        matches!(self, Self::Global | Self::GlobalJob)
    }

    /// Returns whether the service's tasks run to completion.
    pub fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }
}

/// The settings that determine how clients reach a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct EndpointSpec {
    /// Whether the service's name resolves to a VIP or to its tasks' addresses.
    #[n(0)]
    pub mode: EndpointMode,
    #[n(1)]
    pub ports: Vec<PublishedPort>,
}

/// The service discovery mode, which determines what a service's DNS name resolves to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub enum EndpointMode {
    /// The name resolves to one virtual IP per network, which the dataplane load-balances.
    #[default]
    #[n(0)]
    Vip,
    /// The service name resolves to the addresses of its ready, reachable tasks (DNS round robin). If the
    /// `mesh.publish-not-ready` label is `on`, the name also resolves to tasks that are not ready.
    #[n(1)]
    Dnsrr,
}

/// The settings of a rolling update or rollback.
#[derive(Debug, Clone, Copy, PartialEq, Encode, Decode)]
pub struct UpdateConfig {
    /// Maximum number of replicas that are updated at the same time. 0 means no limit.
    #[n(0)]
    pub parallelism: u64,
    /// Time to wait before a rolling update proceeds to the next replica. The wait begins when the previous replica's
    /// new task is running or has failed.
    #[n(1)]
    pub delay: Duration,
    /// The action to take when the update fails.
    #[n(2)]
    pub failure_action: FailureAction,
    /// Time for which each new task is monitored for failure. If `delay` is longer, the task is monitored for `delay`
    /// instead.
    #[n(3)]
    pub monitor: Duration,
    /// Fraction of tasks that may fail before the update counts as failed, from 0.0 to 1.0.
    #[n(4)]
    pub max_failure_ratio: f32,
    /// Whether the old task stops before or after the new task starts.
    #[n(5)]
    pub order: UpdateOrder,
}

impl Default for UpdateConfig {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay: Duration::ZERO,
            failure_action: FailureAction::Pause,
            monitor: Duration::from_secs(5),
            max_failure_ratio: 0.0,
            order: UpdateOrder::StopFirst,
        }
    }
}

/// The action to take when a rolling update fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum FailureAction {
    /// Pauses the update.
    #[n(0)]
    Pause,
    /// Continues to update the remaining tasks despite the failure.
    #[n(1)]
    Continue,
    /// Rolls back to the previous spec.
    #[n(2)]
    Rollback,
}

/// The order in which an update stops the old task and starts the new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum UpdateOrder {
    /// Stops the old task, then starts the new one.
    #[n(0)]
    StopFirst,
    /// Starts the new task, then stops the old one.
    #[n(1)]
    StartFirst,
}

/// The desired settings of an overlay network.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NetworkSpec {
    #[n(0)]
    pub name: Name,
    #[n(1)]
    pub labels: Parsed<NetworkValues>,
    /// The network's subnet. `None` allocates a free subnet from the cluster's address pool.
    #[cbor(n(2), with = "mesh_encoding::foreign")]
    pub subnet: Option<IpNet>,
    /// The gateway address. `None` selects the subnet's first host address.
    #[n(3)]
    pub gateway: Option<std::net::IpAddr>,
    /// Whether traffic from this network to addresses outside the cluster is blocked.
    #[n(4)]
    pub internal: bool,
    /// Whether standalone containers may join the network.
    #[n(5)]
    pub attachable: bool,
    /// Whether this is the ingress network, which carries traffic to published ports.
    #[n(6)]
    pub ingress: bool,
    /// MTU inside the network, in bytes. `None` means the underlay's path MTU minus the tunnel overhead.
    #[n(7)]
    pub mtu: Option<u16>,
    /// The part of `subnet` from which tasks and virtual IPs get their addresses. `None` means the whole subnet.
    #[n(8)]
    pub ip_range: Option<IpRange>,
    /// Driver options that have no effect. They are stored only so that the API can return them.
    #[cbor(n(9), skip_if = "mesh_encoding::is_default")]
    pub other_options: Labels,
}

/// A range of addresses inside a network's subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct IpRange {
    #[cbor(n(0), with = "mesh_encoding::foreign")]
    pub cidr: IpNet,
}

/// The settings of a node that the operator controls.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct NodeSpec {
    /// An optional name chosen by the operator, separate from the host name.
    #[n(0)]
    pub name: Option<String>,
    /// Labels that constraints refer to as `node.labels.KEY`.
    #[n(1)]
    pub labels: Parsed<NodeValues>,
    #[n(2)]
    pub availability: Availability,
    /// The desired role. Raft membership follows it asynchronously.
    #[n(3)]
    pub role: Role,
}

/// The operator's setting for whether tasks may be scheduled on a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub enum Availability {
    /// The node accepts new tasks.
    #[default]
    #[n(0)]
    Active,
    /// The node keeps its tasks but accepts no new ones.
    #[n(1)]
    Pause,
    /// The node accepts no new tasks, and its service tasks are stopped. Tasks of replicated services are replaced on
    /// other nodes. A replica with local volumes keeps running until its data has been copied. Standalone containers
    /// keep running.
    #[n(2)]
    Drain,
}

/// The role of a node in the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub enum Role {
    /// A node that only runs tasks.
    #[default]
    #[n(0)]
    Worker,
    /// A node that is a Raft member and serves the API, in addition to running tasks.
    #[n(1)]
    Manager,
}

impl Role {
    /// Returns the name that the API uses: `manager` or `worker`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }
}

/// Number of consecutive missed heartbeats after which a node is marked down.
pub const HEARTBEATS_MISSED: u32 = 3;

/// Raft's election timeout and heartbeat interval, in ticks of 100 ms. The defaults are Docker's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct RaftTicks {
    /// Maximum number of ticks that a follower waits for the leader before it starts an election. The actual timeout is
    /// chosen randomly between 50% and 100% of this value.
    #[n(0)]
    pub election: u32,
    /// Maximum number of ticks between the leader's heartbeats.
    #[n(1)]
    pub heartbeat: u32,
}

impl RaftTicks {
    /// The default Raft timing. Other timeouts between managers are tuned for it, and `scale` adapts them to other
    /// settings.
    pub const DEFAULT: Self = Self {
        election: 10,
        heartbeat: 1,
    };

    /// Allowed values of `election`.
    pub const ELECTION_RANGE: RangeInclusive<u32> = 10..=100;

    /// Returns the allowed values of `heartbeat`, which are at most a tenth of `election`.
    pub fn heartbeat_range(self) -> RangeInclusive<u32> {
        1..=self.election / 10
    }

    /// Multiplies `timeout` by the ratio of the configured election timeout to the default election timeout.
    pub fn scale(self, timeout: Duration) -> Duration {
        timeout.saturating_mul(self.election) / Self::DEFAULT.election
    }
}

/// Cluster-wide settings.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ClusterSpec {
    #[n(0)]
    pub labels: Parsed<ClusterValues>,
    /// Number of tasks retained in the history of each replica, including the running task.
    #[n(1)]
    pub task_history_limit: u64,
    /// Interval between an agent's heartbeats. A node is marked down after [`HEARTBEATS_MISSED`] intervals without one.
    #[n(2)]
    pub heartbeat: Duration,
    /// Validity period of node certificates.
    #[n(3)]
    pub certificate_life: Duration,
    /// Whether an operator must enter the cluster's unlock key after a manager restarts, as with Docker's `--autolock`.
    #[n(4)]
    pub autolock: bool,
    /// Number of Raft log entries between snapshots.
    #[n(5)]
    pub snapshot_interval: u64,
    /// Number of Raft log entries retained after a snapshot, so that slow followers can catch up.
    #[n(6)]
    pub entries_kept: u64,
    /// Address ranges from which subnets are allocated for networks that do not specify one.
    #[cbor(n(7), with = "mesh_encoding::foreign")]
    pub default_address_pool: Vec<IpNet>,
    /// Prefix length of the subnets allocated from `default_address_pool`.
    #[n(8)]
    pub subnet_prefix_len: u8,
    /// UDP port for VXLAN overlay traffic.
    #[n(9)]
    pub data_path_port: u16,
    /// The return path for replies from published ports.
    #[n(10)]
    pub ingress_reply: IngressReply,
    /// Time from a node's last heartbeat until its tasks are replaced on other nodes. The time is tripled if the node
    /// is still reachable from another node. Tasks are never replaced before their node is marked down.
    #[n(11)]
    pub replace_after: Duration,
    /// Raft's election timeout and heartbeat interval.
    #[n(12)]
    pub raft_ticks: RaftTicks,
    /// A counter that clients change to request a rotation of the root certificate.
    #[cbor(n(13), skip_if = "mesh_encoding::is_default")]
    pub force_rotate: u64,
}

impl Default for ClusterSpec {
    fn default() -> Self {
        let labels = Parsed::default();
        let &ClusterValues {
            ingress_reply,
            replace_after,
            ..
        } = labels.parsed();
        Self {
            labels,
            task_history_limit: 5,
            heartbeat: Duration::from_secs(1),
            certificate_life: Duration::from_hours(90 * 24),
            autolock: false,
            snapshot_interval: 10_000,
            entries_kept: 500,
            default_address_pool: vec![IpNet::new_assert(std::net::Ipv4Addr::new(10, 0, 0, 0).into(), 8)],
            subnet_prefix_len: 24,
            data_path_port: 4789,
            ingress_reply,
            replace_after,
            raft_ticks: RaftTicks::DEFAULT,
            force_rotate: 0,
        }
    }
}
