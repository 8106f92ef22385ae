//! The traits through which the service accesses the daemon, which implements them in its `daemon/backend.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use mesh_agent::host::image_gc::FetchedImages;
use mesh_agent::network::recorder::TrafficRecorder;
use mesh_api::mesh::Flow;
use mesh_dataplane::Dataplane;
use mesh_dns::question::{Explanation, Question};
use mesh_model::id::TaskId;
use mesh_model::object::Health;
use mesh_policy::PolicyCount;
use mesh_problems::{Depth, NodeReport};
use mesh_proxy::forward::Upstream;
use mesh_runtime::Runtime;
use mesh_runtime::health::log::HealthHistory;
use mesh_runtime::images::Images;
use mesh_runtime::volume::Volumes;
use tokio::sync::watch;

use crate::ServiceError;
use crate::network::backends::Frontend;
use crate::network::flows::query::FlowQuery;

/// This node's containers, images and volumes.
pub trait ContainerBackend: Send + Sync + 'static {
    /// Returns the container runtime that runs this node's tasks. Fails if the node is not in a cluster.
    fn runtime(&self) -> Result<Arc<dyn Runtime>, ServiceError>;

    /// Subscribes to the health status of the local tasks that have a health check.
    fn health(&self) -> watch::Receiver<BTreeMap<TaskId, Health>>;

    /// Returns the recent health check results of a task on this node.
    fn health_history(&self, task: TaskId) -> HealthHistory;

    /// Returns this node's image store, which is also available outside a cluster.
    fn images(&self) -> Arc<dyn Images>;

    /// Returns the on-disk records of the container images that this node has fetched to run tasks.
    fn fetched_images(&self) -> FetchedImages;

    /// Returns this node's volume store.
    fn volumes(&self) -> Arc<dyn Volumes>;

    /// Makes this node report its volumes to the managers again. Call this after changing a volume.
    fn refresh_volumes(&self);
}

/// The state of this node's dataplane, proxies and DNS server.
#[async_trait]
pub trait NetworkBackend: Send + Sync + 'static {
    /// Returns the node's dataplane. Fails if the node is not an active cluster member.
    fn dataplane(&self) -> Result<Arc<Dataplane>, ServiceError>;

    /// Returns the traffic history that this node records for the service map, or `None` if traffic metrics are off.
    /// Fails if the node is not an active cluster member.
    fn traffic(&self) -> Result<Option<TrafficRecorder>, ServiceError>;

    /// Returns the tasks to which the gateway or the request proxy sends the requests for `frontend`, or `None` if no
    /// proxy on this node serves it.
    async fn upstream(&self, frontend: &Frontend) -> Option<Upstream>;

    /// Returns the tracked flows or the past flow events of this node that match `query`.
    async fn flows(&self, query: FlowQuery) -> Result<Vec<Flow>, ServiceError>;

    /// Returns a stream of this node's future flow events that match `query`.
    async fn follow_flows(&self, query: FlowQuery) -> Result<BoxStream<'static, Flow>, ServiceError>;

    /// Returns the problems of this node's components, and its network paths. The caller adds the clock and the edges.
    async fn report(&self, depth: Depth) -> Result<NodeReport, ServiceError>;

    /// Returns the verdicts of network policy that this node's dataplane and gateway have counted.
    async fn policy_counts(&self) -> Result<Vec<PolicyCount>, ServiceError>;

    /// Returns the free and the total bytes of the file system that holds the node's data directory.
    fn disk_space(&self) -> Option<(u64, u64)>;

    /// Resolves a query on this node's DNS server. Returns the answer and where it came from, such as the DNS table or
    /// the cache.
    async fn explain_dns_query(&self, question: &Question) -> Result<Explanation, ServiceError>;

    /// Returns the errors that keep this node from joining its cluster, or this manager from accepting writes.
    fn faults(&self) -> Vec<String>;
}

/// A daemon that can serve all calls.
pub trait NodeBackend: ContainerBackend + NetworkBackend {}

impl<T: ContainerBackend + NetworkBackend> NodeBackend for T {}
