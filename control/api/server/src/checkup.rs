//! What is wrong with this node and its paths, or with those of all nodes: a line for each node.

use crate::observe::checkup::gather;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use mesh_api::mesh::Checkup;

use super::Api;
use super::error::ApiError;
use super::flows::Nodes;
use super::mesh::{json_lines, line};
use crate::backend::LocalState;

/// `GET /mesh/v1/checkup`
pub async fn of_node(State(api): State<Api>) -> Result<Response, ApiError> {
    Ok(json_lines(Body::from(line(&local(&api).await?))))
}

/// Runs this node's diagnostics.
pub async fn local(api: &Api) -> Result<Checkup, ApiError> {
    let engine = match api.backend.engine() {
        Some(engine) => engine.inspect("/info").await.unwrap_or_default(),
        None => serde_json::Value::Null,
    };
    let mut checkup = api.backend.checkup().await?;
    if let LocalState::Pending { error } | LocalState::Error { error } = api.backend.info().state {
        checkup.problems.push(error);
    }
    if engine["LiveRestoreEnabled"] == false {
        checkup
            .advice
            .push("its tasks end when Docker restarts: set \"live-restore\": true in daemon.json".to_owned());
    }
    Ok(checkup)
}

/// `GET /mesh/v1/cluster/checkup`
pub async fn of_cluster(State(api): State<Api>) -> Result<Response, ApiError> {
    let lines: Vec<_> = gather(Nodes::of(&api)?).await.iter().map(line).collect();
    Ok(json_lines(Body::from(lines.concat())))
}
