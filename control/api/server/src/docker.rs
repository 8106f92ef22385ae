//! Handlers for Docker's resources, and the proxy to a node's Docker Engine.
//!
//! The handlers in [`objects`] need only the cluster. The others also use this node's containers, images or volumes.

pub mod built_images;
pub mod containers;
pub mod disk_usage;
pub mod engine;
pub mod events;
pub mod image_list;
pub mod images;
pub mod networks;
pub mod objects;
pub mod platform;
pub mod prune;
pub mod registries;
pub mod standalone;
pub mod system;
pub mod unsupported;
pub mod volumes;

use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use mesh_api::engine::system::MapUsage;
use mesh_model::object::NodeDescription;
use mesh_node_service::{ContainerBackend, NodeService};
use mesh_rpc::proto::AttachRequest;
use mesh_standalone::{SharedNetwork, StandaloneContainers};
use mesh_watch::EventHistory;
use tokio::sync::watch;

use self::engine::Engine;
use crate::cluster::ClusterBackend;
use crate::error::ApiError;

/// This node's standalone containers and Docker Engine, and the sources of `docker info` and `docker events`.
#[async_trait]
pub trait DockerBackend: ContainerBackend {
    /// Returns the history of cluster events, or `None` if this node is not a manager.
    fn event_history(&self) -> Option<EventHistory>;

    /// Returns this node's platform, resources and listening ports. This is slow, because it reads `/proc` and lists
    /// the host's sockets.
    fn description(&self) -> NodeDescription;

    /// Returns the directory in which meshd stores its state, images and volumes.
    fn data_dir(&self) -> PathBuf;

    /// Returns the parent of the cgroups that meshd creates, relative to the cgroup root.
    fn cgroup_parent(&self) -> String;

    /// Returns the node's Docker Engine, or `None` if the node uses the native runtime.
    fn engine(&self) -> Option<Engine>;

    /// Connects a new Docker Engine container to overlay networks. This creates a placeholder (sandbox) task whose
    /// network namespace the container shares. Returns `None` if a requested network is not one of the cluster's
    /// networks.
    async fn attach(&self, wanted: AttachRequest) -> Result<Option<SharedNetwork>, ApiError>;

    /// Returns this node's standalone containers, which belong to no user-defined service. Fails if the node is not in
    /// a cluster, or uses a Docker Engine.
    fn standalone(&self) -> Result<StandaloneContainers, ApiError>;

    /// Returns the usage of this node's eBPF maps, or `None` if the node is not in a cluster.
    fn map_usage(&self) -> Option<MapUsage>;
}

/// The state of the handlers that use this node's containers, images or volumes.
#[derive(Clone)]
pub struct DockerApi {
    pub cluster: Arc<dyn ClusterBackend>,
    pub backend: Arc<dyn DockerBackend>,
    /// A flag that becomes `true` when the server shuts down, which ends the streaming responses.
    pub closing: watch::Receiver<bool>,
    /// The node's service, which finds containers and limits uploads.
    pub node: NodeService,
}
