//! Types for `GET /version` and `GET /info`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Map;
use crate::blank;

/// The response to `GET /version`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VersionResponse {
    pub platform: PlatformName,
    pub components: Vec<Component>,
    /// The equivalent Docker release, followed by `+mesh.` and the version of meshd.
    pub version: String,
    /// Newest supported API version.
    pub api_version: String,
    /// Oldest supported API version.
    #[serde(rename = "MinAPIVersion")]
    pub min_api_version: String,
    pub git_commit: String,
    /// The implementation language, reported in place of Docker's Go version.
    pub go_version: String,
    /// Always `linux`.
    pub os: String,
    /// CPU architecture, such as `amd64` or `arm64`.
    pub arch: String,
    pub kernel_version: String,
    #[serde(skip_serializing_if = "blank")]
    pub build_time: String,
}

/// The product name in a version response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlatformName {
    pub name: String,
}

/// The version of one component of the daemon.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Component {
    pub name: String,
    pub version: String,
    pub details: Map,
}

/// The response to `GET /info`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SystemInfo {
    #[serde(rename = "ID")]
    pub id: String,
    /// Number of containers on this node.
    pub containers: u64,
    pub containers_running: u64,
    pub containers_paused: u64,
    pub containers_stopped: u64,
    /// Number of images on this node.
    pub images: u64,
    /// Name of the storage driver.
    pub driver: String,
    /// The properties of a Docker Engine's storage driver, each as a name and a value.
    #[serde(skip_serializing_if = "crate::blank")]
    pub driver_status: Vec<Vec<String>>,
    pub plugins: Plugins,
    /// Whether memory limits are supported.
    pub memory_limit: bool,
    /// Whether the CFS period setting for CPU limits is supported.
    pub cpu_cfs_period: bool,
    /// Whether the CFS quota setting for CPU limits is supported.
    pub cpu_cfs_quota: bool,
    /// Whether PID limits are supported.
    pub pids_limit: bool,
    #[serde(rename = "IPv4Forwarding")]
    pub ipv4_forwarding: bool,
    /// The cgroup driver, such as `cgroupfs`.
    pub cgroup_driver: String,
    /// The cgroup version: `1` or `2`.
    pub cgroup_version: String,
    pub kernel_version: String,
    /// Name of the Linux distribution.
    pub operating_system: String,
    /// Version of the Linux distribution, such as `13`.
    #[serde(rename = "OSVersion")]
    pub os_version: String,
    /// Always `linux`.
    #[serde(rename = "OSType")]
    pub os_type: String,
    /// CPU architecture, such as `x86_64`.
    pub architecture: String,
    /// Number of CPUs.
    #[serde(rename = "NCPU")]
    pub ncpu: u64,
    /// Total memory in bytes.
    pub mem_total: u64,
    /// The data directory of the node's Docker Engine, or meshd's data directory if the node uses no Docker Engine.
    pub docker_root_dir: String,
    /// The node's hostname.
    pub name: String,
    /// Engine labels.
    pub labels: Vec<String>,
    /// Always `false`.
    pub experimental_build: bool,
    /// The equivalent Docker release, followed by `+mesh.` and the version of meshd.
    pub server_version: String,
    pub runtimes: std::collections::BTreeMap<String, Value>,
    pub default_runtime: String,
    pub swarm: SwarmInfo,
    /// The enabled security features.
    pub security_options: Vec<String>,
    /// The node's current time in RFC 3339 format.
    pub system_time: String,
    pub warnings: Vec<String>,
    /// The dataplane's map usage, if the node is in a cluster. This field is an extension to the Docker API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dataplane: Option<MapUsage>,
}

/// The number of entries in a node's eBPF maps, and their memory usage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MapUsage {
    pub vips: u64,
    /// Number of backends that accept new flows, summed over all VIPs.
    pub vip_backends: u64,
    pub published_ports: u64,
    /// Number of backends that accept new flows, summed over all published ports.
    pub published_backends: u64,
    /// Number of task endpoints on this node.
    pub local_endpoints: u64,
    /// Number of task endpoints on other nodes.
    pub remote_endpoints: u64,
    /// Usage of the conntrack tables. The counts can be a few seconds old.
    pub flow_tables: Vec<FlowTable>,
    /// Kernel memory used by the eBPF maps, in bytes.
    pub map_bytes: u64,
}

/// The usage of one conntrack table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FlowTable {
    /// The conntrack table's name. `established` holds established TCP connections. All other flows are in `opening` if
    /// a task opened them, or in `requests` if they go to a published port.
    pub name: String,
    /// Number of entries in the table. Each flow uses two entries.
    pub entries: u64,
    /// Maximum number of entries.
    pub limit: u64,
}

/// The names of the available drivers, by type.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Plugins {
    pub volume: Vec<String>,
    pub network: Vec<String>,
    pub log: Vec<String>,
}

/// A node's view of the cluster and of its own membership.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmInfo {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The address that other nodes use to reach this node.
    pub node_addr: String,
    /// The node's membership state: `inactive`, `pending`, `active`, `error` or `locked`.
    pub local_node_state: String,
    /// Whether this node is a running manager. It is `false` while a manager is waiting for its unlock key.
    pub control_available: bool,
    pub error: String,
    /// The managers known to this node.
    pub remote_managers: Option<Vec<RemoteManager>>,
    /// Number of nodes in the cluster. Only managers report it.
    #[serde(skip_serializing_if = "blank")]
    pub nodes: u64,
    /// Number of managers in the cluster. Only managers report it.
    #[serde(skip_serializing_if = "blank")]
    pub managers: u64,
    /// Cluster details. Only managers report them.
    #[serde(skip_serializing_if = "blank")]
    pub cluster: Option<super::swarm::Swarm>,
}

/// A manager that is known to a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RemoteManager {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The manager's address as `address:port`.
    pub addr: String,
}
