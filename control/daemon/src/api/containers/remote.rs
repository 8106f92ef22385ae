//! Finds the node that runs a task, and has it answer: this one, or another through the manager that leads.

use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use mesh_api::engine::container::ContainerWait;
use mesh_core::id::TaskId;
use mesh_core::object::Task;
use mesh_core::store::Store;
use mesh_manager::forward::{Forwarded, TrafficClass};
use mesh_manager::node_clients::{NodeRequestError, check_is_there};
use tower::ServiceExt;

use super::exec_sessions::ExecId;
use super::{conflict, find_task};
use crate::api::Api;
use crate::api::error::ApiError;
use crate::api::forward::{prefixed, refused, without_connection};
use crate::api::router;

/// What a request is about.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Subject {
    /// A container, as the user names it.
    Container(String),
    /// A command in the container of a task.
    Exec(TaskId),
}

/// Takes a path apart into subject and the rest; `None` when it is about no container.
fn subject(path: &str) -> Option<(Subject, &str)> {
    let mut parts = path.strip_prefix('/')?.splitn(3, '/');
    let (kind, name, rest) = (parts.next()?, parts.next()?, parts.next().unwrap_or_default());
    match (kind, name) {
        ("containers", "json" | "create" | "prune") => None,
        ("containers", name) => Some((Subject::Container(name.to_owned()), rest)),
        // The client's connection ends where it was made.
        ("exec", _) if rest == "start" => None,
        ("exec", id) => Some((Subject::Exec(id.parse::<ExecId>().ok()?.task), rest)),
        _ => None,
    }
}

/// Whether a path is about one container, which may be another node's.
pub fn is_about_container(path: &str) -> bool {
    subject(path).is_some()
}

/// The layer before the API of this node's socket.
pub async fn pass_to_node(State(api): State<Api>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    if let Some(reference) = task_to_inspect(path) {
        return ApiError::NoContainer { reference }.into_response();
    }
    if is_about_container(path) { ask(&api, request).await } else { next.run(request).await }
}

/// The id of a task whose container is asked about. `docker inspect` asks for a container of any name first, and shows the
/// task when there is none; its id does for every other request.
fn task_to_inspect(path: &str) -> Option<String> {
    let (Subject::Container(name), "json") = subject(path)? else { return None };
    // Containers have a point in their names, and hexadecimal ids.
    let is_task = name.bytes().all(|byte| byte.is_ascii_alphanumeric())
        && !name.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_task.then_some(name)
}

/// Has the node answer that runs the task. Bodies stream both ways.
pub async fn ask(api: &Api, mut request: Request) -> Response {
    let path = request.uri().path().to_owned();
    let Some((subject, rest)) = subject(&path) else {
        return ApiError::NoContainer { reference: String::new() }.into_response();
    };
    let Some(leader_client) = api.backend.leader_client() else { return answer_here(api, request).await };
    if let Some(task) = own_task(api, &subject, rest).await {
        return match aim(&mut request, &subject, task, rest) {
            Ok(()) => answer_here(api, request).await,
            Err(error) => error.into_response(),
        };
    }
    let safe = request.method().is_safe();
    let Some(target) = prefixed(request.uri()) else { return answer_here(api, request).await };
    let asked = request.uri().clone();
    let mut request = without_connection(request);
    *request.uri_mut() = target;
    match leader_client.pass(TrafficClass::Users, request, None).await {
        Ok(Forwarded::Local(mut request)) => {
            *request.uri_mut() = asked;
            at_leader(State(api.clone()), request).await
        }
        Ok(Forwarded::Answered(mut response)) => {
            *response.version_mut() = axum::http::Version::HTTP_11;
            response
        }
        Err(error) => refused(&error, safe).into_response(),
    }
}

/// The task that a request is about, when it is this manager's own: that needs no leader. Which one a name means is looked up
/// among the tasks of all nodes.
async fn own_task(api: &Api, subject: &Subject, rest: &str) -> Option<TaskId> {
    let task = match subject {
        Subject::Exec(task) => *task,
        Subject::Container(name) => match find_known(&api.backend.manager().ok()?.store(), name, rest) {
            Ok(task) => task.id,
            // The managers do not know it yet, or no more.
            Err(ApiError::NoContainer { .. }) => super::find(api, name).await.ok()?.1.launch.id,
            // The leader may know better.
            Err(_) => return None,
        },
    };
    find_task(api, task).await.map(|found| found.launch.id)
}

/// What is asked of a container needs its process.
const NEED_PROCESS: [&str; 6] = ["exec", "capture", "kill", "top", "stats", "archive"];

/// The task of the cluster whose container is called so, for a request for `rest` of it.
fn find_known<'a>(store: &'a Store, name: &str, rest: &str) -> Result<&'a Task, ApiError> {
    let found = store.find_container(name.trim_start_matches('/'));
    let task = found.map_err(|error| ApiError::no_container(name, error))?;
    let has_ended = task.status.state.is_final() && NEED_PROCESS.contains(&rest);
    // Tasks of a global service have slots by their node.
    let mut slot = store.slot_tasks(task.service, task.slot).filter(|it| it.slot > 0 || it.node == task.node);
    match slot.find(|next| has_ended && !next.status.state.is_final()) {
        Some(next) => Err(conflict(format!(
            "Container {name} is not running: the next task in its place, {}, is {}",
            next.name(),
            next.status.state.as_str()
        ))),
        None if has_ended => Err(conflict(format!("Container {name} is not running"))),
        None => Ok(task),
    }
}

/// Tells who has named a service how its tasks are called. Clients inspect any name as a container first, and go on to other kinds.
fn with_hint(store: &Store, rest: &str, error: ApiError) -> ApiError {
    let ApiError::NoContainer { reference } = &error else { return error };
    let service = store.service_by_name(reference).filter(|_| rest != "json");
    let tasks = service.into_iter().flat_map(|service| store.service_tasks(service.id));
    let first = tasks.filter(|task| !task.status.state.is_final()).min_by_key(|task| task.slot);
    let Some(name) = first.map(|task| task.name()) else { return error };
    let task = name.rsplit_once('.').map_or(name.as_str(), |(slot, _)| slot).to_owned();
    ApiError::ServiceForContainer { service: reference.clone(), task }
}

/// What is said of a task that has ended without asking its node, which has removed its container.
fn answer_for_ended(task: &Task, method: &Method, rest: &str) -> Option<Response> {
    if !task.status.state.is_final() {
        return None;
    }
    let exit_code = task.status.container.as_ref().and_then(|container| container.exit_code);
    match (method, rest) {
        (&Method::POST, "stop") => Some(StatusCode::NOT_MODIFIED.into_response()),
        (&Method::POST, "wait") => {
            // As `docker run` has it for a container that could not be started.
            let answer = ContainerWait { status_code: exit_code.unwrap_or(125).into() };
            Some(axum::Json(answer).into_response())
        }
        (&Method::DELETE, "") => Some(StatusCode::NO_CONTENT.into_response()),
        _ => None,
    }
}

/// Has a request name its task by the id: a node knows its tasks, and no names of services.
fn aim(request: &mut Request, subject: &Subject, task: TaskId, rest: &str) -> Result<(), ApiError> {
    let path = match subject {
        Subject::Container(_) => format!("/containers/{task}/{rest}"),
        Subject::Exec(_) => request.uri().path().to_owned(),
    };
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let target = format!("{}{query}", path.trim_end_matches('/'));
    *request.uri_mut() = target.parse().map_err(|_| ApiError::NoContainer { reference: task.to_string() })?;
    Ok(())
}

async fn answer_here(api: &Api, mut request: Request) -> Response {
    // What the first router found in the path would count twice.
    request.extensions_mut().clear();
    router::node(api.clone()).oneshot(request).await.into_response()
}

/// Answers on the manager that leads: it knows where the task runs, and is connected to that node.
pub async fn at_leader(State(api): State<Api>, request: Request) -> Response {
    match send(&api, request).await {
        Ok(response) => response,
        Err(error) => error.into_response(),
    }
}

async fn send(api: &Api, mut request: Request) -> Result<Response, ApiError> {
    let path = request.uri().path().to_owned();
    let (subject, rest) = subject(&path).ok_or(ApiError::NoContainer { reference: String::new() })?;
    let store = api.backend.manager()?.store();
    let unknown = |task: TaskId| ApiError::NoContainer { reference: task.to_string() };
    let task = match &subject {
        Subject::Container(name) => {
            find_known(&store, name, rest).map_err(|error| with_hint(&store, rest, error))?
        }
        Subject::Exec(task) => store.task(*task).ok_or_else(|| unknown(*task))?,
    };
    if let Some(answer) = answer_for_ended(task, request.method(), rest) {
        return Ok(answer);
    }
    let node = task.node.ok_or_else(|| unknown(task.id))?;
    check_is_there(&store, node).map_err(|error| unanswered(&error))?;
    aim(&mut request, &subject, task.id, rest)?;
    let clients = api.backend.node_clients().ok_or(crate::error::DaemonError::NotManager)?;
    let answer = clients.send(node, request).await.map_err(|error| unanswered(&error))?;
    match subject {
        // The node was asked by the task's id, which the user may never have seen.
        Subject::Container(reference) if rest == "json" && answer.status() == StatusCode::NOT_FOUND => {
            Err(ApiError::NoContainer { reference })
        }
        _ => Ok(answer),
    }
}

fn unanswered(error: &NodeRequestError) -> ApiError {
    ApiError::Cluster { message: error.to_string(), retry: true }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mesh_core::object::TaskState;
    use mesh_core::testing::{VirtualCluster, service_spec};

    use super::*;

    #[test]
    fn a_command_for_a_task_that_has_ended_hears_of_the_next_one() {
        let mut cluster = VirtualCluster::new(1, 1);
        let service = cluster.create_service(service_spec("db", 1)).unwrap();
        cluster.run_for(Duration::from_secs(2));
        let old = cluster.live(service).remove(0);
        let find = |cluster: &VirtualCluster, rest| {
            let found = find_known(&cluster.store, &old.name(), rest).map(|task| task.id);
            found.map_err(|error| (error.status().as_u16(), error.to_string()))
        };
        assert_eq!(find(&cluster, "exec"), Ok(old.id));
        let now = cluster.now;
        cluster.agent(old.node.unwrap()).end(old.id, TaskState::Failed, now);
        cluster.run_for(Duration::from_secs(2));
        let next = cluster.live(service).remove(0);
        assert_eq!(find(&cluster, "logs"), Ok(old.id), "what it wrote is there");
        let (status, message) = find(&cluster, "exec").unwrap_err();
        assert!(status == 409 && message.contains(&format!("{}, is running", next.name())), "{message}");
    }

    #[test]
    fn a_task_that_has_ended_is_stopped_waited_for_and_removed_as_in_docker() {
        let mut task = mesh_agent::samples::task(1, 1);
        let status =
            |task: &Task, method, rest| Some(answer_for_ended(task, &method, rest)?.status().as_u16());
        assert_eq!(status(&task, Method::POST, "stop"), None, "its node knows");
        task.status.state = TaskState::Failed;
        for (method, rest, answer) in [
            (Method::POST, "stop", Some(304)),
            (Method::POST, "wait", Some(200)),
            (Method::DELETE, "", Some(204)),
            (Method::GET, "logs", None),
        ] {
            assert_eq!(status(&task, method, rest), answer, "{rest}");
        }
    }

    #[test]
    fn a_task_is_inspected_by_its_id_and_a_container_by_its_own() {
        let id = TaskId::from_bits(u128::MAX >> 10).to_string();
        let asked = |name: &str, rest| task_to_inspect(&format!("/containers/{name}/{rest}")).is_some();
        assert!(asked(&id, "json") && asked(&id[..12], "json"));
        assert!(!asked(&id, "logs") && !asked("web.1", "json") && !asked("0123456789ab", "json"));
        assert!(!asked(&format!("web.1.{id}"), "json"));
    }

    #[test]
    fn what_is_about_a_container_goes_to_its_node() {
        let about = |path| subject(path).map(|(subject, rest)| (subject, rest.to_owned()));
        let web = Subject::Container("web.1".to_owned());
        assert_eq!(about("/containers/web.1/logs"), Some((web.clone(), "logs".to_owned())));
        assert_eq!(about("/containers/web.1"), Some((web, String::new())));
        let exec = ExecId { task: TaskId::from_bits(7), number: 9 };
        let path = format!("/exec/{exec}/json");
        assert_eq!(about(&path), Some((Subject::Exec(exec.task), "json".to_owned())));
        for path in ["/containers/json", "/containers", "/services/web", "/exec/short/json"] {
            assert_eq!(about(path), None, "{path}");
        }
        let path = format!("/exec/{exec}/start");
        assert_eq!(about(&path), None, "it upgrades the client's own connection");
    }
}
