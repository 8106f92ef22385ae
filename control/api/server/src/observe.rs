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
pub mod metrics;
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
use mesh_api::mesh::{Counters, DnsQueryRecord, PeerPath, Vip};
use mesh_manager::convergence::ConvergenceStatus;
use mesh_manager::jobs::monitor::Monitor;
use mesh_node_service::NetworkBackend;
use tokio::sync::watch::Receiver;

use self::metrics::Metrics;
use crate::cluster::ClusterBackend;
use crate::error::ApiError;

/// The state of this node's dataplane and DNS server, and the progress of changes through the cluster.
#[async_trait]
pub trait ObserveBackend: NetworkBackend {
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

    /// Returns the VIPs and published ports in this node's dataplane, with their backends.
    async fn vips(&self) -> Result<Vec<Vip>, ApiError>;

    /// Returns the results of the periodic checks that this node runs while it is the leader.
    fn monitor(&self) -> Monitor;

    /// Returns the last known state of the paths from this node to its peers, without sending probes.
    async fn paths(&self) -> Result<Vec<PeerPath>, ApiError>;

    /// Returns the counters of this node's dataplane and DNS server.
    async fn counters(&self) -> Result<Counters, ApiError>;

    /// Returns this node's metrics. The caller fills in the cluster metrics from the store.
    async fn metrics(&self) -> Metrics;

    /// Returns a stream of the queries that this node's DNS server receives from now on.
    async fn follow_dns_queries(&self) -> Result<BoxStream<'static, DnsQueryRecord>, ApiError>;
}

/// The state of the observability handlers.
#[derive(Clone)]
pub(crate) struct ObserveApi {
    pub cluster: Arc<dyn ClusterBackend>,
    pub backend: Arc<dyn ObserveBackend>,
    /// A flag that becomes `true` when the server shuts down, which ends the streaming responses.
    pub closing: Receiver<bool>,
}
