//! The containers of tasks. A node answers for its own; a manager has the node answer that runs the task
//! ([`remote`]), so that `logs` and `exec` work from every manager.

pub mod archive;
mod beside_others;
pub mod capture;
pub mod dns;
pub mod exec;
pub mod exec_sessions;
mod filter;
pub mod logs;
pub mod remote;
pub mod service_logs;
mod show;
pub mod stats;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use mesh_api::engine::container::{Container, ContainerSummary, ContainerWait};
use mesh_core::id::TaskId;
use mesh_core::object::Health;
use mesh_core::spec::MountSource;
use mesh_core::store::{ObjectKind, pick_one};
use mesh_runtime::Runtime;
use mesh_runtime::task::{ExistingTask, RunState, RuntimeEvent, signal_number};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use self::filter::Wanted;
use super::Api;
use super::answer;
use super::error::ApiError;
use super::extract::{Params, Path};

/// What the probes of this node's tasks say.
struct HealthOfTasks(BTreeMap<TaskId, Health>);

impl HealthOfTasks {
    fn of(&self, task: &ExistingTask) -> Health {
        self.0.get(&task.launch.id).copied().unwrap_or_default()
    }
}

fn health(api: &Api) -> HealthOfTasks {
    HealthOfTasks(api.backend.health().borrow().clone())
}

/// `GET /containers/json`: the newest first.
pub async fn list(State(api): State<Api>, uri: Uri, params: Params) -> Result<Response, ApiError> {
    let tasks = all(&api).await;
    let wanted = Wanted::read(&api, &params, &tasks).await?;
    let health = health(&api);
    let own = tasks.iter().filter(|task| wanted.has(task, health.of(task)));
    let mut found: Vec<Value> = own.map(|task| json!(show::summary(task, health.of(task)))).collect();
    if let Some(engine) = api.backend.engine().filter(|_| wanted.has_others()) {
        found.extend(beside_others::list(&engine, &uri, &wanted).await?);
    }
    found.sort_by_key(|container| Reverse(container["Created"].as_i64()));
    answer::list(found.into_iter().take(wanted.limit)).await
}

/// The tasks of this node; one that is in no cluster has none.
pub async fn all(api: &Api) -> Vec<ExistingTask> {
    match api.backend.runtime() {
        Ok(runtime) => runtime.list().await,
        Err(_) => Vec::new(),
    }
}

/// Tasks of this node as containers in a list.
pub fn summaries(api: &Api, tasks: &[ExistingTask]) -> Vec<ContainerSummary> {
    let health = health(api);
    tasks.iter().map(|task| show::summary(task, health.of(task))).collect()
}

/// `GET /containers/ID/json`
pub async fn inspect(State(api): State<Api>, Path(id): Path) -> Result<axum::Json<Container>, ApiError> {
    let (_, found) = find(&api, &id).await?;
    let has_volumes =
        found.launch.options.mounts.iter().any(|it| matches!(it.source, MountSource::Volume { .. }));
    let volumes = if has_volumes { api.backend.volumes().list().await } else { Ok(Vec::new()) };
    // An engine that is away does not say where they are.
    let volumes = volumes.unwrap_or_default();
    Ok(axum::Json(show::container(&found, health(&api).of(&found), &volumes)))
}

/// `POST /containers/ID/stop` and `restart`: the task ends as its spec says, and its service replaces it.
pub async fn stop(State(api): State<Api>, Path(id): Path) -> Result<StatusCode, ApiError> {
    let (runtime, found) = find(&api, &id).await?;
    runtime.stop(&found.launch.id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/ID/wait`: the exit status, once the task has ended. Docker's conditions are one here, since a task does
/// not start again.
pub async fn wait(State(api): State<Api>, Path(id): Path) -> Result<Response, ApiError> {
    let runtime = runtime(&api, &id)?;
    // Before the look, so that no end is missed.
    let mut events = runtime.events();
    let found = find_in(&*runtime, &id).await?;
    let ended = async move {
        let code = match found.state {
            RunState::Exited { code } => code,
            RunState::Prepared | RunState::Running { .. } => loop {
                match events.recv().await {
                    Some(RuntimeEvent::Exited { task, code }) if task == found.launch.id => break code,
                    Some(_) => {}
                    None => return Err(io::ErrorKind::BrokenPipe.into()),
                }
            },
        };
        Ok(serde_json::to_vec(&ContainerWait { status_code: i64::from(code) })?.into())
    };
    // The head is sent at once: clients want to know that somebody waits.
    let body = answer::until_closed(&api.closing, futures_util::stream::once(ended));
    Ok(([(CONTENT_TYPE, "application/json")], body).into_response())
}

/// `POST /containers/ID/kill`
pub async fn kill(State(api): State<Api>, Path(id): Path, params: Params) -> Result<StatusCode, ApiError> {
    let signal = match params.text("signal") {
        "" => Signal::SIGKILL as i32,
        text => {
            signal_number(text).ok_or_else(|| ApiError::field("signal", format!("{text:?} is no signal")))?
        }
    };
    let (runtime, found) = find_running(&api, &id).await?;
    runtime.signal(&found.launch.id, signal).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `DELETE /containers/ID`: of a task that runs with `force` alone. Its service replaces it.
pub async fn remove(State(api): State<Api>, Path(id): Path, params: Params) -> Result<StatusCode, ApiError> {
    let (runtime, found) = find(&api, &id).await?;
    let task = found.launch.id;
    if is_running(&found) {
        if !params.switch("force") {
            return Err(conflict(format!(
                "You cannot remove a running container {}. Stop the container before attempting removal or force remove",
                found.prepared.container_id
            )));
        }
        runtime.signal(&task, Signal::SIGKILL as i32).await?;
        runtime.stop(&task).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

fn is_running(task: &ExistingTask) -> bool {
    matches!(task.state, RunState::Running { .. })
}

/// The runtime of this node, and the one of its tasks that a user means.
async fn find(api: &Api, reference: &str) -> Result<(Arc<dyn Runtime>, ExistingTask), ApiError> {
    let runtime = runtime(api, reference)?;
    let found = find_in(&*runtime, reference).await?;
    Ok((runtime, found))
}

/// The runtime of this node; without one there is no such container.
fn runtime(api: &Api, reference: &str) -> Result<Arc<dyn Runtime>, ApiError> {
    api.backend.runtime().map_err(|_| ApiError::NoContainer { reference: reference.to_owned() })
}

async fn find_in(runtime: &dyn Runtime, reference: &str) -> Result<ExistingTask, ApiError> {
    pick(runtime.list().await, reference)
}

/// By the name, by the id of the container or task, or by the beginning of either where no other task has it.
fn pick(tasks: Vec<ExistingTask>, reference: &str) -> Result<ExistingTask, ApiError> {
    let name = reference.trim_start_matches('/');
    let has_id = |task: &ExistingTask, test: &dyn Fn(&str) -> bool| {
        test(&task.prepared.container_id) || test(&task.launch.id.to_string())
    };
    let is_called = |task: &ExistingTask| task.launch.name == name || has_id(task, &|id| id == name);
    let (called, others): (Vec<_>, Vec<_>) = tasks.into_iter().partition(is_called);
    let begins = |task: &ExistingTask| !name.is_empty() && has_id(task, &|id| id.starts_with(name));
    let begin = || others.into_iter().filter(begins);
    let found = pick_one(ObjectKind::Container, name, called, begin, |task| task.launch.name.clone());
    found.map_err(|error| ApiError::no_container(reference, error))
}

/// As [`find`], of tasks that run.
async fn find_running(api: &Api, reference: &str) -> Result<(Arc<dyn Runtime>, ExistingTask), ApiError> {
    let (runtime, found) = find(api, reference).await?;
    if !is_running(&found) {
        return Err(conflict(format!("Container {reference} is not running")));
    }
    Ok((runtime, found))
}

/// The task with exactly this id.
async fn find_task(api: &Api, task: TaskId) -> Option<ExistingTask> {
    let runtime = api.backend.runtime().ok()?;
    runtime.list().await.into_iter().find(|found| found.launch.id == task)
}

fn conflict(message: String) -> ApiError {
    ApiError::Refused { status: StatusCode::CONFLICT, message }
}
