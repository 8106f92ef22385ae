//! Request and response types for the `/services` endpoints of the Docker Engine API.
//!
//! Unsupported fields, such as `PluginSpec`, are kept as raw JSON so that they can be rejected instead of silently
//! dropped.

use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

use super::container_spec::{ContainerSpec, LogDriver};
use super::cron::ScheduleStatus;
use super::generic::GenericResource;
use super::{Map, Version};
use crate::blank;

/// The label that holds the stack name on every object of a stack.
pub const NAMESPACE_LABEL: &str = mesh_labels::STACK;

/// A service, as returned by the API.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
    pub spec: ServiceSpec,
    /// The spec before the last update, which a rollback restores.
    #[serde(skip_serializing_if = "blank")]
    pub previous_spec: Option<ServiceSpec>,
    /// The allocated VIPs and published ports.
    pub endpoint: Endpoint,
    /// Status of the latest update or rollback.
    #[serde(skip_serializing_if = "blank")]
    pub update_status: Option<UpdateStatus>,
    /// Task counts. Included only if the client requests them.
    #[serde(skip_serializing_if = "blank")]
    pub service_status: Option<ServiceStatus>,
    /// Status of the job's latest run. Set only if the service is a job.
    #[serde(skip_serializing_if = "blank")]
    pub job_status: Option<JobStatus>,
    /// The next run and the results of a scheduled job. This field is an extension to the Docker API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule_status: Option<Box<ScheduleStatus>>,
    /// Progress of the current rebalance, which moves tasks to spread them evenly over the nodes. This field is an
    /// extension to the Docker API.
    #[serde(skip_serializing_if = "blank")]
    pub rebalance: Option<Rebalance>,
    /// The reason why the service does not converge. This field is an extension to the Docker API.
    /// `GET /services/ID` reports only `Dependency`, and lists need `obstacles=true`.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "known_obstacle")]
    pub obstacle: Option<Obstacle>,
    /// The digest of the image that new tasks run, if it is pinned. Docker does not have this field.
    #[serde(skip_serializing_if = "blank")]
    pub image_digest: String,
    /// The highest version of the service's tasks that had to be killed, or 0 if there are none. This field is an
    /// extension to the Docker API. Only `GET /services/ID` and lists with `status=true` report it.
    #[serde(skip_serializing_if = "blank")]
    pub last_kill_index: u64,
}

impl Service {
    /// Returns the image that new tasks run, with its digest if it is pinned.
    pub fn pinned_image(&self) -> String {
        match self.spec.image() {
            image if image.contains('@') || self.image_digest.is_empty() => image.to_owned(),
            name => format!("{name}@{}", self.image_digest),
        }
    }
}

/// A reason why a service cannot reach its desired state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "Reason", rename_all_fields = "PascalCase")]
pub enum Obstacle {
    /// The service waits until another service is ready.
    Dependency {
        /// The name of the service that this service depends on.
        service: String,
        /// The state that the dependency must reach: `started`, `healthy` or `completed`.
        condition: String,
        /// True if the dependency cannot become ready without user intervention.
        failed: bool,
        /// The cause, as a phrase that follows the dependency's name, such as `was rolled back`. Absent if the
        /// dependency's tasks only have to reach `condition`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        message: Option<String>,
    },
    /// A task has failed, and the restart policy allows no replacement.
    TaskFailed {
        #[serde(rename = "TaskID")]
        task_id: String,
        error: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<super::task::TaskCause>,
    },
    /// The service is global, and no node can run its tasks.
    NoEligibleNode,
}

/// Deserializes an [`Obstacle`]. Returns `None` for an unknown reason, which a newer daemon may send.
fn known_obstacle<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Obstacle>, D::Error> {
    let value = Option::<serde_json::Value>::deserialize(deserializer)?;
    Ok(value.and_then(|value| serde_json::from_value(value).ok()))
}

/// The progress of a rebalance, which moves a service's tasks to spread them evenly over the nodes.
/// `POST /mesh/v1/services/ID/rebalance?parallelism=N` starts a rebalance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Rebalance {
    /// Maximum number of tasks that are moved at the same time.
    pub parallelism: u32,
    /// Start time in RFC 3339 format.
    pub started_at: String,
    /// Number of tasks that are being moved.
    pub moving: u64,
    /// Number of tasks that have been moved.
    pub moved: u64,
}

/// The status of a job's latest run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JobStatus {
    /// Identifier of the job's latest run. Each task of the job stores the identifier of the run that it belongs to.
    pub job_iteration: Version,
    /// Start time of the latest run in RFC 3339 format.
    #[serde(skip_serializing_if = "blank")]
    pub last_execution: String,
}

/// Counts of a service's tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceStatus {
    pub running_tasks: u64,
    pub desired_tasks: u64,
    /// Number of job tasks that completed successfully, or of finished replicas with the label `mesh.until-exit`.
    pub completed_tasks: u64,
}

/// The status of a service update or rollback.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateStatus {
    /// `updating`, `paused`, `completed`, `rollback_started`, `rollback_paused` or `rollback_completed`.
    pub state: String,
    #[serde(skip_serializing_if = "blank")]
    pub started_at: Option<String>,
    #[serde(skip_serializing_if = "blank")]
    pub completed_at: Option<String>,
    pub message: String,
    /// The verdict and the evidence of an automatic canary analysis. This field is a mesh extension.
    #[serde(skip_serializing_if = "blank")]
    pub canary_analysis: String,
    /// Whether the canary analysis has taken the new version out of the traffic. Docker does not have this field.
    #[serde(skip_serializing_if = "blank")]
    pub canary_withdrawn: bool,
    /// The reason why a canary waits for the user, which Docker shows as `paused`. Docker does not have this field.
    #[serde(skip_serializing_if = "blank")]
    pub reason: Option<crate::mesh::RolloutReason>,
}

/// The user-defined configuration of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceSpec {
    /// Service name. If it is empty when the service is created, a random name is generated.
    pub name: String,
    pub labels: Map,
    pub task_template: TaskSpec,
    #[serde(skip_serializing_if = "blank")]
    pub mode: Option<ServiceMode>,
    #[serde(skip_serializing_if = "blank")]
    pub update_config: Option<UpdateConfig>,
    #[serde(skip_serializing_if = "blank")]
    pub rollback_config: Option<UpdateConfig>,
    /// Networks, as sent by clients before API version 1.25. Newer clients use `TaskTemplate.Networks`.
    #[serde(skip_serializing_if = "blank")]
    pub networks: Option<Vec<NetworkAttachment>>,
    #[serde(skip_serializing_if = "blank")]
    pub endpoint_spec: Option<EndpointSpec>,
}

impl ServiceSpec {
    /// Returns a warning for each route of `services` whose authentication service is not among them.
    pub fn missing_auth_warnings(services: &[&Self]) -> Vec<String> {
        let mut warnings = Vec::new();
        for spec in services {
            for route in &spec.routing().routes {
                if let Some(auth) = &route.options.forward_auth
                    && services.iter().all(|it| it.name != auth.service)
                {
                    warnings.push(format!(
                        "warning: without the authentication service {}, route {route} of service {} responds with \
                         status 503",
                        auth.service, spec.name
                    ));
                }
            }
        }
        warnings
    }

    pub fn image(&self) -> &str {
        self.task_template
            .container_spec
            .as_ref()
            .map_or("", |container| &container.image)
    }

    /// Returns whether the service publishes `port` only on 127.0.0.1.
    pub fn is_loopback_only(&self, port: &PortConfig) -> bool {
        let labels = crate::label::Parsed::<crate::label::ServiceValues>::from(self.labels.clone());
        u16::try_from(port.published_port)
            .is_ok_and(|number| labels.parsed().is_loopback_only(number, port.protocol == "udp"))
    }

    /// Returns the names of the local volumes that several of `services` mount, unless all those services are global.
    pub fn shared_volumes(services: &[Self]) -> Vec<&str> {
        let mut users = std::collections::BTreeMap::<_, Vec<_>>::new();
        for spec in services {
            let mounts = spec
                .task_template
                .container_spec
                .iter()
                .flat_map(|container| &container.mounts);
            for name in mounts.filter_map(|mount| mount.node_volume()) {
                users.entry(name).or_default().push(spec);
            }
        }
        let is_global = |it: &&Self| {
            it.mode
                .as_ref()
                .is_some_and(|it| it.global.is_some() || it.global_job.is_some())
        };
        users.retain(|_, users| {
            users.iter().any(|it| it.name != users[0].name) && !users.iter().all(is_global)
        });
        users.into_keys().collect()
    }
}

/// The scheduling mode of a service. At most one field is set.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceMode {
    /// A fixed number of long-running tasks.
    #[serde(skip_serializing_if = "blank")]
    pub replicated: Option<Replicated>,
    /// One long-running task on each eligible node.
    #[serde(skip_serializing_if = "blank")]
    pub global: Option<Global>,
    /// A fixed number of tasks that run to completion.
    #[serde(skip_serializing_if = "blank")]
    pub replicated_job: Option<ReplicatedJob>,
    /// One task per eligible node. Each task runs to completion.
    #[serde(skip_serializing_if = "blank")]
    pub global_job: Option<Global>,
}

/// The settings of a replicated job, whose tasks run to completion.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReplicatedJob {
    /// Maximum number of tasks that run at the same time. Defaults to 1.
    #[serde(skip_serializing_if = "blank")]
    pub max_concurrent: Option<u64>,
    /// Number of tasks that must complete. Defaults to `max_concurrent`.
    #[serde(skip_serializing_if = "blank")]
    pub total_completions: Option<u64>,
}

/// The settings of a replicated service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Replicated {
    /// Number of replicas. Defaults to 1.
    #[serde(skip_serializing_if = "blank")]
    pub replicas: Option<u64>,
}

/// The marker for the global and global job modes, which have no settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Global {}

/// The template from which a service's tasks are created.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskSpec {
    #[serde(skip_serializing_if = "blank")]
    pub container_spec: Option<ContainerSpec>,
    /// Spec for running a plugin instead of a container. This is not supported.
    #[serde(skip_serializing_if = "blank")]
    pub plugin_spec: Option<Value>,
    /// Spec for attaching a standalone container to a network. This is not supported in requests.
    #[serde(skip_serializing_if = "blank")]
    pub network_attachment_spec: Option<Value>,
    #[serde(skip_serializing_if = "blank")]
    pub resources: Option<Resources>,
    #[serde(skip_serializing_if = "blank")]
    pub restart_policy: Option<RestartPolicy>,
    #[serde(skip_serializing_if = "blank")]
    pub placement: Option<Placement>,
    #[serde(skip_serializing_if = "blank")]
    pub networks: Option<Vec<NetworkAttachment>>,
    #[serde(skip_serializing_if = "blank")]
    pub log_driver: Option<LogDriver>,
    /// A counter that a client increments to force the replacement of all tasks (`service update --force`).
    pub force_update: u64,
    /// The kind of runtime that runs the task: `container` or empty.
    #[serde(skip_serializing_if = "blank")]
    pub runtime: String,
}

/// The resource limits and reservations of a task.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Resources {
    #[serde(skip_serializing_if = "blank")]
    pub limits: Option<ResourceAmount>,
    /// Resources to reserve for the task. The task is scheduled only on a node that has enough unreserved resources.
    #[serde(skip_serializing_if = "blank")]
    pub reservations: Option<ResourceAmount>,
    /// Swap limit in bytes. This is not supported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub swap_bytes: Option<i64>,
    /// The kernel's swappiness for the task. Only -1, which selects the node's setting, is supported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_swappiness: Option<i64>,
}

/// Amounts of CPU, memory and other resources. Zero means no limit or no reservation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ResourceAmount {
    /// CPU in billionths of a CPU.
    #[serde(rename = "NanoCPUs", skip_serializing_if = "blank")]
    pub nano_cpus: i64,
    /// Memory in bytes.
    #[serde(skip_serializing_if = "blank")]
    pub memory_bytes: i64,
    /// Maximum number of processes. This field is valid only in resource limits, not in reservations.
    #[serde(skip_serializing_if = "blank")]
    pub pids: i64,
    /// User-defined resources, such as GPUs.
    #[serde(skip_serializing_if = "blank")]
    pub generic_resources: Vec<GenericResource>,
}

/// The policy for restarting a task after it exits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    /// The condition under which a task is restarted: `none`, `on-failure` or `any`. Empty means `any`.
    #[serde(skip_serializing_if = "blank")]
    pub condition: String,
    /// Delay before a restart, in nanoseconds.
    #[serde(skip_serializing_if = "blank")]
    pub delay: Option<i64>,
    /// Maximum number of restart attempts, or 0 for unlimited.
    #[serde(skip_serializing_if = "blank")]
    pub max_attempts: Option<u64>,
    /// Period over which restart attempts are counted, in nanoseconds.
    #[serde(skip_serializing_if = "blank")]
    pub window: Option<i64>,
}

/// The rules that determine on which nodes a task can run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Placement {
    /// Constraints of the form `KEY==VALUE` or `KEY!=VALUE`.
    #[serde(skip_serializing_if = "blank")]
    pub constraints: Vec<String>,
    #[serde(skip_serializing_if = "blank")]
    pub preferences: Vec<PlacementPreference>,
    /// Maximum number of replicas per node, or 0 for unlimited.
    #[serde(skip_serializing_if = "blank")]
    pub max_replicas: u64,
    /// The platforms that the image supports, according to its registry.
    #[serde(skip_serializing_if = "blank")]
    pub platforms: Vec<Platform>,
}

/// A scheduling preference. Spreading is the only strategy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlacementPreference {
    #[serde(skip_serializing_if = "blank")]
    pub spread: Option<Spread>,
}

/// A preference to spread tasks evenly over the values of a label.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Spread {
    /// The label or node attribute to spread tasks over, such as `node.labels.KEY`, `engine.labels.KEY` or
    /// `node.hostname`. A key without a `node.` or `engine.` prefix is treated as a node label.
    pub spread_descriptor: String,
}

/// A CPU architecture and operating system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Platform {
    /// CPU architecture, such as `x86_64`.
    #[serde(skip_serializing_if = "blank")]
    pub architecture: String,
    /// Operating system, such as `linux`.
    #[serde(rename = "OS", skip_serializing_if = "blank")]
    pub os: String,
}

/// A network that a service's tasks join.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachment {
    /// Network name or ID.
    pub target: String,
    /// Additional DNS names of the service in this network.
    #[serde(skip_serializing_if = "blank")]
    pub aliases: Vec<String>,
    #[serde(skip_serializing_if = "blank")]
    pub driver_opts: Map,
}

/// The settings for a rolling update or rollback.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateConfig {
    /// Maximum number of tasks that are updated at the same time, or 0 for all.
    pub parallelism: u64,
    /// Delay between updating one batch of tasks and the next, in nanoseconds.
    #[serde(skip_serializing_if = "blank")]
    pub delay: i64,
    /// The action to take if the update fails: `pause`, `continue` or `rollback`. Empty means `pause`. A
    /// `RollbackConfig` cannot use `rollback`.
    #[serde(skip_serializing_if = "blank")]
    pub failure_action: String,
    /// Time for which each new task is monitored for failure, in nanoseconds.
    #[serde(skip_serializing_if = "blank")]
    pub monitor: i64,
    /// Fraction of tasks that may fail before the failure action applies, from 0.0 to 1.0.
    #[serde(serialize_with = "serialize_ratio")]
    pub max_failure_ratio: f32,
    /// Whether the old task stops before its replacement starts (`stop-first`) or afterwards (`start-first`). Empty
    /// means `stop-first`.
    #[serde(skip_serializing_if = "blank")]
    pub order: String,
}

/// Serializes a ratio like Docker does, with `0` and `1` instead of `0.0` and `1.0`.
// Serde requires the value to be passed by reference.
#[allow(clippy::trivially_copy_pass_by_ref)]
fn serialize_ratio<S: Serializer>(ratio: &f32, serializer: S) -> Result<S::Ok, S::Error> {
    match *ratio {
        none if none <= 0.0 => serializer.serialize_u8(0),
        all if all >= 1.0 => serializer.serialize_u8(1),
        ratio => serializer.serialize_f32(ratio),
    }
}

/// The load balancing mode and published ports of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSpec {
    /// The load balancing mode: `vip` (virtual IP) or `dnsrr` (DNS round robin). Empty means `vip`.
    #[serde(skip_serializing_if = "blank")]
    pub mode: String,
    /// Published ports.
    #[serde(skip_serializing_if = "blank")]
    pub ports: Vec<PortConfig>,
}

/// A published port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortConfig {
    /// Name of the port. The name is ignored.
    #[serde(skip_serializing_if = "blank")]
    pub name: String,
    /// `tcp` or `udp`. Empty means `tcp`.
    #[serde(skip_serializing_if = "blank")]
    pub protocol: String,
    /// Port inside the container.
    #[serde(skip_serializing_if = "blank")]
    pub target_port: u32,
    /// Port that clients connect to. 0 requests a dynamically allocated port.
    #[serde(skip_serializing_if = "blank")]
    pub published_port: u32,
    /// Whether the port is published on every node (`ingress`) or only on the nodes that run a task (`host`). Empty
    /// means `ingress`.
    #[serde(skip_serializing_if = "blank")]
    pub publish_mode: String,
}

/// The VIPs and published ports allocated to a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Endpoint {
    pub spec: EndpointSpec,
    /// Published ports, including dynamically allocated port numbers.
    #[serde(skip_serializing_if = "blank")]
    pub ports: Vec<PortConfig>,
    #[serde(rename = "VirtualIPs", skip_serializing_if = "blank")]
    pub virtual_ips: Vec<VirtualIp>,
}

/// A service's virtual IP address (VIP) in one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VirtualIp {
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The VIP as `address/prefix`.
    pub addr: String,
}
