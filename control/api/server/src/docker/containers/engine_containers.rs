//! Lists the Docker Engine containers that are not tasks. `docker ps` shows them alongside this node's tasks.

use axum::http::{StatusCode, Uri};
use mesh_api::engine::ErrorResponse;
use mesh_api::percent_encode;
use mesh_runtime::docker::LABEL_OWNER;
use serde_json::Value;

use super::filter::ContainerFilter;
use crate::docker::engine::Engine;
use crate::error::ApiError;

/// Returns the Docker Engine's containers that match the request. Containers of tasks are left out, even if they belong
/// to another node that uses the same engine.
///
/// Returns an empty list if the engine does not respond, so that the tasks are still listed. Fails if the engine
/// rejects the query.
pub async fn list(engine: &Engine, uri: &Uri, wanted: &ContainerFilter) -> Result<Vec<Value>, ApiError> {
    // Remove `filters`, `limit` and `all` from the query that is forwarded to the Docker Engine. `filters` and `all`
    // are rebuilt below. `limit` is dropped because the engine would also count the containers of tasks, which this
    // function omits.
    let is_forwarded = |part: &&str| {
        !["filters=", "limit=", "all="]
            .iter()
            .any(|own| part.starts_with(own))
    };
    let forwarded = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .filter(is_forwarded)
        .collect::<Vec<_>>()
        .join("&");
    let filters = percent_encode(&wanted.for_engine().to_json());
    let query = format!("{forwarded}&all={}&filters={filters}", wanted.all);
    let Some(response) = engine.containers(&query).await else {
        return Ok(Vec::new());
    };
    if response.status() != StatusCode::OK {
        let rejection: ErrorResponse = serde_json::from_slice(response.body()).unwrap_or_default();
        return Err(ApiError::Refused {
            status: response.status(),
            message: rejection.message,
        });
    }
    let mut found: Vec<Value> = serde_json::from_slice(response.body()).unwrap_or_default();
    found.retain(|container| container["Labels"].get(LABEL_OWNER).is_none());
    Ok(found)
}
