//! Prometheus metrics. Every node exports metrics about itself, and managers also export cluster-wide metrics.

mod listener;
mod process;
#[cfg(test)]
mod tests;
mod text;
mod values;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use mesh_status::service::missing_tasks;
use prometheus_client::encoding::prometheus_text;
use tokio_util::sync::CancellationToken;

pub use self::values::{ClusterMetrics, Metrics, NodeMetrics, RaftMetrics};
use super::{ObserveApi, ObserveBackend};
use crate::cluster::ClusterBackend;

/// Handles `GET /metrics`.
///
/// Returns the node's metrics in the Prometheus text format.
pub(crate) async fn metrics(State(api): State<ObserveApi>) -> Response {
    (
        [(CONTENT_TYPE, prometheus_text::CONTENT_TYPE)],
        text(&*api.cluster, &*api.backend).await,
    )
        .into_response()
}

/// Serves `GET /metrics` over TCP at `addr`, without authentication, until `stop` is cancelled.
pub async fn serve(
    backend: Arc<impl ClusterBackend + ObserveBackend>,
    addr: SocketAddr,
    stop: CancellationToken,
) {
    let scrape = move || {
        let backend = Arc::clone(&backend);
        async move { text(&*backend, &*backend).await }
    };
    listener::serve(addr, scrape, stop).await;
}

/// Returns the metrics in the Prometheus text format.
async fn text(cluster: &dyn ClusterBackend, backend: &dyn ObserveBackend) -> String {
    let store = cluster.manager().ok().map(|replicated| replicated.store());
    let cluster = store.map(|store| ClusterMetrics::new(&store, |service| missing_tasks(service, &store)));
    Metrics {
        cluster,
        check: backend.monitor().last_check(),
        ..backend.metrics().await
    }
    .into_text()
}
