//! Request and status types for cluster membership: `swarm init`, `swarm join`, `swarm restore` and `info`.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use mesh_core::id::{ClusterId, NodeId};
use mesh_core::spec::{Availability, ClusterSpec, Role};
use mesh_core::store::Store;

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

/// The cluster membership state of this node, which `docker info` shows as `LocalNodeState`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalState {
    /// The node is not in a cluster.
    Inactive,
    /// The node is joining a cluster.
    Pending {
        /// The error of the last attempt to join, or an empty string if no attempt has failed.
        error: String,
    },
    /// The node is in a cluster and working normally.
    Active,
    /// The node is a manager whose keys are encrypted. It is waiting for the unlock key.
    Locked,
    /// The node is in a cluster, but an error keeps it from working.
    Error { error: String },
}

/// The identity and cluster membership state of the local node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    pub state: LocalState,
    /// The node's ID, if it has been assigned one.
    pub node: Option<NodeId>,
    /// The ID of the node's cluster, if any.
    pub cluster: Option<ClusterId>,
    /// The role in the node's certificate.
    pub role: Option<Role>,
    /// The address that the node advertises to other nodes.
    pub addr: Option<IpAddr>,
    /// The addresses of the managers that the node knows.
    pub managers: Vec<SocketAddr>,
    pub hostname: String,
    /// Number of tasks that are running on this node.
    pub running_tasks: usize,
}

/// The tokens with which nodes join a cluster, in the form that `swarm join` accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinTokens {
    /// The token for joining as a worker.
    pub worker: String,
    /// The token for joining as a manager.
    pub manager: String,
}
