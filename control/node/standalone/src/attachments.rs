//! Attaches standalone Docker Engine containers to overlay networks.
//!
//! The managers create a sandbox task for each such container. The container shares the task's network namespace
//! through `--network container:ID`, and the task ends when the container is removed. Containers on the engine's own
//! networks are not affected.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_model::id::TaskId;
use mesh_model::label::ATTACHMENT;
use mesh_process::essential;
use mesh_rpc::proto::AttachRequest;
use mesh_runtime::Runtime;
use mesh_runtime::task::RunState;
use nix::libc::SIGTERM;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::StandaloneError;
use crate::sandbox::request_sandbox;

/// Delay between a failed request to create a sandbox task and the search for unused sandbox tasks. A manager may have
/// created the task despite the error.
const ORPHAN_CHECK_DELAY: Duration = Duration::from_mins(1);
/// Delay before retrying a failed request for the Docker Engine's container list.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The containers of the node's Docker Engine.
#[async_trait]
pub trait EngineContainers: Send + Sync {
    /// Returns the IDs of the containers that share another container's network namespace, by the ID of that container.
    /// Returns `None` if the engine does not respond.
    async fn namespace_users(&self) -> Option<BTreeMap<String, String>>;

    /// Waits until `container` has been removed.
    async fn wait_removed(&self, container: &str);
}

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
    engine: Arc<dyn EngineContainers>,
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
        engine: Arc<dyn EngineContainers>,
        manager: watch::Receiver<Option<Channel>>,
        stop: CancellationToken,
    ) -> Self {
        let attachments = Self {
            runtime,
            engine,
            manager,
            stop,
            watched: Arc::default(),
        };
        essential::spawn("sandbox adoption", attachments.clone().adopt_sandboxes());
        attachments
    }

    /// Creates a sandbox task, which provides the network namespace for a new container. Returns `None` if one of the
    /// requested networks does not belong to the mesh. Fails if the managers reject the request or are unreachable.
    pub async fn attach(&self, request: AttachRequest) -> Result<Option<SharedNetwork>, StandaloneError> {
        let task = match request_sandbox(&*self.runtime, &self.manager, request).await {
            Ok(task) => task,
            Err(StandaloneError::NoSuchNetwork { .. }) => return Ok(None),
            Err(
                error @ (StandaloneError::NoManager
                | StandaloneError::RequestFailed { .. }
                | StandaloneError::SandboxExited),
            ) => {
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
            self.clone()
                .stop_after_removal(task.launch.id, async move { used_by.await.ok() }),
        );
        Ok(Some(SharedNetwork {
            container: task.prepared.container_id,
            user,
        }))
    }

    async fn adopt_sandboxes(self) {
        let mut tasks = self.runtime.list().await;
        tasks.retain(|task| {
            matches!(task.state, RunState::Running { .. }) && task.launch.labels.contains_key(ATTACHMENT)
        });
        if tasks.is_empty() {
            return;
        }
        let mut users = loop {
            match self.engine.namespace_users().await {
                Some(users) => break users,
                None => sleep(RETRY_DELAY).await,
            }
        };
        for task in tasks {
            let user = users.remove(&task.prepared.container_id);
            essential::spawn(
                "sandbox removal",
                self.clone().stop_after_removal(task.launch.id, ready(user)),
            );
        }
    }

    /// Waits until a container is removed, and then stops the sandbox task `task`, which provided the container's
    /// network namespace. The future `user` yields the container's ID. If the future yields `None`, the sandbox task is
    /// stopped at once.
    async fn stop_after_removal(self, task: TaskId, user: impl Future<Output = Option<String>>) {
        if !self.watched.lock().insert(task) {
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
        self.watched.lock().remove(&task);
    }
}
