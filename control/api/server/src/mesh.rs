//! Handlers under `/mesh/v1` that report VIPs, DNS queries, counters, a hash of the cluster state, and whether all
//! nodes have applied a change.

use std::fmt::Write as _;
use std::time::Duration;

use axum::Json as JsonResponse;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use mesh_api::mesh::{Convergence, Counters, Digest, Vip};
use serde::Serialize;

use super::error::ApiError;
use super::extract::Params;
use super::{Api, response};

/// Handles `GET /mesh/v1/vips`.
///
/// Returns the VIPs and published ports in the node's dataplane, as an array of `Vip`.
pub async fn vips(State(api): State<Api>) -> Result<JsonResponse<Vec<Vip>>, ApiError> {
    Ok(JsonResponse(api.backend.vips().await?))
}

/// Handles `GET /mesh/v1/dns/questions`.
///
/// Streams the queries that the node's DNS server answers from now on, as one `DnsQueryRecord` per line.
pub async fn dns_queries(State(api): State<Api>) -> Result<Response, ApiError> {
    Ok(json_lines_stream(&api, api.backend.follow_dns_queries().await?))
}

/// Returns a response that streams `values` as JSON lines until the server shuts down.
pub fn json_lines_stream<T: Serialize + 'static>(api: &Api, values: BoxStream<'static, T>) -> Response {
    json_lines(response::until_closed(&api.closing, values.map(|value| Ok(line(&value)))))
}

/// Handles `GET /mesh/v1/counters`.
///
/// Returns the node's packet, drop and DNS `Counters`.
pub async fn counters(State(api): State<Api>) -> Result<JsonResponse<Counters>, ApiError> {
    Ok(JsonResponse(api.backend.counters().await?))
}

/// Handles `GET /mesh/v1/digest`.
///
/// Returns the `Digest` of the cluster state.
pub async fn digest(State(api): State<Api>) -> Result<JsonResponse<Digest>, ApiError> {
    let store = api.backend.manager()?.read().await?;
    Ok(JsonResponse(Digest { digest: hex(&store.digest()) }))
}

/// Formats `bytes` as lowercase hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        // Ignore the result, because writing to a `String` cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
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
    State(api): State<Api>,
    params: Params,
) -> Result<JsonResponse<Convergence>, ApiError> {
    let replicated = api.backend.manager()?;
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
    Ok(JsonResponse(Convergence { converged: status.converged, index, waiting }))
}

/// Serializes a value as one line of JSON.
pub fn line(value: &impl Serialize) -> Bytes {
    let mut text = serde_json::to_vec(value).unwrap_or_default();
    text.push(b'\n');
    Bytes::from(text)
}

/// Returns a response with the content type for newline-delimited JSON.
pub fn json_lines(body: Body) -> Response {
    ([(header::CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}
