//! Runs a one-off command of a stack. Its temporary service exists only as long as the request does.

use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::response::Response;
use futures_util::StreamExt;
use mesh_api::decode::STACK_VALUES_MAX;
use mesh_api::engine::container::ExecCreate;
use mesh_api::mesh::{StackOptions, StackRun, StackRunRequest};
use mesh_convert::reject_nul;
use mesh_core::command::remove_service;
use mesh_core::command::stack::{Deployment, OneOff};
use mesh_core::store::{Store, Transaction};
use mesh_manager::node_clients::RESPONSE_TIMEOUT;
use mesh_model::id::ServiceId;
use mesh_model::object::{Task, TaskState};
use mesh_rpc::clock::now;
use mesh_rpc::envelope::seal;
use mesh_rpc::proto::CreateExecRequest;
use mesh_runtime::exec::ExecCommand;
use mesh_runtime::one_off::EXEC_COMMAND;
use mesh_status::task::error_text;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::options;
use super::resolve::Resolved;
use crate::cluster::ClusterApi;
use crate::cluster::change::{commit, detach};
use crate::docker::containers::exec;
use crate::error::{ApiError, conflict};
use crate::http::extract::{DeployerStacks, IsDeployer, Json, Path};
use crate::http::response::{json_lines, line, until_closed};

/// Interval at which the state is sent again. A failed write reveals a client that has vanished.
const HEARTBEAT: Duration = Duration::from_secs(1);

/// Time after which a command fails if no node can take it.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Handles `POST /mesh/v1/stacks/{name}/run`.
///
/// Starts a container for the `StackRunRequest` in the body, and streams a `StackRun` at least once a second. The client
/// starts the exec instance that the stream announces. The container is removed when the client closes the stream.
pub async fn run(
    State(api): State<ClusterApi>,
    Path(stack): Path,
    role: IsDeployer,
    own: DeployerStacks,
    Json(request): Json<StackRunRequest, STACK_VALUES_MAX>,
) -> Result<Response, ApiError> {
    let StackRunRequest {
        service,
        exec,
        entrypoint,
        definition,
    } = request;
    let (one_off, command) = split(exec, entrypoint)?;
    let options = options(stack, role, &StackOptions::default())?;
    let store = api.cluster.manager()?.read().await?;
    // Only the job's own secrets and configs are removed with it, so a definition that does not run would leave them.
    let definition = definition.filter(|_| !options.is_deployer && store.service_by_name(&service).is_none());
    let resolved = match definition {
        Some(request) => Some(Resolved::new(&api, &store, options.clone(), &own, request).await?),
        None => None,
    };
    let (lines, reader) = mpsc::channel(1);
    let (created, creation) = oneshot::channel();
    let closing = api.closing.clone();
    // The service belongs to a background task, so that it is removed even if this future is dropped.
    drop(detach(async move {
        let replicated = api.cluster.manager()?;
        let committed = commit(replicated.as_ref(), |store, entropy| {
            let mut deployment = Deployment::new(store, &options, now(), entropy);
            let spec = resolved
                .as_ref()
                .map(|it| it.one_off_spec(&mut deployment))
                .transpose()?;
            Ok(deployment.run(&service, spec.as_ref(), &one_off)?)
        });
        match committed.await {
            Ok(id) => {
                let _cancelled = created.send(Ok(()));
                supervise(&api, id, &command, &lines).await;
            }
            Err(error) => drop(created.send(Err(error))),
        }
        Ok::<_, ApiError>(())
    }));
    creation.await.map_err(|_| ApiError::NotManager)??;
    Ok(json_lines(until_closed(
        &closing,
        ReceiverStream::new(reader).map(Ok),
    )))
}

/// Divides a request into the settings of the container and those of the exec session.
fn split(mut exec: ExecCreate, entrypoint: Option<String>) -> Result<(OneOff, ExecCommand), ApiError> {
    let args = std::mem::replace(&mut exec.cmd, EXEC_COMMAND.map(str::to_owned).into());
    for word in args.iter().chain(&entrypoint) {
        reject_nul("Cmd", word)?;
    }
    let mut command = exec::command(exec)?;
    let one_off = OneOff {
        args,
        entrypoint,
        user: command.user.take(),
        dir: command.dir.take(),
    };
    Ok((one_off, command))
}

/// Reports the state of the service `id` to `lines` until the client has gone or the task has ended, and removes it.
async fn supervise(api: &ClusterApi, id: ServiceId, command: &ExecCommand, lines: &mpsc::Sender<Bytes>) {
    let mut state = StackRun {
        service_id: id.to_string(),
        ..StackRun::default()
    };
    let result = tokio::select! {
        result = follow(api, id, command, &mut state, lines) => result,
        () = lines.closed() => Ok(()),
    };
    remove(api, id).await;
    if let Err(error) = result {
        state.error = Some(error.to_string());
        let _gone = lines.send(line(&state)).await;
    }
}

async fn follow(
    api: &ClusterApi,
    id: ServiceId,
    command: &ExecCommand,
    state: &mut StackRun,
    lines: &mpsc::Sender<Bytes>,
) -> Result<(), ApiError> {
    let replicated = api.cluster.manager()?;
    let mut events = replicated.events();
    let deadline = Instant::now() + PLACEMENT_TIMEOUT;
    let mut next_heartbeat = Instant::now();
    loop {
        let store = replicated.store();
        if store.service(id).is_none() {
            return Err(conflict("the command's container was removed".to_owned()));
        }
        if let Some(task) = store.service_tasks(id).max_by_key(|it| it.age()) {
            state.waiting = error_text(task, &store);
            let is_stuck = task.status.state < TaskState::Assigned && Instant::now() >= deadline;
            if task.status.state.is_final() || store.down_node(task).is_some() || is_stuck {
                let reason = Some(&*state.waiting)
                    .filter(|it| !it.is_empty())
                    .unwrap_or(&task.status.message);
                return Err(conflict(format!(
                    "the command's container does not run: {reason}"
                )));
            }
            if task.status.state == TaskState::Running && state.exec_id.is_none() {
                state.exec_id = Some(create_exec(api, &store, task, command).await?);
                next_heartbeat = Instant::now();
            }
        }
        if Instant::now() >= next_heartbeat {
            next_heartbeat = Instant::now() + HEARTBEAT;
            let Ok(()) = lines.send(line(state)).await else {
                return Ok(());
            };
        }
        if let Ok(None) = timeout(HEARTBEAT, events.next()).await {
            return Err(ApiError::NotManager);
        }
    }
}

async fn create_exec(
    api: &ClusterApi,
    store: &Store,
    task: &Task,
    command: &ExecCommand,
) -> Result<String, ApiError> {
    let container = task.id.to_string();
    let node = task.node.ok_or_else(|| ApiError::NoContainer {
        reference: container.clone(),
    })?;
    let request = CreateExecRequest {
        container,
        command: Some(seal(command)),
    };
    let mut client = api.cluster.node_client(store, node, RESPONSE_TIMEOUT)?;
    Ok(client.create_exec(request).await?.into_inner().id)
}

/// Removes the service `id`. Gives up only when this manager is no longer the leader, because the next one removes it.
async fn remove(api: &ClusterApi, id: ServiceId) {
    while let Ok(replicated) = api.cluster.manager() {
        let removal = commit(replicated.as_ref(), |store, _| match store.service(id) {
            Some(_) => Ok(((), remove_service(store, id, now())?)),
            None => Ok(((), Transaction::default())),
        });
        let Err(error) = removal.await else { return };
        tracing::warn!(%error, service = %id, "cannot remove the service of a one-off command");
        if !replicated.peers().is_local_leader {
            return;
        }
        sleep(HEARTBEAT).await;
    }
}
