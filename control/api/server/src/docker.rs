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

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use mesh_agent::host::image_gc::FetchedImages;
use mesh_api::engine::system::MapUsage;
use mesh_core::id::TaskId;
use mesh_core::object::{Health, NodeDescription};
use mesh_rpc::proto::AttachRequest;
use mesh_runtime::Runtime;
use mesh_runtime::health::log::HealthHistory;
use mesh_runtime::images::Images;
use mesh_runtime::volume::Volumes;
use tokio::sync::watch;

use self::containers::exec_sessions::ExecSessions;
use self::engine::{Engine, SharedNetwork};
use self::events::EventHistory;
use self::standalone::StandaloneContainers;
use crate::cluster::ClusterBackend;
use crate::error::ApiError;
use crate::http::shares::Shares;
use crate::http::transfer::Uploads;

/// This node's containers, images and volumes, and the sources of `docker info` and `docker events`.
#[async_trait]
pub trait DockerBackend: Send + Sync + 'static {
    /// Returns the history of cluster events, or `None` if this node is not a manager.
    fn event_history(&self) -> Option<EventHistory>;

    /// Returns the container runtime that runs this node's tasks. Fails if the node is not in a cluster.
    fn runtime(&self) -> Result<Arc<dyn Runtime>, ApiError>;

    /// Subscribes to the health status of the local tasks that have a health check.
    fn health(&self) -> watch::Receiver<BTreeMap<TaskId, Health>>;

    /// Returns the recent health check results of a task on this node.
    fn health_history(&self, task: TaskId) -> HealthHistory;

    /// Returns this node's platform, resources and listening ports. This is slow, because it reads `/proc` and lists
    /// the host's sockets.
    fn description(&self) -> NodeDescription;

    /// Returns the directory in which meshd stores its state, images and volumes.
    fn data_dir(&self) -> PathBuf;

    /// Returns the parent of the cgroups that meshd creates, relative to the cgroup root.
    fn cgroup_parent(&self) -> String;

    /// Returns this node's image store, which is also available outside a cluster.
    fn images(&self) -> Arc<dyn Images>;

    /// Returns the on-disk records of the container images that this node has fetched to run tasks.
    fn fetched_images(&self) -> FetchedImages;

    /// Returns the node's Docker Engine, or `None` if the node uses the native runtime.
    fn engine(&self) -> Option<Engine>;

    /// Connects a new Docker Engine container to overlay networks. This creates a placeholder (sandbox) task whose
    /// network namespace the container shares. Returns `None` if a requested network is not one of the cluster's
    /// networks.
    async fn attach(&self, wanted: AttachRequest) -> Result<Option<SharedNetwork>, ApiError>;

    /// Returns this node's standalone containers, which belong to no user-defined service. Fails if the node is not in
    /// a cluster, or uses a Docker Engine.
    fn standalone(&self) -> Result<StandaloneContainers, ApiError>;

    /// Returns this node's volume store.
    fn volumes(&self) -> Arc<dyn Volumes>;

    /// Makes this node report its volumes to the managers again. Call this after changing a volume.
    fn refresh_volumes(&self);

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
    /// The exec sessions in this node's containers.
    pub exec_sessions: ExecSessions,
    /// Limits the debug containers on this node.
    pub debug_containers: Shares,
    /// Limits concurrent image uploads.
    pub image_uploads: Uploads,
    /// Limits concurrent file uploads. The limit is separate so that image uploads cannot delay `docker cp`.
    pub file_uploads: Uploads,
}
