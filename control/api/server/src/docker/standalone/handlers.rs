//! HTTP handlers for the lifecycle of standalone containers, which belong to no service. The router passes the
//! addressed container to each handler as a request extension.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, Json as JsonResponse};
use futures_util::{StreamExt, TryFutureExt, stream};
use mesh_api::engine::container::{ContainerCreated, ContainerWait};
use mesh_convert::standalone::{name as container_name, new_container};
use mesh_core::store::LookupError;
use mesh_model::id::{Entropy, TaskId};
use mesh_model::object::ObjectKind;
use mesh_node_service::ServiceError;
use mesh_node_service::containers::{self, find_task, is_running};
use mesh_rpc::entropy::SystemEntropy;
use mesh_runtime::container_events::{ContainerAction, ContainerEvent};
use mesh_runtime::native::is_built_in;
use mesh_runtime::task::{ExistingTask, RunState, signal_number};
use nix::libc::SIGTERM;
use serde_json::{Value, json};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;
use tracing::Instrument;

use super::attach::set_terminal_size;
use crate::docker::DockerApi;
use crate::docker::containers::WaitCondition;
use crate::error::{ApiError, conflict};
use crate::http::extract::{Json, Params};
use crate::http::response;

/// The exit status that is reported for a container that was removed before it ran, as in `docker run`.
const EXIT_CODE_NEVER_RAN: i32 = 125;

/// Looks up a standalone container on this node by name, ID or ID prefix. Returns `None` if there is no match. Fails
/// if `name` is an ID prefix of several local containers, or on a manager if it also matches a task in the store.
pub async fn find(api: &DockerApi, name: &str) -> Result<Option<ExistingTask>, ApiError> {
    let found = match containers::find(&api.node, name).await {
        Ok((_, found)) => Some(found),
        Err(ServiceError::Ambiguous(error)) => return Err(ApiError::no_container(name, error)),
        Err(_) => None,
    };
    // The handlers for tasks serve a debug container, because they work on both runtimes.
    let found = found.filter(|found| found.launch.debug_target().is_none());
    let Some(mut found) = found.filter(|found| found.launch.standalone.is_some()) else {
        return Ok(None);
    };
    // Wait for a pending start. The container can write output before the runtime records it as running. A client that
    // reacts to that output, for example with `kill`, would otherwise get a "not running" error.
    if found.state == RunState::Prepared
        && let Ok(containers) = api.backend.standalone()
    {
        containers.wait_for_start(found.launch.id).await;
        let Some(current) = containers.task(found.launch.id).await else {
            return Ok(None);
        };
        found = current;
    }
    if found.launch.name != name.trim_start_matches('/')
        && let Ok(replicated) = api.cluster.manager()
    {
        let mut ids = match replicated.store().find_container(name) {
            Ok(task) => vec![task.name()],
            Err(LookupError::Ambiguous { ids, .. }) => ids,
            Err(LookupError::NotFound { .. }) => return Ok(Some(found)),
        };
        ids.push(found.launch.name);
        let error = LookupError::Ambiguous {
            kind: ObjectKind::Container,
            text: name.to_owned(),
            ids,
        };
        return Err(ApiError::no_container(name, error));
    }
    Ok(Some(found))
}

/// Handles `POST /containers/create`. Fails with 404 if this node lacks the image. Clients then pull it and try again.
pub async fn create(
    State(api): State<DockerApi>,
    params: Params,
    Json(body): Json<Value>,
) -> Result<(StatusCode, JsonResponse<ContainerCreated>), ApiError> {
    let name = match params.text("name") {
        "" => format!("container-{:08x}", SystemEntropy.next_u128() >> 96),
        name => container_name(name)?.to_owned(),
    };
    let new = new_container(&body)?;
    let containers = api.backend.standalone()?;
    if !is_built_in(&new.spec.image) {
        api.backend.images().inspect(&new.spec.image).await?;
    }
    let id = run_to_completion(containers.create(name, new).err_into()).await?;
    Ok((
        StatusCode::CREATED,
        JsonResponse(ContainerCreated {
            id,
            warnings: Some(Vec::new()),
        }),
    ))
}

/// Runs `work` to its end even if the client disconnects.
async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> Result<T, ApiError> {
    let result = tokio::spawn(work.in_current_span()).await;
    result.map_err(|error| ApiError::Cluster {
        message: error.to_string(),
        retry: false,
    })?
}

/// Handles `POST /containers/ID/start`. A `--rm` container that fails to start is removed.
pub async fn start(
    State(api): State<DockerApi>,
    Extension(container): Extension<ExistingTask>,
) -> Result<StatusCode, ApiError> {
    match container.state {
        RunState::Prepared => {}
        RunState::Running { .. } => return Ok(StatusCode::NOT_MODIFIED),
        RunState::Exited { .. } => return Err(restart().await),
    }
    let containers = api.backend.standalone()?;
    if let Some(size) = container.launch.standalone.and_then(|it| it.terminal_size) {
        set_terminal_size(containers.runtime(), &container.launch, size).await?;
    }
    run_to_completion(async move {
        let id = container.launch.id;
        let Err(error) = containers.start(id).await else {
            return Ok(StatusCode::NO_CONTENT);
        };
        // The container failed to start. Remove it if it was created with `--rm` and has never run. The second check is
        // needed because the start also fails if a concurrent request has already started the container.
        let is_prepared = containers
            .task(id)
            .await
            .is_some_and(|it| it.state == RunState::Prepared);
        if is_prepared && container.launch.standalone.is_some_and(|it| it.auto_remove) {
            containers.remove(&container).await?;
        }
        Err(error.into())
    })
    .await
}

/// Handles `POST /containers/ID/restart`. Always fails, because restarting a container needs a Docker Engine.
pub async fn restart() -> ApiError {
    let reason = "starting a container a second time needs a Docker Engine, which this node does not use: remove the \
                  container and run a new one";
    ApiError::NoEngine { reason }
}

/// Handles `POST /containers/ID/stop?t=SECONDS&signal=NAME`. A negative `t` waits without a limit.
pub async fn stop(
    State(api): State<DockerApi>,
    Extension(container): Extension<ExistingTask>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    if !is_running(&container) {
        return Ok(StatusCode::NOT_MODIFIED);
    }
    let signal = match params.text("signal") {
        "" => container
            .launch
            .stop_signal
            .or(container.image.config.stop_signal)
            .unwrap_or(SIGTERM),
        text => signal_number(text)
            .ok_or_else(|| ApiError::field("signal", format!("{text:?} is not a signal")))?,
    };
    let grace = if params.text("t").starts_with('-') {
        Duration::MAX
    } else {
        params
            .number("t")?
            .map_or(container.launch.stop_grace_period, Duration::from_secs)
    };
    let containers = api.backend.standalone()?;
    run_to_completion(async move {
        let id = container.launch.id;
        let mut exit = Exit::watch(&api, &container)?;
        // Send the stop signal, and wait up to the grace period for the container to exit. Skip the wait if sending
        // fails, which happens if the container has already exited.
        if containers.runtime().signal(&id, signal).await.is_ok() {
            let _timed_out = timeout(grace, exit.wait(false)).await;
        }
        containers.terminate(&container).await?;
        Ok(StatusCode::NO_CONTENT)
    })
    .await
}

/// Handles `DELETE /containers/ID`. Removes a running container only with `force`.
pub async fn remove(
    State(api): State<DockerApi>,
    Extension(container): Extension<ExistingTask>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    if is_running(&container) && !params.flag("force") {
        return Err(conflict(format!(
            "You cannot remove a running container {}. Stop the container before attempting removal or force remove",
            container.prepared.container_id
        )));
    }
    let containers = api.backend.standalone()?;
    run_to_completion(async move { Ok(containers.remove(&container).await?) }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Handles `POST /containers/ID/wait?condition=not-running|next-exit|removed`.
pub async fn wait(
    State(api): State<DockerApi>,
    Extension(container): Extension<ExistingTask>,
    params: Params,
) -> Result<Response, ApiError> {
    let condition = WaitCondition::read(&params)?;
    let returns_at_once = condition == WaitCondition::NotRunning && container.state == RunState::Prepared;
    let until_removed = condition == WaitCondition::Removed;
    let mut exit = Exit::watch(&api, &container)?;
    // Wait inside the body stream, so that the response headers are sent at once. Clients take the headers as
    // confirmation that the wait has begun.
    let body = stream::once(async move {
        let code = if returns_at_once {
            0
        } else {
            exit.wait(until_removed).await
        };
        Ok::<_, Infallible>(format!(
            "{}\n",
            json!(ContainerWait {
                status_code: code.into()
            })
        ))
    });
    Ok(response::json(Body::from_stream(
        body.take_until(response::closed(api.closing)),
    )))
}

/// A watcher that waits for one container to exit or to be removed.
struct Exit {
    api: DockerApi,
    task: TaskId,
    container_id: String,
    events: Receiver<Arc<ContainerEvent>>,
    code: Option<i32>,
}

impl Exit {
    fn watch(api: &DockerApi, container: &ExistingTask) -> Result<Self, ApiError> {
        let (past, events) = api.backend.runtime()?.container_events().follow();
        let container_id = container.prepared.container_id.clone();
        let mut exit = Self {
            api: api.clone(),
            task: container.launch.id,
            container_id,
            events,
            code: None,
        };
        // Replay past events to learn whether the container has already exited. The container's state may not show the
        // exit yet, because the runtime sends the exit event before it updates the state.
        for event in past {
            exit.observe(&event);
        }
        Ok(exit)
    }

    /// Stores the exit status if `event` reports that the watched container has exited. Returns whether `event` reports
    /// that the container was removed.
    fn observe(&mut self, event: &ContainerEvent) -> bool {
        if event.container_id != self.container_id {
            return false;
        }
        if let ContainerAction::Die { code } = event.action {
            self.code = Some(code);
        }
        event.action == ContainerAction::Destroy
    }

    /// Waits for the container to exit, and returns its exit status. If `until_removed` is set, also waits for the
    /// container to be removed.
    async fn wait(&mut self, until_removed: bool) -> i32 {
        let mut exists = self.reload().await;
        while exists && (until_removed || self.code.is_none()) {
            match self.events.recv().await {
                Ok(event) => exists = !self.observe(&event),
                Err(RecvError::Lagged(_)) => exists = self.reload().await,
                Err(RecvError::Closed) => break,
            }
        }
        // Process the runtime events that are still queued. If the container was removed before `wait` was called, one
        // of these events holds the container's exit status.
        while let Ok(event) = self.events.try_recv() {
            self.observe(&event);
        }
        self.code.unwrap_or(EXIT_CODE_NEVER_RAN)
    }

    /// Reads the container's state from the runtime, and returns whether the container exists.
    async fn reload(&mut self) -> bool {
        let state = find_task(&self.api.node, self.task)
            .await
            .map(|found| found.state);
        if let Some(RunState::Exited { code }) = state {
            self.code = Some(code);
        }
        state.is_some()
    }
}
