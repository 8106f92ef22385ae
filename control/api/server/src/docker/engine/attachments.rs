//! Attaches standalone Docker Engine containers to overlay networks.
//!
//! The managers create a sandbox task for each such container. The container shares the task's network namespace
//! through `--network container:ID`, and the task ends when the container is removed. Containers on the engine's own
//! networks are not affected.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::http::StatusCode;
use mesh_core::id::TaskId;
use mesh_core::label::ATTACHMENT;
use mesh_process::essential;
use mesh_rpc::client::wait_for_channel;
use mesh_rpc::proto::attachments_client::AttachmentsClient;
use mesh_rpc::proto::{AttachRequest, AttachedNetwork};
use mesh_runtime::Runtime;
use mesh_runtime::task::{ExistingTask, RunState};
use nix::libc::SIGTERM;
use serde_json::{Map, Value};
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::transport::Channel;

use super::Engine;
use crate::error::ApiError;

/// Maximum time to wait for a connection to a manager.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between a failed request to create a sandbox task and the search for unused sandbox tasks. A manager may have
/// created the task despite the error.
const ORPHAN_CHECK_DELAY: Duration = Duration::from_mins(1);
/// Delay before retrying a failed request for the Docker Engine's container list.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A sandbox task, which provides the network namespace through which one Docker Engine container joins overlay
/// networks.
pub struct SharedNetwork {
    /// ID of the sandbox container, which provides the shared network namespace.
    pub container: String,
    /// A channel for the ID of the Docker Engine container that uses this network namespace. The caller sends the ID.
    /// The sandbox task, which owns the namespace, ends when that container is removed. The task also ends if the
    /// caller drops this sender without sending an ID.
    pub user: oneshot::Sender<String>,
}

/// A handle that manages this node's sandbox tasks. A sandbox task is a placeholder whose network namespace connects a
/// Docker Engine container to overlay networks. Clones of the handle share their state.
#[derive(Clone)]
pub struct Attachments {
    runtime: Arc<dyn Runtime>,
    engine: Engine,
    manager: watch::Receiver<Option<Channel>>,
    stop: CancellationToken,
    /// The sandbox tasks for which `stop_after_removal` is already running.
    watched: Arc<Mutex<BTreeSet<TaskId>>>,
}

impl Attachments {
    /// Resumes watching the sandbox tasks that a previous daemon process created, so that each is stopped when its
    /// container is removed.
    ///
    /// `manager` holds the connection to this node's current manager. Cancelling `stop` ends the watching but leaves
    /// the sandbox tasks running.
    pub fn open(
        runtime: Arc<dyn Runtime>,
        engine: Engine,
        manager: watch::Receiver<Option<Channel>>,
        stop: CancellationToken,
    ) -> Self {
        let attachments = Self { runtime, engine, manager, stop, watched: Arc::default() };
        essential::spawn("sandbox adoption", attachments.clone().adopt_sandboxes());
        attachments
    }

    /// Creates a sandbox task, which provides the network namespace for a new container. Returns `None` if one of the
    /// requested networks does not belong to the mesh. Fails if the managers reject the request or are unreachable.
    pub async fn attach(&self, request: AttachRequest) -> Result<Option<SharedNetwork>, ApiError> {
        let task = match request_sandbox(&*self.runtime, &self.manager, request).await {
            Ok(task) => task,
            Err(error) if error.status() == StatusCode::NOT_FOUND => return Ok(None),
            Err(error @ ApiError::Cluster { .. }) => {
                // If the leader changed during the request, the sandbox task may exist despite the error. Check for
                // unused sandbox tasks after a delay.
                let later = self.clone();
                tokio::spawn(async move {
                    sleep(ORPHAN_CHECK_DELAY).await;
                    later.adopt_sandboxes().await;
                });
                return Err(error);
            }
            Err(error) => return Err(error),
        };
        let (user, used_by) = oneshot::channel();
        essential::spawn(
            "sandbox removal",
            self.clone().stop_after_removal(task.launch.id, async move { used_by.await.ok() }),
        );
        Ok(Some(SharedNetwork { container: task.prepared.container_id, user }))
    }

    async fn adopt_sandboxes(self) {
        let mut tasks = self.runtime.list().await;
        tasks.retain(|task| {
            matches!(task.state, RunState::Running { .. }) && task.launch.labels.contains_key(ATTACHMENT)
        });
        if tasks.is_empty() {
            return;
        }
        let containers = loop {
            match self.engine.inspect("/containers/json?all=true").await {
                Some(containers) => break containers,
                None => sleep(RETRY_DELAY).await,
            }
        };
        for task in tasks {
            let mode = container_network_mode(&task.prepared.container_id);
            let mut containers = containers.as_array().into_iter().flatten();
            let user = containers.find(|container| container["HostConfig"]["NetworkMode"] == mode);
            let user = user.and_then(|user| user["Id"].as_str()).map(str::to_owned);
            essential::spawn("sandbox removal", self.clone().stop_after_removal(task.launch.id, ready(user)));
        }
    }

    /// Waits until a container is removed, and then stops the sandbox task `task`, which provided the container's
    /// network namespace. The future `user` yields the container's ID. If the future yields `None`, the sandbox task is
    /// stopped at once.
    async fn stop_after_removal(self, task: TaskId, user: impl Future<Output = Option<String>>) {
        let watched = || self.watched.lock().unwrap_or_else(PoisonError::into_inner);
        if !watched().insert(task) {
            return;
        }
        let removed = async {
            if let Some(user) = user.await {
                self.engine.wait_removed(&user).await;
            }
        };
        if self.stop.run_until_cancelled(removed).await.is_none() {
            return;
        }
        if let Err(error) = self.runtime.signal(&task, SIGTERM).await {
            tracing::debug!(%task, %error, "failed to stop the sandbox task of a removed container");
        }
        watched().remove(&task);
    }
}

/// Requests a sandbox task on this node from the managers, and returns the task once it is running.
///
/// Fails with 404 if a network does not exist, and with 400 if the managers reject the request or the task fails to
/// start. All other errors are 503, for example if no manager responds.
pub async fn request_sandbox(
    runtime: &dyn Runtime,
    manager: &watch::Receiver<Option<Channel>>,
    request: AttachRequest,
) -> Result<ExistingTask, ApiError> {
    let unavailable = |message: &str| ApiError::Cluster { message: message.to_owned(), retry: true };
    let no_manager =
        "overlay networks and published ports need a manager, and none is reachable: check `meshctl info`";
    let channel = wait_for_channel(manager, MANAGER_TIMEOUT).await.ok_or_else(|| unavailable(no_manager))?;
    let response = AttachmentsClient::new(channel).attach(request).await.map_err(|error| {
        let status = match error.code() {
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::FailedPrecondition => StatusCode::BAD_REQUEST,
            _ => return unavailable(error.message()),
        };
        ApiError::Refused { status, message: error.message().to_owned() }
    });
    let id = response?.into_inner().task_id;
    let task = runtime.list().await.into_iter().find(|found| found.launch.id.to_string() == id);
    task.ok_or_else(|| {
        unavailable("the task that holds the container's network namespace has exited: try again")
    })
}

fn container_network_mode(container: &str) -> String {
    format!("container:{container}")
}

/// Builds the request that attaches a container to its overlay networks. `container` is the JSON body of Docker's
/// container create request. Returns `None` if the network mode is one of the engine's built-in modes.
pub fn attach_request(container: &Value, name: &str) -> Option<AttachRequest> {
    let mode = container["HostConfig"]["NetworkMode"].as_str().unwrap_or_default();
    if matches!(mode, "" | "default" | "bridge" | "host" | "none") || mode.starts_with("container:") {
        return None;
    }
    let endpoints = &container["NetworkingConfig"]["EndpointsConfig"];
    let further = endpoints.as_object().into_iter().flat_map(Map::keys).map(String::as_str);
    let joined = |network: &str| {
        let aliases = endpoints[network]["Aliases"].as_array().into_iter().flatten();
        let aliases = aliases.filter_map(|alias| Some(alias.as_str()?.to_owned())).collect();
        AttachedNetwork { network: network.to_owned(), aliases }
    };
    Some(AttachRequest {
        networks: [mode].into_iter().chain(further.filter(|network| *network != mode)).map(joined).collect(),
        name: name.to_owned(),
        hostname: container["Hostname"].as_str().unwrap_or_default().to_owned(),
        ports: None,
    })
}

/// Rewrites a container create request so that the new container shares the network namespace of the container
/// `sandbox`. Also clears the request's host name, exposed ports and network configuration. Fails if the request
/// publishes ports or sets a static IPv4 address.
pub fn share_network_namespace(container: &mut Value, sandbox: &str) -> Result<(), ApiError> {
    let host = &mut container["HostConfig"];
    if host["PortBindings"].as_object().is_some_and(|ports| !ports.is_empty())
        || host["PublishAllPorts"] == true
    {
        let reason = "on this node, only services can publish ports on overlay networks: use `service create -p`, \
             or remove the option";
        return Err(ApiError::unsupported("HostConfig.PortBindings", reason));
    }
    host["NetworkMode"] = container_network_mode(sandbox).into();
    let endpoints = container["NetworkingConfig"]["EndpointsConfig"].as_object();
    let has_address = |endpoint: &Value| {
        endpoint["IPAMConfig"]["IPv4Address"].as_str().is_some_and(|address| !address.is_empty())
    };
    if endpoints.is_some_and(|endpoints| endpoints.values().any(has_address)) {
        return Err(ApiError::unsupported(
            "IPAMConfig.IPv4Address",
            "the managers assign addresses on overlay networks: remove the option",
        ));
    }
    for field in ["Hostname", "ExposedPorts", "NetworkingConfig"] {
        container[field] = Value::Null;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn attach_request_contains_networks_and_their_aliases() {
        let endpoints = json!({"app": {"Aliases": ["b", "c"]}, "back": {"Aliases": null}});
        let networks_for = |mode: &str, endpoints: &Value| {
            let container = json!({"HostConfig": {"NetworkMode": mode}, "NetworkingConfig": {"EndpointsConfig": endpoints}});
            let built = attach_request(&container, "mine")?;
            Some(
                built.networks.into_iter().map(|joined| (joined.network, joined.aliases)).collect::<Vec<_>>(),
            )
        };
        let names = vec!["b".to_owned(), "c".to_owned()];
        assert_eq!(
            networks_for("back", &endpoints),
            Some(vec![("back".to_owned(), vec![]), ("app".to_owned(), names)])
        );
        for mode in ["", "default", "bridge", "host", "none", "container:abc"] {
            assert_eq!(networks_for(mode, &json!({})), None, "{mode}");
        }
    }
}
