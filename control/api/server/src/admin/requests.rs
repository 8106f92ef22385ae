//! The validated requests of `swarm init`, `swarm join` and `swarm restore`, and the join tokens.

use std::str::FromStr;

use mesh_core::store::Store;
use mesh_model::id::NodeId;
use mesh_model::spec::{Availability, ClusterSpec};

/// The container runtime that a user requests for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuntimeChoice {
    /// Docker if its engine is reachable, otherwise the native runtime.
    Auto,
    /// The node's Docker Engine.
    Docker,
    /// The native runtime.
    Native,
}

impl FromStr for RuntimeChoice {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "auto" => Ok(Self::Auto),
            "native" => Ok(Self::Native),
            "docker" => Ok(Self::Docker),
            _ => Err("expected auto, docker or native"),
        }
    }
}

/// A validated `swarm init` request.
#[derive(Debug, Clone, Default)]
pub struct InitRequest {
    /// Address and port to listen on for other nodes. Defaults to the daemon's `--listen-addr`.
    pub listen_addr: Option<String>,
    /// Address (with an optional port) or interface name at which other nodes reach this node. Defaults to the daemon's
    /// `--advertise-addr`. If that is not set either, the daemon detects the address.
    pub advertise_addr: Option<String>,
    /// Address or interface for overlay tunnel traffic. Defaults to the daemon's `--data-path-addr`, or else to the
    /// advertised address.
    pub data_path_addr: Option<String>,
    /// Settings of the new cluster.
    pub spec: ClusterSpec,
    /// Whether the request specifies the data path port. If it does not, the daemon's `--data-path-port` applies.
    pub has_data_path_port: bool,
    /// Whether tasks may be scheduled on this node.
    pub availability: Availability,
    /// Whether to make this node the only manager of its existing cluster, to recover from a permanent loss of quorum.
    pub force_new_cluster: bool,
    /// Container runtime for this node. Defaults to the daemon's `--runtime`.
    pub runtime: Option<RuntimeChoice>,
}

/// A validated `swarm join` request.
#[derive(Debug, Clone, Default)]
pub struct JoinRequest {
    /// Managers to contact, as `address[:port]`, in the order in which they are tried.
    pub remotes: Vec<String>,
    pub token: String,
    /// Address and port to listen on for other nodes. Defaults to the daemon's `--listen-addr`.
    pub listen_addr: Option<String>,
    /// Address or interface at which other nodes reach this node. See [`InitRequest::advertise_addr`].
    pub advertise_addr: Option<String>,
    /// Address or interface for overlay tunnel traffic. See [`InitRequest::data_path_addr`].
    pub data_path_addr: Option<String>,
    /// Whether tasks may be scheduled on this node.
    pub availability: Availability,
    /// Container runtime for this node. Defaults to the daemon's `--runtime`.
    pub runtime: Option<RuntimeChoice>,
}

/// A validated `swarm restore` request.
#[derive(Clone)]
pub struct RestoreRequest {
    /// The decrypted contents of the backup.
    pub backup: Store,
    /// The node in the backup whose identity this node takes over. With `None`, this node gets a new ID.
    pub replaced_node: Option<NodeId>,
    /// The nodes in the backup to leave out of the restored cluster.
    pub removed_nodes: Vec<NodeId>,
    /// Address and port to listen on for other nodes. Defaults to the daemon's `--listen-addr`.
    pub listen_addr: Option<String>,
    /// Address or interface at which other nodes reach this node. See [`InitRequest::advertise_addr`].
    pub advertise_addr: Option<String>,
    /// Address or interface for overlay tunnel traffic. See [`InitRequest::data_path_addr`].
    pub data_path_addr: Option<String>,
    /// Whether tasks may be scheduled on this node.
    pub availability: Availability,
    /// Container runtime for this node. Defaults to the daemon's `--runtime`.
    pub runtime: Option<RuntimeChoice>,
}

/// The tokens with which nodes join a cluster, in the form that `swarm join` accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinTokens {
    /// The token for joining as a worker.
    pub worker: String,
    /// The token for joining as a manager.
    pub manager: String,
}
