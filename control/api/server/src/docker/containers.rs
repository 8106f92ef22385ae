//! API handlers for the containers of tasks.
//!
//! `routing/task_node.rs` finds the node that runs a container. The handlers then call the `Node` gRPC service
//! ([`mesh_node_service`]) on that node, so `logs` and `exec` work from every manager.

pub mod archive;
pub mod debug;
mod engine_containers;
pub mod exec;
pub mod filter;
pub(crate) mod logged_tasks;
pub mod logs;
pub mod port_forward;
pub(crate) mod retained_logs;
pub mod service_logs;
pub mod size;
pub mod stats;

use std::cmp::Reverse;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use futures_util::TryStreamExt;
use mesh_api::engine::container::ContainerWait;
use mesh_model::label::ATTACHMENT;
use mesh_node_service::containers::{health, show};
use mesh_rpc::proto::{KillRequest, RemoveRequest};
use mesh_runtime::task::{ExistingTask, signal_number};
use nix::sys::signal::Signal;
use serde_json::json;

use self::filter::ContainerFilter;
use self::size::ContainerSize;
use super::DockerApi;
use crate::cluster::target::{Target, document};
use crate::error::ApiError;
use crate::http::extract::Params;
use crate::http::response;

/// Handles `GET /containers/json`. Lists this node's containers, newest first.
pub async fn list(State(api): State<DockerApi>, uri: Uri, params: Params) -> Result<Response, ApiError> {
    let tasks = all(&api).await;
    let wanted = ContainerFilter::read(&api, &params, &tasks).await?;
    let health = health(&api.node);
    let own = tasks.iter().filter(|task| wanted.matches(task, health.of(task)));
    let mut found = Vec::new();
    for task in own {
        let mut shown = json!(show::summary(task, health.of(task)));
        if params.flag("size") {
            ContainerSize::measure(&api, task).await?.add_to(&mut shown);
        }
        found.push(shown);
    }
    if let Some(engine) = api.backend.engine().filter(|_| wanted.includes_non_tasks()) {
        found.extend(engine_containers::list(&engine, &uri, &wanted).await?);
    }
    found.sort_by_key(|container| Reverse(container["Created"].as_i64()));
    response::list(found.into_iter().take(wanted.limit)).await
}

/// Returns the tasks and standalone containers of this node. A standalone container is one that belongs to no service.
///
/// A standalone container can have a helper task that only holds its network namespace. On a node without a Docker
/// Engine, the list omits these helper tasks. The container itself is listed, with the addresses of its helper task.
pub async fn all(api: &DockerApi) -> Vec<ExistingTask> {
    let Ok(runtime) = api.backend.runtime() else {
        return Vec::new();
    };
    let mut tasks = runtime.list().await;
    if api.backend.engine().is_none() {
        tasks.retain(|task| !task.launch.labels.contains_key(ATTACHMENT));
    }
    tasks
}

/// Handles `GET /containers/ID/json`.
pub async fn inspect(Extension(mut target): Extension<Target>) -> Result<Response, ApiError> {
    Ok(document(target.node.inspect(target.request()).await?))
}

/// Handles `POST /containers/ID/stop` and `POST /containers/ID/restart`. Both stop the task with the stop settings of
/// its spec. The service's restart policy decides whether a new task replaces it.
pub async fn stop(Extension(mut target): Extension<Target>) -> Result<StatusCode, ApiError> {
    target.node.stop(target.request()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The `condition` parameter of `POST /containers/ID/wait`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitCondition {
    NotRunning,
    NextExit,
    Removed,
}

impl WaitCondition {
    pub fn read(params: &Params) -> Result<Self, ApiError> {
        match params.text("condition") {
            "" | "not-running" => Ok(Self::NotRunning),
            "next-exit" => Ok(Self::NextExit),
            "removed" => Ok(Self::Removed),
            other => {
                let reason = format!("{other:?} is not one of not-running, next-exit or removed");
                Err(ApiError::field("condition", reason))
            }
        }
    }
}

/// Handles `POST /containers/ID/wait`. Returns the exit status once the task has ended. Every valid `condition` has the
/// same effect, because a task never restarts.
pub async fn wait(Extension(mut target): Extension<Target>, params: Params) -> Result<Response, ApiError> {
    WaitCondition::read(&params)?;
    let exits = target.node.wait(target.request()).await?.into_inner();
    // Send the response headers at once, and stream the body when the container exits. Clients take the headers as
    // confirmation that the wait has begun.
    let body = exits.map_ok(|exit| {
        serde_json::to_vec(&ContainerWait {
            status_code: exit.code.into(),
        })
        .unwrap_or_default()
    });
    Ok(response::json(Body::from_stream(body)))
}

/// Handles `POST /containers/ID/kill`.
pub async fn kill(Extension(mut target): Extension<Target>, params: Params) -> Result<StatusCode, ApiError> {
    let signal = match params.text("signal") {
        "" => Signal::SIGKILL as i32,
        text => signal_number(text)
            .ok_or_else(|| ApiError::field("signal", format!("{text:?} is not a signal")))?,
    };
    target
        .node
        .kill(KillRequest {
            container: target.name,
            signal,
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Handles `DELETE /containers/ID`. Kills a running task if `force` is set, and otherwise fails with 409. Does nothing
/// if the task is not running. The node's agent, not this handler, removes the container.
pub async fn remove(
    Extension(mut target): Extension<Target>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    target
        .node
        .remove(RemoveRequest {
            container: target.name,
            force: params.flag("force"),
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
