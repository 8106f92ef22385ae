//! Routes an API request about a task's container to the node that runs the task. Requests about the tasks of other
//! nodes go through the leader, because only the leader is connected to all nodes.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use mesh_api::engine::container::ContainerWait;
use mesh_api::human::short_task_name;
use mesh_core::store::Store;
use mesh_manager::forward::Forwarded;
use mesh_manager::node_clients::NodeClient;
use mesh_manager::node_clients::RESPONSE_TIMEOUT;
use mesh_model::id::TaskId;
use mesh_model::object::Task;
use mesh_node_service::NodeService;
use mesh_node_service::containers::{self, find_task};
use mesh_node_service::exec::sessions::ExecId;
use mesh_rpc::proto::node_server::NodeServer;
use mesh_runtime::task::ExistingTask;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use super::forward;
use super::route::{Handler, Route, TaskOperation};
use super::state::Api;
use crate::cluster::target::Target;
use crate::error::{ApiError, conflict};
use crate::http::extract::RawPath;

/// Finds the task that is specified in the request path, and runs `handler` with a client for that task's node. If the
/// task is on another node, a manager forwards the request to the leader. Request and response bodies are streamed.
pub async fn route_to_task_node(
    api: Api,
    operation: TaskOperation,
    handler: &Handler,
    request: Request,
) -> Result<Response, ApiError> {
    let name = RawPath::of(request.extensions()).to_owned();
    if operation == TaskOperation::Inspect && is_task_id(&name) {
        return Err(ApiError::NoContainer { reference: name });
    }
    let Some(leader) = api.cluster.leader_client() else {
        let name = RawPath::decode(request.extensions())?;
        return Ok(call(
            handler,
            Target {
                node: local_client(api.node.clone()),
                name,
            },
            request,
            api,
        )
        .await);
    };
    if let Some(task) = find_local_task(&api, &name, operation).await {
        let name = if operation == TaskOperation::Exec {
            name
        } else {
            task.to_string()
        };
        return Ok(call(
            handler,
            Target {
                node: local_client(api.node.clone()),
                name,
            },
            request,
            api,
        )
        .await);
    }
    let safe = request.method().is_safe();
    match forward::send(&leader, request)
        .await
        .map_err(|error| forward::refused(&error, safe))?
    {
        Forwarded::Local(request) => handle_on_leader(api, operation, handler, request).await,
        Forwarded::Answered(response) => Ok(response),
    }
}

async fn call(handler: &Handler, target: Target, mut request: Request, api: Api) -> Response {
    request.extensions_mut().insert(target);
    handler(request, api).await
}

/// Returns whether `name` looks like a task ID.
///
/// Container inspect requests use this to reject task IDs. `docker inspect ID` looks for a container first, so it would
/// otherwise show the task's container instead of the task. All other container operations accept task IDs.
fn is_task_id(name: &str) -> bool {
    // A task ID is alphanumeric. This distinguishes it from the name of a task's container, which contains a dot. Also
    // require a character that is not a hex digit, so that container IDs do not match.
    name.bytes().all(|byte| byte.is_ascii_alphanumeric())
        && !name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Resolves `name` among the tasks of the whole cluster, and returns the task's ID if the task runs on this node. This
/// manager can then handle the request without the leader.
async fn find_local_task(api: &Api, name: &str, operation: TaskOperation) -> Option<TaskId> {
    let task = if operation == TaskOperation::Exec {
        name.parse::<ExecId>().ok()?.task
    } else {
        match find_in_store(&api.cluster.manager().ok()?.store(), name, operation) {
            Ok(task) => task.id,
            // The task is not in the cluster store, so search this node's container runtime. The store may not have
            // received the task yet, or may already have deleted it.
            Err(ApiError::NoContainer { .. }) => containers::find(&api.node, name).await.ok()?.1.launch.id,
            // The lookup failed with an error other than `NoContainer`. Return `None` so that the request is forwarded
            // to the leader, which may have more recent cluster state.
            Err(_) => return None,
        }
    };
    find_task(&api.node, task).await.map(|found| found.launch.id)
}

/// Looks up a task by its container's name or ID. Fails with 409 if the task has ended and `operation` needs a running
/// task.
fn find_in_store<'a>(store: &'a Store, name: &str, operation: TaskOperation) -> Result<&'a Task, ApiError> {
    let found = store.find_container(name.trim_start_matches('/'));
    let task = found.map_err(|error| ApiError::no_container(name, error))?;
    let has_ended = task.status.state.is_final() && operation == TaskOperation::Running;
    // Look for a replacement task with the same slot (replica number). For a global service, also require the same
    // node, because all tasks of such a service have slot 0.
    let mut slot = store
        .slot_tasks(task.service, task.slot)
        .filter(|it| it.slot > 0 || it.node == task.node);
    match slot.find(|next| has_ended && !next.status.state.is_final()) {
        Some(next) => Err(conflict(format!(
            "Container {name} is not running: its replacement task, {}, is {}",
            next.name(),
            next.status.state.as_str()
        ))),
        None if has_ended => Err(conflict(format!("Container {name} is not running"))),
        None => Ok(task),
    }
}

/// Improves a "No such container" error for a service name by suggesting one of the service's tasks.
///
/// Inspect requests keep the plain error, because `docker inspect` tries every name as a container before other object
/// types.
fn with_hint(store: &Store, operation: TaskOperation, error: ApiError) -> ApiError {
    let ApiError::NoContainer { reference } = &error else {
        return error;
    };
    let service = store
        .service_by_name(reference)
        .filter(|_| operation != TaskOperation::Inspect);
    let tasks = service
        .into_iter()
        .flat_map(|service| store.service_tasks(service.id));
    let first = tasks
        .filter(|task| !task.status.state.is_final())
        .min_by_key(|task| task.slot);
    let Some(name) = first.map(|task| task.name()) else {
        return error;
    };
    let task = short_task_name(&name).to_owned();
    ApiError::ServiceForContainer {
        service: reference.clone(),
        task,
    }
}

/// Builds the response to a stop, wait or remove request if `task` has already ended. Returns `None` for any other
/// operation, or if the task has not ended.
///
/// The response uses the task's status in the store, because the task's node may already have removed the container.
fn response_for_ended_task(task: &Task, operation: TaskOperation) -> Option<Response> {
    if !task.status.state.is_final() {
        return None;
    }
    let exit_code = task
        .status
        .container
        .as_ref()
        .and_then(|container| container.exit_code);
    match operation {
        TaskOperation::Stop => Some(StatusCode::NOT_MODIFIED.into_response()),
        TaskOperation::Wait => {
            // If the task has no exit code, report 125. `docker run` uses that code for a container that could not be
            // started.
            let body = ContainerWait {
                status_code: exit_code.unwrap_or(125).into(),
            };
            Some(axum::Json(body).into_response())
        }
        TaskOperation::Remove => Some(StatusCode::NO_CONTENT.into_response()),
        _ => None,
    }
}

/// Handles a request about a task when this node is the leader. The leader knows which node runs the task and is
/// connected to that node.
pub async fn handle_on_leader(
    api: Api,
    operation: TaskOperation,
    handler: &Handler,
    request: Request,
) -> Result<Response, ApiError> {
    let name = RawPath::of(request.extensions()).to_owned();
    let store = api.cluster.manager()?.store();
    let unknown = |task: TaskId| ApiError::NoContainer {
        reference: task.to_string(),
    };
    let task = if operation == TaskOperation::Exec {
        let exec: ExecId = name.parse()?;
        store.task(exec.task).ok_or_else(|| unknown(exec.task))?
    } else {
        find_in_store(&store, &name, operation).map_err(|error| with_hint(&store, operation, error))?
    };
    if let Some(response) = response_for_ended_task(task, operation) {
        return Ok(response);
    }
    let node = task.node.ok_or_else(|| unknown(task.id))?;
    // Apply the response timeout only to read-only requests. Other requests have no time limit, because stopping a
    // container, for example, can take very long.
    let limit = if request.method().is_safe() {
        RESPONSE_TIMEOUT
    } else {
        Duration::MAX
    };
    let node = api.cluster.node_client(&store, node, limit)?;
    // Replace the container name with the task ID before forwarding the request. The receiving node cannot resolve
    // short names such as `web.1`. In an exec request, `name` is an exec ID and is forwarded unchanged.
    let target_name = if operation == TaskOperation::Exec {
        name.clone()
    } else {
        task.id.to_string()
    };
    let response = call(
        handler,
        Target {
            node,
            name: target_name,
        },
        request,
        api,
    )
    .await;
    // Replace the node's error message. It would name the task ID instead of the name that the user typed.
    if operation == TaskOperation::Inspect && response.status() == StatusCode::NOT_FOUND {
        return Err(ApiError::NoContainer { reference: name });
    }
    Ok(response)
}

/// Serves a request about a standalone container. Uses the route's handler for standalone containers
/// (`route.standalone`) if there is one. Otherwise uses `route.handler`, which also serves the containers of services.
pub async fn serve_standalone(
    api: Api,
    route: &Route,
    container: ExistingTask,
    mut request: Request,
) -> Response {
    let target = Target {
        node: local_client(api.node.clone()),
        name: container.prepared.container_id.clone(),
    };
    request.extensions_mut().insert(target);
    request.extensions_mut().insert(container);
    route.standalone.as_ref().unwrap_or(&route.handler)(request, api).await
}

/// Returns a client that calls this node's `Node` service without a network connection.
fn local_client(node: Arc<NodeService>) -> NodeClient {
    let call = move |request: axum::http::Request<_>| NodeServer::from_arc(node.clone()).oneshot(request);
    let service = tower::service_fn(call).map_response(|response| response.map(Body::new));
    NodeClient::new(BoxCloneSyncService::new(service.map_err(|never| match never {})))
}

#[cfg(test)]
mod tests {
    use mesh_core::testing::{VirtualCluster, service_spec};
    use mesh_model::object::TaskState;

    use super::*;

    #[test]
    fn error_for_ended_task_mentions_the_replacement_task() {
        let mut cluster = VirtualCluster::new(1, 1);
        let service = cluster.create_service(service_spec("db", 1)).unwrap();
        cluster.run_for(Duration::from_secs(2));
        let old = cluster.live(service).remove(0);
        let find = |cluster: &VirtualCluster, operation| {
            let found = find_in_store(&cluster.store, &old.name(), operation).map(|task| task.id);
            found.map_err(|error| (error.status().as_u16(), error.to_string()))
        };
        assert_eq!(find(&cluster, TaskOperation::Running), Ok(old.id));
        let now = cluster.now;
        cluster
            .agent(old.node.unwrap())
            .end(old.id, TaskState::Failed, now);
        cluster.run_for(Duration::from_secs(2));
        let next = cluster.live(service).remove(0);
        assert_eq!(
            find(&cluster, TaskOperation::AnyState),
            Ok(old.id),
            "an ended task should still be found, for its logs"
        );
        let (status, message) = find(&cluster, TaskOperation::Running).unwrap_err();
        assert!(
            status == 409 && message.contains(&format!("{}, is running", next.name())),
            "{message}"
        );
    }

    #[test]
    fn status_codes_for_ended_task_match_docker() {
        let mut task = mesh_agent::samples::task(1, 1);
        let status =
            |task: &Task, operation| Some(response_for_ended_task(task, operation)?.status().as_u16());
        assert_eq!(
            status(&task, TaskOperation::Stop),
            None,
            "a live task should be handled by its node"
        );
        task.status.state = TaskState::Failed;
        for (operation, expected) in [
            (TaskOperation::Stop, Some(304)),
            (TaskOperation::Wait, Some(200)),
            (TaskOperation::Remove, Some(204)),
            (TaskOperation::AnyState, None),
        ] {
            assert_eq!(status(&task, operation), expected, "{operation:?}");
        }
    }

    #[test]
    fn container_names_and_ids_are_not_mistaken_for_task_ids() {
        let id = TaskId::from_bits(u128::MAX >> 10).to_string();
        assert!(is_task_id(&id) && is_task_id(&id[..12]));
        assert!(!is_task_id("web.1") && !is_task_id("0123456789ab"));
        assert!(!is_task_id(&format!("web.1.{id}")));
    }
}
