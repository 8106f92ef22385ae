//! What Prometheus reads: of this node, and from a manager of the cluster, too.

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use mesh_core::object::Service;
use mesh_core::store::Store;
use mesh_metrics::{ClusterFigures, Figures};

use super::Api;
use super::backend::Backend;
use super::convert::standing::counts;

/// `GET /metrics`
pub async fn metrics(State(api): State<Api>) -> Response {
    ([(CONTENT_TYPE, mesh_metrics::CONTENT_TYPE)], text(&*api.backend).await).into_response()
}

/// What a scrape is answered.
pub async fn text(backend: &dyn Backend) -> String {
    let store = backend.manager().ok().map(|replicated| replicated.store());
    let cluster = store.map(|store| ClusterFigures::new(&store, |service| missing_tasks(service, &store)));
    Figures { cluster, ..backend.figures().await }.into_text()
}

/// How many running tasks a service lacks. Those of a job are meant to end.
fn missing_tasks(service: &Service, store: &Store) -> u64 {
    let counts = counts(service, store);
    if service.spec.mode.is_job() { 0 } else { counts.desired_tasks.saturating_sub(counts.running_tasks) }
}
