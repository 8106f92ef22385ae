//! The reasons why a standalone container cannot be created, attached or removed.

use std::io;

use mesh_runtime::error::RuntimeError;

/// The reason why an operation on a standalone container failed.
#[derive(Debug, thiserror::Error)]
pub enum StandaloneError {
    #[error(
        "Conflict. The container name \"/{name}\" is already in use. You have to remove that container to be able \
         to reuse that name."
    )]
    NameInUse { name: String },
    #[error("cannot create the mount source {path}: {source}")]
    MountSource { path: String, source: io::Error },
    /// The container's settings are invalid on this node, the managers have rejected its networks or ports, or its
    /// sandbox has failed to start.
    #[error("{message}")]
    Rejected { message: String },
    /// A requested network is not one of the cluster's networks.
    #[error("{message}")]
    NoSuchNetwork { message: String },
    #[error(
        "overlay networks and published ports need a manager, and none is reachable: check `meshctl info`"
    )]
    NoManager,
    /// The request to the managers has failed, so the sandbox may or may not exist.
    #[error("{message}")]
    RequestFailed { message: String },
    #[error("the task that holds the container's network namespace has exited: try again")]
    SandboxExited,
    /// The agent could not start the sandbox of a container that needs no manager.
    #[error("cannot set up the network of container {name}: {reason}")]
    LocalSandbox { name: String, reason: String },
    #[error("the node's agent has stopped")]
    AgentStopped,
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
}
