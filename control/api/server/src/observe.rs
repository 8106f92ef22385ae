//! The observability endpoints: metrics, flows, the service map, packet capture, DNS lookups and diagnostics.
//!
//! These handlers have no control over the node's runtime or membership. Flow lists and captures report when they omit
//! data.

pub mod backends;
pub(crate) mod capture;
pub mod diagnostics;
pub(crate) mod dns;
pub(crate) mod explain;
pub mod flows;
pub(crate) mod gateway_ports;
pub mod metrics;
pub mod monitor;
pub(crate) mod nodes;
pub(crate) mod notifications;
pub mod paths;
pub(crate) mod policy;
pub(crate) mod rollout;
pub(crate) mod routes;
pub(crate) mod status;
pub mod traffic;
pub(crate) mod usage;
pub mod view;
pub(crate) mod watch;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use mesh_agent::network::recorder::TrafficRecorder;
use mesh_api::mesh::{Counters, DnsQueryRecord, Flow, PeerPath, Vip};
use mesh_dataplane::Dataplane;
use mesh_dns::question::{Explanation, Question};
use mesh_manager::convergence::ConvergenceStatus;
use mesh_policy::PolicyCount;
use mesh_problems::NodeReport;
use mesh_proxy::forward::Upstream;
use tokio::sync::watch::Receiver;

use self::backends::Frontend;
use self::diagnostics::Depth;
use self::flows::query::FlowQuery;
use self::metrics::Metrics;
use self::monitor::Monitor;
use crate::cluster::ClusterBackend;
use crate::error::ApiError;

/// The state of this node's dataplane and DNS server, and the progress of changes through the cluster.
#[async_trait]
pub trait ObserveBackend: Send + Sync + 'static {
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

    /// Returns the node's dataplane. Fails if the node is not an active cluster member.
    fn dataplane(&self) -> Result<Arc<Dataplane>, ApiError>;

    /// Returns the traffic history that this node records for the service map, or `None` if traffic metrics are off.
    /// Fails if the node is not an active cluster member.
    fn traffic(&self) -> Result<Option<TrafficRecorder>, ApiError>;

    /// Returns the VIPs and published ports in this node's dataplane, with their backends.
    async fn vips(&self) -> Result<Vec<Vip>, ApiError>;

    /// Returns the tasks to which the gateway or the request proxy sends the requests for `frontend`, or `None` if no
    /// proxy on this node serves it.
    async fn upstream(&self, frontend: &Frontend) -> Option<Upstream>;

    /// Returns the tracked flows or the past flow events of this node that match `query`.
    async fn flows(&self, query: FlowQuery) -> Result<Vec<Flow>, ApiError>;

    /// Returns a stream of this node's future flow events that match `query`.
    async fn follow_flows(&self, query: FlowQuery) -> Result<BoxStream<'static, Flow>, ApiError>;

    /// Returns the problems of this node's components, and its network paths. The caller adds the clock and the edges.
    async fn report(&self, depth: Depth) -> Result<NodeReport, ApiError>;

    /// Returns the state of the periodic checks that this node runs while it is the leader.
    fn monitor(&self) -> &Monitor;

    /// Returns the last known state of the paths from this node to its peers, without sending probes.
    async fn paths(&self) -> Result<Vec<PeerPath>, ApiError>;

    /// Returns the counters of this node's dataplane and DNS server.
    async fn counters(&self) -> Result<Counters, ApiError>;

    /// Returns the verdicts of network policy that this node's dataplane and gateway have counted.
    async fn policy_counts(&self) -> Result<Vec<PolicyCount>, ApiError>;

    /// Returns this node's metrics. The caller fills in the cluster metrics from the store.
    async fn metrics(&self) -> Metrics;

    /// Returns the free and the total bytes of the file system that holds the node's data directory.
    fn disk_space(&self) -> Option<(u64, u64)>;

    /// Returns a stream of the queries that this node's DNS server receives from now on.
    async fn follow_dns_queries(&self) -> Result<BoxStream<'static, DnsQueryRecord>, ApiError>;

    /// Resolves a query on this node's DNS server. Returns the answer and where it came from, such as the DNS table or
    /// the cache.
    async fn explain_dns_query(&self, question: &Question) -> Result<Explanation, ApiError>;
}

/// The state of the observability handlers.
#[derive(Clone)]
pub(crate) struct ObserveApi {
    pub cluster: Arc<dyn ClusterBackend>,
    pub backend: Arc<dyn ObserveBackend>,
    /// A flag that becomes `true` when the server shuts down, which ends the streaming responses.
    pub closing: Receiver<bool>,
}
