//! Handlers under `/mesh/v1` that report VIPs, counters, a hash of the cluster state, and whether all nodes have
//! applied a change.

use std::time::Duration;

use axum::Json as JsonResponse;
use axum::extract::State;
use mesh_api::mesh::{Convergence, Counters, Digest, Vip};

use super::ObserveApi;
use crate::error::ApiError;
use crate::http::extract::Params;
use crate::http::response::{self, hex};

/// Handles `GET /mesh/v1/vips`.
///
/// Returns the VIPs and published ports in the node's dataplane, as an array of `Vip`.
pub async fn vips(State(api): State<ObserveApi>) -> Result<JsonResponse<Vec<Vip>>, ApiError> {
    Ok(JsonResponse(api.backend.vips().await?))
}

/// Handles `GET /mesh/v1/counters`.
///
/// Returns the node's packet, drop and DNS `Counters`.
pub async fn counters(State(api): State<ObserveApi>) -> Result<JsonResponse<Counters>, ApiError> {
    Ok(JsonResponse(api.backend.counters().await?))
}

/// Handles `GET /mesh/v1/digest`.
///
/// Returns the `Digest` of the cluster state.
pub async fn digest(State(api): State<ObserveApi>) -> Result<JsonResponse<Digest>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    Ok(JsonResponse(Digest {
        digest: hex(&store.digest()),
    }))
}

/// The timeout of [`convergence`], as `(default, maximum)`.
const CONVERGENCE_TIMEOUT: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(10));

/// Handles `GET /mesh/v1/convergence`.
///
/// Waits until every connected node has applied the changes up to an index, or until the timeout expires. Returns a
/// `Convergence` in both cases.
///
/// - `index`: the store index to wait for. The default is the latest index.
/// - `timeout`: the maximum time to wait, such as `500ms`. The default is `2s`, and the maximum is `10s`.
pub async fn convergence(
    State(api): State<ObserveApi>,
    params: Params,
) -> Result<JsonResponse<Convergence>, ApiError> {
    let replicated = api.cluster.manager()?;
    let timeout = params.duration("timeout")?.unwrap_or(CONVERGENCE_TIMEOUT.0);
    if timeout > CONVERGENCE_TIMEOUT.1 {
        let reason = format!("{timeout:?} exceeds the maximum of {:?}", CONVERGENCE_TIMEOUT.1);
        return Err(ApiError::field("timeout", reason));
    }
    let requested = params.number("index")?;
    let known = replicated.read().await?.index();
    let index = requested.unwrap_or(known);
    let status = tokio::select! {
        status = api.backend.wait_converged(known, index, timeout) => status?,
        () = response::closed(api.closing.clone()) => return Err(ApiError::Cluster { message: "meshd is shutting down".to_owned(), retry: true }),
    };
    let store = replicated.store();
    let waiting = status.waiting.iter().map(|id| store.hostname(*id)).collect();
    Ok(JsonResponse(Convergence {
        converged: status.converged,
        index,
        waiting,
    }))
}
