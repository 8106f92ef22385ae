//! What a container has of its node: limits, mounts, networks and ports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Map;
use super::container_spec::{Mount, Ulimit};
use crate::blank;

/// What a container may use of its node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfig {
    /// Paths of the node as `SOURCE:TARGET`; they are among the mounts.
    pub binds: Vec<String>,
    /// Where its output goes.
    pub log_config: LogConfig,
    /// How it is connected.
    pub network_mode: String,
    /// Ports of the node that lead to it alone.
    pub port_bindings: Ports,
    /// When it is started again.
    pub restart_policy: RestartPolicy,
    /// Whether it is removed when it ends.
    pub auto_remove: bool,
    /// Capabilities added.
    pub cap_add: Vec<String>,
    /// Capabilities taken.
    pub cap_drop: Vec<String>,
    /// Further lines of its hosts file, `NAME:ADDRESS`.
    pub extra_hosts: Vec<String>,
    /// Supplementary groups.
    pub group_add: Vec<String>,
    /// Weight in the kernel's out-of-memory choice.
    pub oom_score_adj: i64,
    /// With all that the node may do.
    pub privileged: bool,
    /// Root file system read-only.
    pub readonly_rootfs: bool,
    /// Kernel settings.
    pub sysctls: Map,
    /// Most memory, in bytes; 0: no bound.
    pub memory: i64,
    /// Memory that is kept free for it, in bytes.
    pub memory_reservation: i64,
    /// Most CPU, in 10⁻⁹ cores; 0: no bound.
    pub nano_cpus: i64,
    /// Most processes; unset: no bound.
    pub pids_limit: Option<i64>,
    /// Limits of each process.
    pub ulimits: Vec<Ulimit>,
    /// Mounts, as the spec has them.
    pub mounts: Vec<Mount>,
    /// An init process inside.
    #[serde(skip_serializing_if = "blank")]
    pub init: Option<bool>,
}

/// Where the output of a container goes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LogConfig {
    /// The log driver.
    #[serde(rename = "Type")]
    pub kind: String,
    /// Its settings.
    pub config: Map,
}

/// When a container is started again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    /// `no`: a task has another in its place.
    pub name: String,
    /// How often at most.
    pub maximum_retry_count: i64,
}

/// What a container has at a path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MountPoint {
    /// `bind`, `volume` or `tmpfs`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// Name of a volume; empty for one of the container's own.
    #[serde(skip_serializing_if = "blank")]
    pub name: String,
    /// Path on the node, as far as it is known.
    pub source: String,
    /// Path in the container.
    pub destination: String,
    /// Driver of a volume.
    #[serde(skip_serializing_if = "blank")]
    pub driver: String,
    /// Options of security modules.
    pub mode: String,
    /// Whether the container can write to it.
    #[serde(rename = "RW")]
    pub rw: bool,
    /// Whether later mounts are seen on the other side.
    pub propagation: String,
}

/// Ports of a container, `80/tcp`, with those of the node that lead to each; `None`: no port does.
pub type Ports = BTreeMap<String, Option<Vec<PortBinding>>>;

/// A port of the node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortBinding {
    /// Address of the node.
    pub host_ip: String,
    /// Port, as text.
    pub host_port: String,
}

/// How a container is connected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettings {
    /// Path of its network namespace.
    #[serde(skip_serializing_if = "blank")]
    pub sandbox_key: String,
    /// Its ports.
    #[serde(skip_serializing_if = "blank")]
    pub ports: Ports,
    /// Its address in its first network; where a container is in several, [`NetworkSettings::networks`] says more.
    #[serde(rename = "IPAddress", skip_serializing_if = "blank")]
    pub ip_address: String,
    /// Its networks by name.
    pub networks: BTreeMap<String, EndpointSettings>,
}

/// A container in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSettings {
    /// The network.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The container's place in it.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// Address of the way out.
    pub gateway: String,
    /// Address of the container.
    #[serde(rename = "IPAddress")]
    pub ip_address: String,
    /// Length of the network's prefix.
    #[serde(rename = "IPPrefixLen")]
    pub ip_prefix_len: u8,
    /// Address of its interface.
    pub mac_address: String,
}
