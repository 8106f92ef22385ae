//! The host-specific parts of a container inspection: limits, mounts, networks and ports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Map;
use super::container_spec::{Mount, Ulimit};
use crate::blank;

/// The host-specific configuration of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfig {
    /// Bind mounts as `SOURCE:TARGET`. meshd leaves this empty and lists bind mounts in `mounts`.
    pub binds: Vec<String>,
    pub log_config: LogConfig,
    pub network_mode: String,
    /// Host ports that are mapped directly to this container.
    pub port_bindings: Ports,
    pub restart_policy: RestartPolicy,
    /// Whether the container is removed when it exits.
    pub auto_remove: bool,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    /// Extra `/etc/hosts` entries, as `NAME:ADDRESS`.
    pub extra_hosts: Vec<String>,
    /// Supplementary groups.
    pub group_add: Vec<String>,
    /// Adjustment of the OOM killer score, from -1000 to 1000.
    pub oom_score_adj: i64,
    pub privileged: bool,
    pub readonly_rootfs: bool,
    pub sysctls: Map,
    /// Memory limit in bytes, or 0 for unlimited.
    pub memory: i64,
    /// Memory reservation in bytes.
    pub memory_reservation: i64,
    /// CPU limit in billionths of a CPU, or 0 for unlimited.
    pub nano_cpus: i64,
    /// Maximum number of processes, or `None` for unlimited.
    pub pids_limit: Option<i64>,
    pub ulimits: Vec<Ulimit>,
    /// Mounts as given in the container spec.
    pub mounts: Vec<Mount>,
    /// Whether the container runs an init process.
    #[serde(skip_serializing_if = "blank")]
    pub init: Option<bool>,
}

/// The log configuration of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LogConfig {
    /// Name of the log driver.
    #[serde(rename = "Type")]
    pub kind: String,
    /// Log driver options.
    pub config: Map,
}

/// The restart policy of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    /// Name of the restart policy. Service tasks always have the policy `no`, because they are replaced rather than
    /// restarted.
    pub name: String,
    pub maximum_retry_count: i64,
}

/// A mount of an existing container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MountPoint {
    /// `bind`, `volume` or `tmpfs`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// Volume name. Empty for an anonymous volume.
    #[serde(skip_serializing_if = "blank")]
    pub name: String,
    /// Path on the host, if known.
    pub source: String,
    /// Path in the container.
    pub destination: String,
    /// Volume driver.
    #[serde(skip_serializing_if = "blank")]
    pub driver: String,
    /// Mount options for security modules, such as SELinux's `z`. meshd leaves this empty.
    pub mode: String,
    /// Whether the mount is writable.
    #[serde(rename = "RW")]
    pub rw: bool,
    /// Bind propagation mode, such as `rprivate`.
    pub propagation: String,
}

/// A map from container port, such as `80/tcp`, to its host bindings. The value is `None` for an exposed port that is
/// not published in `host` mode.
pub type Ports = BTreeMap<String, Option<Vec<PortBinding>>>;

/// A host address and port on which a container port is published.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortBinding {
    pub host_ip: String,
    pub host_port: String,
}

/// The network state of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettings {
    /// Path of the container's network namespace.
    #[serde(skip_serializing_if = "blank")]
    pub sandbox_key: String,
    #[serde(skip_serializing_if = "blank")]
    pub ports: Ports,
    /// The container's IP address in its first network. [`NetworkSettings::networks`] lists all addresses.
    #[serde(rename = "IPAddress", skip_serializing_if = "blank")]
    pub ip_address: String,
    /// The container's endpoints by network name.
    pub networks: BTreeMap<String, EndpointSettings>,
}

/// A container's endpoint in one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSettings {
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    pub gateway: String,
    #[serde(rename = "IPAddress")]
    pub ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    pub ip_prefix_len: u8,
    pub mac_address: String,
}
