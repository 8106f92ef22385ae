//! Networks of the engine, such as those that `docker compose up` makes, beside those of the mesh. A request goes to whom its
//! network belongs; a name that both have means the mesh's.

use axum::Json as Answer;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use mesh_api::engine::network::{NetworkCreate, NetworksPruned, OVERLAY};
use serde_json::Value;

use super::Engine;
use crate::Api;
use crate::body::read_passing;
use crate::error::ApiError;
use crate::networks::name_of;

/// Returns whether `name` refers to a network of the engine. A full name takes precedence over an ID prefix.
pub async fn is_engines(api: &Api, engine: &Engine, name: &str) -> bool {
    let theirs = engine.inspect(&format!("/networks/{name}")).await;
    match (name_of(api, name).await, theirs) {
        (Some(ours), Some(theirs)) => ours != name && theirs["Name"] == name,
        (_, theirs) => theirs.is_some(),
    }
}

pub async fn list(engine: &Engine, request: Request, next: Next) -> Result<Response, ApiError> {
    let query = request.uri().query().unwrap_or_default().to_owned();
    let answer = next.run(request).await;
    let theirs = engine.inspect(&format!("/networks?{query}")).await;
    let Some(Value::Array(theirs)) = theirs.filter(|_| answer.status() == StatusCode::OK) else {
        return Ok(answer);
    };
    let mut all: Vec<Value> = read(answer).await?;
    all.extend(theirs);
    Ok(Answer(all).into_response())
}

pub async fn create(api: &Api, engine: &Engine, request: Request, next: Next) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let body = read_passing(body).await?;
    // What is no JSON is refused by the mesh.
    let is_engines = mesh_api::decode::decode::<NetworkCreate>(&body).is_ok_and(|it| it.driver != OVERLAY);
    let request = Request::from_parts(parts, Body::from(body));
    if is_engines { engine.pass(request, &api.closing).await } else { Ok(next.run(request).await) }
}

pub async fn prune(api: &Api, engine: &Engine, request: Request, next: Next) -> Result<Response, ApiError> {
    let (parts, _) = request.into_parts();
    let again = Request::from_parts(parts.clone(), Body::empty());
    let answer = next.run(Request::from_parts(parts, Body::empty())).await;
    if answer.status() != StatusCode::OK {
        return Ok(answer);
    }
    let theirs = engine.pass(again, &api.closing).await?;
    if theirs.status() != StatusCode::OK {
        return Ok(theirs);
    }
    let mut all: NetworksPruned = read(answer).await?;
    all.networks_deleted.extend(read::<NetworksPruned>(theirs).await?.networks_deleted);
    Ok(Answer(all).into_response())
}

async fn read<T: serde::de::DeserializeOwned>(answer: Response) -> Result<T, ApiError> {
    let body = to_bytes(answer.into_body(), usize::MAX).await;
    let body = body.map_err(|error| ApiError::BrokenBody { reason: error.to_string() })?;
    Ok(mesh_api::decode::decode(&body)?)
}
