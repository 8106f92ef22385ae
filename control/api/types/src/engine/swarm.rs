//! Types for the swarm endpoints: cluster settings, init, join and unlock.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Map, Version};
use crate::blank;

/// The cluster, as returned by the API.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Swarm {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
    pub spec: SwarmSpec,
    #[serde(rename = "TLSInfo")]
    pub tls_info: TlsInfo,
    /// Whether the root certificate is being rotated.
    pub root_rotation_in_progress: bool,
    /// Address pools from which network subnets are allocated, in CIDR notation.
    pub default_addr_pool: Vec<String>,
    /// Prefix length of the subnets allocated from the address pools.
    pub subnet_size: u32,
    /// UDP port for overlay traffic.
    pub data_path_port: u32,
    /// Join tokens. `GET /info` omits them.
    #[serde(skip_serializing_if = "blank")]
    pub join_tokens: Option<JoinTokens>,
    /// The state of encryption between nodes. This field is an extension to the Docker API.
    #[serde(skip_serializing_if = "blank")]
    pub encryption: EncryptionStatus,
}

/// The state of encryption between nodes. `GET /info` reports only the stage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EncryptionStatus {
    /// The stage: `off`, `preparing`, `encrypting`, `on`, `releasing` or `decrypting`.
    pub stage: String,
    /// The reason why a node's addresses call for encryption, if they do.
    #[serde(skip_serializing_if = "blank")]
    pub reason: String,
    /// A message for each live node that has not completed the stage.
    #[serde(skip_serializing_if = "blank")]
    pub waiting: Vec<String>,
    /// The host names of the nodes that are down and have not completed the stage.
    #[serde(skip_serializing_if = "blank")]
    pub down_nodes: Vec<String>,
}

impl Default for EncryptionStatus {
    fn default() -> Self {
        Self {
            stage: "off".to_owned(),
            reason: String::new(),
            waiting: Vec::new(),
            down_nodes: Vec::new(),
        }
    }
}

/// The trusted root certificate and the issuer of node certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TlsInfo {
    /// Root certificate in PEM format.
    #[serde(skip_serializing_if = "blank")]
    pub trust_root: String,
    /// The issuer's subject, as base64-encoded DER.
    #[serde(skip_serializing_if = "blank")]
    pub cert_issuer_subject: String,
    /// The issuer's public key, as base64-encoded DER.
    #[serde(skip_serializing_if = "blank")]
    pub cert_issuer_public_key: String,
}

/// The tokens with which nodes join the cluster as workers or managers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinTokens {
    pub worker: String,
    pub manager: String,
}

/// Settings of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmSpec {
    /// Cluster name, which is always `default`.
    #[serde(skip_serializing_if = "blank")]
    pub name: String,
    pub labels: Map,
    pub orchestration: Orchestration,
    pub raft: Raft,
    pub dispatcher: Dispatcher,
    #[serde(rename = "CAConfig")]
    pub ca_config: CaConfig,
    pub task_defaults: TaskDefaults,
    pub encryption_config: EncryptionConfig,
}

/// Orchestrator settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Orchestration {
    /// Number of tasks to keep in the task history of each replica of a service.
    #[serde(skip_serializing_if = "blank")]
    pub task_history_retention_limit: Option<i64>,
}

/// Raft settings. A tick is 100 ms.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Raft {
    /// Number of log entries between snapshots.
    #[serde(skip_serializing_if = "blank")]
    pub snapshot_interval: u64,
    /// Number of old snapshots to keep. Only 0 is supported.
    #[serde(skip_serializing_if = "blank")]
    pub keep_old_snapshots: Option<u64>,
    /// Number of log entries to keep after a snapshot so that slow followers can catch up.
    #[serde(skip_serializing_if = "blank")]
    pub log_entries_for_slow_followers: u64,
    /// Maximum number of ticks without a message from the leader before a follower starts an election, from 10 to 100.
    pub election_tick: i64,
    /// Maximum number of ticks between the leader's heartbeats, from 1 to a tenth of `election_tick`.
    pub heartbeat_tick: i64,
}

/// Settings of the dispatcher, the part of a manager that assigns tasks to nodes and receives their heartbeats.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Dispatcher {
    /// Interval between agent heartbeats, in nanoseconds.
    #[serde(skip_serializing_if = "blank")]
    pub heartbeat_period: i64,
}

/// Certificate authority settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CaConfig {
    /// Validity period of node certificates, in nanoseconds.
    #[serde(skip_serializing_if = "blank")]
    pub node_cert_expiry: i64,
    /// External certificate authorities. These are not supported.
    #[serde(rename = "ExternalCAs", skip_serializing_if = "blank")]
    pub external_cas: Option<Value>,
    /// A root certificate to rotate to. This is not supported.
    #[serde(rename = "SigningCACert", skip_serializing_if = "blank")]
    pub signing_ca_cert: String,
    /// The private key for `signing_ca_cert`. This is not supported.
    #[serde(rename = "SigningCAKey", skip_serializing_if = "blank")]
    pub signing_ca_key: String,
    /// A counter that clients increment to force a root certificate rotation.
    #[serde(skip_serializing_if = "blank")]
    pub force_rotate: u64,
}

/// Default settings for tasks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskDefaults {
    /// Default log driver. This is not supported.
    #[serde(skip_serializing_if = "blank")]
    pub log_driver: Option<Value>,
}

/// Settings for encryption at rest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EncryptionConfig {
    /// Whether managers need the unlock key after a restart. `None` keeps the current setting.
    #[serde(skip_serializing_if = "blank")]
    pub auto_lock_managers: Option<bool>,
}

/// The response to `GET /swarm/unlockkey` and the body of `POST /swarm/unlock`. The `Debug` output hides the key.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnlockKey {
    /// The key, which starts with `SWMKEY-1-`. Empty if autolock is disabled.
    pub unlock_key: String,
}

impl std::fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("UnlockKey(…)")
    }
}

/// Body of `POST /swarm/init`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InitRequest {
    /// The address to listen on for cluster management traffic: `ADDR`, `ADDR:PORT` or `:PORT`. An empty value or
    /// Docker's default, `0.0.0.0:2377`, selects the daemon's configured listen address. With `force_new_cluster`, these
    /// values keep the current listen address.
    pub listen_addr: String,
    /// The address that other nodes use to reach this node.
    pub advertise_addr: String,
    /// The local address for overlay traffic.
    pub data_path_addr: String,
    /// UDP port for overlay traffic. 0 selects the default.
    pub data_path_port: u32,
    /// Whether to create a new single-manager cluster from this node's existing state.
    pub force_new_cluster: bool,
    pub spec: SwarmSpec,
    /// Whether managers need the unlock key after a restart.
    pub auto_lock_managers: bool,
    /// Initial availability of this node: `active`, `pause` or `drain`.
    pub availability: String,
    /// Address pools from which network subnets are allocated, in CIDR notation.
    pub default_addr_pool: Vec<String>,
    /// Prefix length of the subnets allocated from the address pools. 0 selects the default.
    pub subnet_size: u32,
    /// Container runtime for this node: `auto`, `docker` or `native`. Empty means the daemon's configured runtime. This
    /// field is an extension to the Docker API.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub runtime: String,
}

/// Body of `POST /swarm/join`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinRequest {
    /// The address to listen on for cluster management traffic: `ADDR`, `ADDR:PORT` or `:PORT`. An empty value or
    /// Docker's default, `0.0.0.0:2377`, selects the daemon's configured listen address.
    pub listen_addr: String,
    /// The address that other nodes use to reach this node.
    pub advertise_addr: String,
    /// The local address for overlay traffic.
    pub data_path_addr: String,
    /// Addresses of the managers to contact.
    pub remote_addrs: Vec<String>,
    pub join_token: String,
    /// Initial availability of this node: `active`, `pause` or `drain`.
    pub availability: String,
    /// Container runtime for this node. See [`InitRequest::runtime`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub runtime: String,
}

/// The response to `POST /swarm/join`. Without warnings, the body is empty, as in the Docker API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinResponse {
    pub warnings: Vec<String>,
}
