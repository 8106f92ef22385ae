//! Types for the `/tasks` endpoints of the Docker Engine API.

use serde::{Deserialize, Serialize};

use super::generic::GenericResource;
use super::network::Network;
use super::service::{PortConfig, TaskSpec};
use super::{Map, Version};
use crate::blank;

/// A task, as returned by the API.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Task {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
    /// Task name as `SERVICE.SLOT.ID`, which is also the task's DNS name. A global task has its node ID in place of the
    /// slot.
    #[serde(skip_serializing_if = "blank")]
    pub name: String,
    pub labels: Map,
    pub spec: TaskSpec,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// Slot number. Slots start at 1 for a replicated service and at 0 for a replicated job. Global tasks have slot 0.
    #[serde(skip_serializing_if = "blank")]
    pub slot: u64,
    /// ID of the assigned node. Empty until the task is scheduled.
    #[serde(rename = "NodeID", skip_serializing_if = "blank")]
    pub node_id: String,
    pub status: TaskStatus,
    pub desired_state: String,
    /// Generic resources, such as GPUs, that are assigned to the task. Docker's own clients read this field.
    #[serde(skip_serializing_if = "blank")]
    pub generic_resources: Vec<GenericResource>,
    /// A copy of `generic_resources`. Docker's API reference documents this field name, so generated clients expect it.
    #[serde(skip_serializing_if = "blank")]
    pub assigned_generic_resources: Vec<GenericResource>,
    #[serde(skip_serializing_if = "blank")]
    pub networks_attachments: Vec<NetworkAttachment>,
    /// Identifies the execution of a job service that created this task. `None` if the service is not a job.
    #[serde(skip_serializing_if = "blank")]
    pub job_iteration: Option<Version>,
    /// The names of the task's named local volumes. A template in a name is expanded, unless it depends on the task's ID
    /// or node. Docker does not have this field.
    #[serde(skip_serializing_if = "blank")]
    pub local_volumes: Vec<String>,
}

impl Task {
    /// Returns whether the task is meant to run, on a node that is not down.
    pub fn is_live(&self) -> bool {
        self.desired_state == "running" && self.status.cause != Some(TaskCause::NodeDown)
    }

    /// Returns the middle part of the task's name, `SERVICE.SLOT.ID`. This is the slot number counted from 1, or the
    /// node ID for a task of a global service.
    pub fn slot_name(&self) -> String {
        match self.name.rsplit('.').nth(1) {
            Some(slot) => slot.to_owned(),
            None if self.slot == 0 => self.node_id.clone(),
            None => self.slot.to_string(),
        }
    }
}

/// The observed status of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskStatus {
    /// Time of the status change in RFC 3339 format, from the clock of the node that observed it.
    pub timestamp: String,
    /// Task state, such as `pending`, `running` or `failed`.
    pub state: String,
    #[serde(skip_serializing_if = "blank")]
    pub message: String,
    #[serde(skip_serializing_if = "blank")]
    pub err: String,
    /// The kind of `err`, if it is known. Docker does not have this field.
    #[serde(skip_serializing_if = "blank")]
    pub cause: Option<TaskCause>,
    /// The managers' verdict on the task. Docker and mesh 0.4.0 do not have this field.
    #[serde(skip_serializing_if = "blank")]
    pub condition: Option<TaskCondition>,
    #[serde(skip_serializing_if = "blank")]
    pub container_status: Option<ContainerStatus>,
    pub port_status: PortStatus,
}

/// The condition of a task, which also depends on the task's node and service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskCondition {
    Serving,
    /// The task served when its node, which is down, last reported.
    Unconfirmed,
    Starting,
    /// The task does not serve, for the reason in its error.
    Waiting,
    Stopping,
    Stopped,
    /// The task has exited with status 0, as it should.
    Finished,
    /// The task has ended although it should keep running, even if it has exited with status 0.
    Failed,
    /// A condition of a newer daemon.
    #[serde(other)]
    Unknown,
}

/// The kind of a task's error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskCause {
    Downloading,
    /// The managers cannot place the task, let it wait, or have given up on it.
    Orchestration,
    /// The task's node is down, so the task's state is only the last one that is known.
    NodeDown,
    Exited,
    /// The error quotes the output of the health check.
    Unhealthy,
    Killed,
    /// A cause of a newer daemon.
    #[serde(other)]
    Unknown,
}

/// The status of a task's container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerStatus {
    /// Container ID, as 64 hexadecimal digits.
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    /// Host PID of the container's main process.
    #[serde(rename = "PID")]
    pub pid: u64,
    pub exit_code: i64,
    /// `starting`, `healthy`, `failing` or `unhealthy`, or empty if there is no health check. While the host shuts
    /// down, a running task reports `stopping`. This field is an extension to the Docker API.
    #[serde(skip_serializing_if = "blank")]
    pub health: String,
}

/// The host ports that a task occupies on its node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortStatus {
    /// Ports published with `mode=host`.
    #[serde(skip_serializing_if = "blank")]
    pub ports: Vec<PortConfig>,
}

/// A task's attachment to a network.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachment {
    pub network: AttachedNetwork,
    /// The task's addresses as `address/prefix`.
    pub addresses: Vec<String>,
}

/// A summary of one network to which a task is attached.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AttachedNetwork {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub spec: AttachedNetworkSpec,
}

/// The fields of a network's spec that are included in a task's network attachment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AttachedNetworkSpec {
    pub name: String,
    pub labels: Map,
    /// Whether this is the ingress network of the routing mesh.
    #[serde(skip_serializing_if = "blank")]
    pub ingress: bool,
    /// `swarm` for cluster networks.
    pub scope: String,
}

impl From<&Network> for AttachedNetwork {
    fn from(network: &Network) -> Self {
        Self {
            id: network.id.clone(),
            version: Version::default(),
            spec: AttachedNetworkSpec {
                name: network.name.clone(),
                labels: network.labels.clone(),
                ingress: network.ingress,
                scope: network.scope.clone(),
            },
        }
    }
}
