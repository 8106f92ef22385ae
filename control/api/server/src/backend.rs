//! The traits through which the API server accesses the daemon and the Raft store.

mod lifecycle;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::metrics::Metrics;
use crate::observe::flows::query::FlowQuery;
use crate::traffic::recorder::TrafficRecorder;
use async_trait::async_trait;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use mesh_agent::image_gc::FetchedImages;
use mesh_api::engine::system::MapUsage;
use mesh_api::mesh::{Counters, Diagnostics, DnsQueryRecord, Flow, Vip};
pub use mesh_convert::peers::Peers;
use mesh_core::id::{NodeId, TaskId};
use mesh_core::object::{Health, NodeDescription};
use mesh_core::store::Store;
use mesh_dataplane::Dataplane;
use mesh_dns::question::{Explanation, Question};
use mesh_manager::convergence::ConvergenceStatus;
use mesh_manager::forward::LeaderClient;
use mesh_manager::node_clients::NodeClients;
use mesh_raft::{Committed, ForcedCluster, Raft, RaftRole, StoreAccess};
use mesh_rpc::proto::AttachRequest;
use mesh_runtime::Runtime;
use mesh_runtime::health::log::HealthHistory;
use mesh_runtime::images::Images;
use mesh_runtime::volume::Volumes;
use tokio::sync::watch;
use tokio_stream::wrappers::{BroadcastStream, WatchStream};

pub use self::lifecycle::{
    InitRequest, JoinRequest, JoinTokens, LocalState, NodeInfo, RestoreRequest, RuntimeChoice,
};
use super::engine::{Engine, SharedNetwork};
use super::error::ApiError;
pub use super::events::EventHistory;
use super::standalone::StandaloneContainers;

/// The local node, as the API handlers access it. The daemon implements this trait in its `daemon/backend.rs`.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Creates a cluster with this node as its first manager, and returns the node's ID. With `force_new_cluster`,
    /// makes this node the only manager of its existing cluster instead.
    async fn init(&self, request: InitRequest) -> Result<NodeId, ApiError>;

    /// Previews `--force-new-cluster`, which makes this node the only manager. Returns the cluster state that would be
    /// kept and the managers that would be removed. Changes nothing.
    async fn preview_new_cluster(&self) -> Result<ForcedCluster, ApiError>;

    /// Starts a cluster from a backup with this node as its only manager, and returns the node's ID.
    async fn restore(&self, request: RestoreRequest) -> Result<NodeId, ApiError>;

    /// Backs up `store` to this node's backup directory before a cluster version upgrade. Returns the file's path.
    async fn save_upgrade_backup(&self, store: Store) -> Result<PathBuf, ApiError>;

    /// Joins an existing cluster through one of the managers in `request`.
    async fn join(&self, request: JoinRequest) -> Result<(), ApiError>;

    async fn leave(&self, force: bool) -> Result<(), ApiError>;

    /// Decrypts a locked manager's keys with the unlock key and starts the manager. Fails if the key is wrong or the
    /// manager is not locked.
    async fn unlock(&self, key: &str) -> Result<(), ApiError>;

    /// Starts rotating the cluster's root CA certificate. Every node renews its certificate during the rotation.
    async fn rotate_root(&self) -> Result<(), ApiError>;

    /// Waits up to a few seconds for a pending promotion of this node to take effect.
    ///
    /// The leader lists a promoted node as a manager slightly before that node is notified. Without the wait, a client
    /// that has seen the promotion could get a "not a manager" error.
    async fn wait_for_promotion(&self);

    /// Returns the replicated store. Fails with Swarm's error message if this node is not a manager or is locked.
    fn manager(&self) -> Result<Arc<dyn ReplicatedStore>, ApiError>;

    /// Returns the history of cluster events, or `None` if this node is not a manager.
    fn event_history(&self) -> Option<EventHistory>;

    /// Returns the client that forwards requests to the leader, or `None` if this node is not a manager.
    fn leader_client(&self) -> Option<LeaderClient>;

    /// Returns the clients for calling other nodes, or `None` if this node is not a manager. Only the leader has
    /// connections to the nodes.
    fn node_clients(&self) -> Option<NodeClients>;

    /// Returns the container runtime that runs this node's tasks. Fails if the node is not in a cluster.
    fn runtime(&self) -> Result<Arc<dyn Runtime>, ApiError>;

    /// Subscribes to the health status of the local tasks that have a health check.
    fn health(&self) -> watch::Receiver<BTreeMap<TaskId, Health>>;

    /// Returns the recent health check results of a task on this node.
    fn health_history(&self, task: TaskId) -> HealthHistory;

    /// Waits until every connected node has applied the Raft log up to `index`, or until `timeout` expires.
    ///
    /// `known` is the log index at which the caller last read the store. The leader's event loop only sees log entries
    /// that change the store, so it needs `known` to learn how far the log has advanced.
    async fn wait_converged(
        &self,
        known: u64,
        index: u64,
        timeout: Duration,
    ) -> Result<ConvergenceStatus, ApiError>;

    /// Returns the identity and cluster membership state of this node.
    fn info(&self) -> NodeInfo;

    /// Returns this node's platform, resources and listening ports. This is much slower than [`Self::info`], because it
    /// reads `/proc` and lists the host's sockets.
    fn description(&self) -> NodeDescription;

    /// Returns the directory in which meshd stores its state, images and volumes.
    fn data_dir(&self) -> PathBuf;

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

    /// Returns the worker and manager join tokens.
    fn join_tokens(&self) -> Result<JoinTokens, ApiError>;

    /// Returns this node's volume store.
    fn volumes(&self) -> Arc<dyn Volumes>;

    /// Returns the node's dataplane. Fails if the node is not an active cluster member.
    fn dataplane(&self) -> Result<Arc<Dataplane>, ApiError>;

    /// Returns the traffic history that this node records for the service map, or `None` if traffic metrics are off.
    /// Fails if the node is not an active cluster member.
    fn traffic(&self) -> Result<Option<TrafficRecorder>, ApiError>;

    /// Returns the VIPs and published ports in this node's dataplane, with their backends.
    async fn vips(&self) -> Result<Vec<Vip>, ApiError>;

    /// Returns the flows that this node's dataplane currently tracks and that match `query`.
    async fn flows(&self, query: FlowQuery) -> Result<Vec<Flow>, ApiError>;

    /// Returns a stream of this node's future flow events that match `query`.
    async fn follow_flows(&self, query: FlowQuery) -> Result<BoxStream<'static, Flow>, ApiError>;

    /// Runs the `meshctl doctor` checks on the network paths from this node to its peers.
    async fn diagnostics(&self) -> Result<Diagnostics, ApiError>;

    /// Returns the usage of this node's eBPF maps, or `None` if the node is not in a cluster.
    fn map_usage(&self) -> Option<MapUsage>;

    /// Returns the counters of this node's dataplane and DNS server.
    async fn counters(&self) -> Result<Counters, ApiError>;

    /// Returns this node's metrics. The caller fills in the cluster metrics from the store.
    async fn metrics(&self) -> Metrics;

    /// Returns a stream of the queries that this node's DNS server receives from now on.
    async fn follow_dns_queries(&self) -> Result<BoxStream<'static, DnsQueryRecord>, ApiError>;

    /// Resolves a query on this node's DNS server. Returns the answer and where it came from, such as the DNS table or
    /// the cache.
    async fn explain_dns_query(&self, question: &Question) -> Result<Explanation, ApiError>;
}

/// A manager's Raft store and its view of the other managers.
#[async_trait]
pub trait ReplicatedStore: StoreAccess + 'static {
    /// Subscribes to the Raft log entries that are applied to the store from now on.
    fn events(&self) -> BoxStream<'static, StoreEvent>;

    /// Returns the reason why this manager cannot accept writes, or `None` if it can.
    fn alarm(&self) -> Option<String>;

    /// Returns this manager's current view of the leader and of the reachable managers.
    fn peers(&self) -> Peers;

    /// Returns the Raft IDs of the reachable managers. The result is complete only on the leader. On a newly elected
    /// leader, the call waits until reachability is known.
    async fn reachable_managers(&self) -> BTreeSet<u64>;

    /// Returns a stream of this manager's view of the other managers. The stream yields the current view immediately,
    /// and a new view after every change.
    fn follow_peers(&self) -> BoxStream<'static, Peers>;
}

/// A notification about a change to the replicated store.
#[derive(Debug, Clone)]
pub enum StoreEvent {
    /// A log entry was applied.
    Applied(Arc<Committed>),
    /// Changes were missed, because the store was replaced or the subscriber fell behind. The subscriber must read the
    /// store again.
    Lagged,
}

#[async_trait]
impl ReplicatedStore for Raft {
    fn events(&self) -> BoxStream<'static, StoreEvent> {
        let events = BroadcastStream::new(self.commits()).map(|committed| match committed {
            Ok(entry) if !entry.replaced => StoreEvent::Applied(entry),
            Ok(_) | Err(_) => StoreEvent::Lagged,
        });
        events.boxed()
    }

    fn alarm(&self) -> Option<String> {
        self.status().borrow().alarm.as_ref().map(ToString::to_string)
    }

    fn peers(&self) -> Peers {
        let state = self.status().borrow().clone();
        let recently_active = self.active_peers().borrow().clone();
        Peers { leader: state.leader, is_local_leader: state.role == RaftRole::Leader, recently_active }
    }

    async fn reachable_managers(&self) -> BTreeSet<u64> {
        Raft::reachable_managers(self).await
    }

    fn follow_peers(&self) -> BoxStream<'static, Peers> {
        let roles = WatchStream::from_changes(self.status()).map(|_| ());
        let recently_active = WatchStream::from_changes(self.active_peers()).map(|_| ());
        let raft = self.clone();
        let start = futures_util::stream::once(std::future::ready(()));
        let changes = start.chain(futures_util::stream::select(roles, recently_active));
        changes.map(move |()| ReplicatedStore::peers(&raft)).boxed()
    }
}
