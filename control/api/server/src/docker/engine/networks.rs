//! Combines the Docker Engine's networks, such as those of `docker compose up`, with the cluster's networks. A request
//! about a network goes to the engine or to meshd, whichever owns the network. If both have a network with the
//! requested name, the cluster's network takes precedence.

use axum::Json as JsonResponse;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use mesh_api::engine::network::{NetworkCreate, NetworksPruned, OVERLAY};
use serde_json::Value;

use super::Engine;
use crate::docker::DockerApi;
use crate::docker::networks::name_of;
use crate::error::ApiError;
use crate::http::body::read_for_forwarding;
use crate::http::next::Next;

/// Returns whether `name` refers to a Docker Engine network rather than a cluster network.
///
/// If `name` matches a network of each kind, the cluster network takes precedence. The exception is when only the
/// engine's network has exactly that name.
pub async fn belongs_to_engine(api: &DockerApi, engine: &Engine, name: &str) -> bool {
    let theirs = engine.inspect(&format!("/networks/{name}")).await;
    match (name_of(api, name).await, theirs) {
        (Some(ours), Some(theirs)) => ours != name && theirs["Name"] == name,
        (_, theirs) => theirs.is_some(),
    }
}

pub async fn list(engine: &Engine, request: Request, next: Next<'_>) -> Result<Response, ApiError> {
    let query = request.uri().query().unwrap_or_default().to_owned();
    let response = next.run(request).await;
    let theirs = engine.inspect(&format!("/networks?{query}")).await;
    let Some(Value::Array(theirs)) = theirs.filter(|_| response.status() == StatusCode::OK) else {
        return Ok(response);
    };
    let mut all: Vec<Value> = read(response).await?;
    all.extend(theirs);
    Ok(JsonResponse(all).into_response())
}

pub async fn create(
    api: &DockerApi,
    engine: &Engine,
    request: Request,
    next: Next<'_>,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let body = read_for_forwarding(body).await?;
    // If the body cannot be decoded, pass the request to meshd's own handler, which rejects it.
    let belongs_to_engine =
        mesh_api::decode::decode::<NetworkCreate>(&body).is_ok_and(|it| it.driver != OVERLAY);
    let request = Request::from_parts(parts, Body::from(body));
    if belongs_to_engine {
        engine.proxy(request, &api.closing).await
    } else {
        Ok(next.run(request).await)
    }
}

pub async fn prune(
    api: &DockerApi,
    engine: &Engine,
    request: Request,
    next: Next<'_>,
) -> Result<Response, ApiError> {
    let (parts, _) = request.into_parts();
    let again = Request::from_parts(parts.clone(), Body::empty());
    let response = next.run(Request::from_parts(parts, Body::empty())).await;
    if response.status() != StatusCode::OK {
        return Ok(response);
    }
    let theirs = engine.proxy(again, &api.closing).await?;
    if theirs.status() != StatusCode::OK {
        return Ok(theirs);
    }
    let mut all: NetworksPruned = read(response).await?;
    all.networks_deleted
        .extend(read::<NetworksPruned>(theirs).await?.networks_deleted);
    Ok(JsonResponse(all).into_response())
}

async fn read<T: serde::de::DeserializeOwned>(response: Response) -> Result<T, ApiError> {
    let body = to_bytes(response.into_body(), usize::MAX).await;
    let body = body.map_err(|error| ApiError::BrokenBody {
        reason: error.to_string(),
    })?;
    Ok(mesh_api::decode::decode(&body)?)
}
