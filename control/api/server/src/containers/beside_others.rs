//! `docker ps` on a node with a Docker Engine: beside the node's tasks it shows what is nobody's task.

use axum::http::{StatusCode, Uri};
use mesh_api::engine::ErrorResponse;
use mesh_api::percent_encode;
use mesh_runtime::docker::LABEL_OWNER;
use serde_json::Value;

use super::filter::Wanted;
use crate::engine::Engine;
use crate::error::ApiError;

/// The containers of the engine that are nobody's task, as the request at `uri` asks for them; the tasks of other nodes that
/// share the engine are left out. An engine that does not answer hides no task: it has none.
pub async fn list(engine: &Engine, uri: &Uri, wanted: &Wanted) -> Result<Vec<Value>, ApiError> {
    // Its tasks would count, too.
    let is_own = |part: &&str| !["filters=", "limit=", "all="].iter().any(|own| part.starts_with(own));
    let asked = uri.query().unwrap_or_default().split('&').filter(is_own).collect::<Vec<_>>().join("&");
    let filters = percent_encode(&wanted.for_engine().to_json());
    let query = format!("{asked}&all={}&filters={filters}", wanted.all);
    let Some(answer) = engine.containers(&query).await else { return Ok(Vec::new()) };
    if answer.status() != StatusCode::OK {
        let said: ErrorResponse = serde_json::from_slice(answer.body()).unwrap_or_default();
        return Err(ApiError::Refused { status: answer.status(), message: said.message });
    }
    let mut found: Vec<Value> = serde_json::from_slice(answer.body()).unwrap_or_default();
    found.retain(|container| container["Labels"].get(LABEL_OWNER).is_none());
    Ok(found)
}
