//! Creates and removes the standalone containers of a node without a Docker Engine.
//!
//! A standalone container is a task that exists only in the node's runtime. `ps`, `logs`, `exec` and the like treat it
//! as any other task.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use mesh_agent::handle::Event;
use mesh_agent::tasks::launch;
use mesh_model::id::TaskId;
use mesh_model::label::ATTACHMENT;
use mesh_process::essential;
use mesh_rpc::entropy::SystemEntropy;
use mesh_rpc::envelope::seal;
use mesh_rpc::proto::{AttachRequest, AttachedNetwork};
use mesh_runtime::container_events::ContainerAction;
use mesh_runtime::error::RuntimeError;
use mesh_runtime::task::{ExistingTask, NetworkMode, NewContainer, RunState, Standalone};
use mesh_runtime::{Runtime, netns};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::StandaloneError;
use crate::sandbox::request_sandbox;

/// Maximum time to wait for the node's agent to start a sandbox, or to remove a stopped one. A sandbox is an idle task
/// that holds a container's network namespace.
const SANDBOX_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time between two cleanups. A cleanup removes exited `--rm` containers and stops unused sandboxes. A sandbox
/// is an idle task that holds a container's network namespace.
///
/// Cleanups must be periodic, because a sandbox can start after the request that needed it has timed out.
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);

/// Creates and removes the standalone containers of this node. Clones share their state.
#[derive(Clone)]
pub struct StandaloneContainers {
    runtime: Arc<dyn Runtime>,
    agent: mpsc::UnboundedSender<Event>,
    manager: watch::Receiver<Option<Channel>>,
    /// The names of the containers that are being created.
    creating: Arc<Mutex<BTreeSet<String>>>,
    /// The containers that are being started, with one entry for each start request.
    starting: watch::Sender<Vec<TaskId>>,
}

impl StandaloneContainers {
    /// Creates the handle for standalone containers and starts a background cleanup of exited containers. The cleanup
    /// includes containers that exited while meshd was not running, and continues until `stop` is cancelled. `manager`
    /// holds the connection to this node's current manager.
    pub fn open(
        runtime: Arc<dyn Runtime>,
        agent: mpsc::UnboundedSender<Event>,
        manager: watch::Receiver<Option<Channel>>,
        stop: CancellationToken,
    ) -> Self {
        let containers = Self {
            runtime,
            agent,
            manager,
            creating: Arc::default(),
            starting: watch::Sender::default(),
        };
        essential::spawn(
            "container sweep",
            stop.run_until_cancelled_owned(containers.clone().sweep_after_exits()),
        );
        containers
    }

    /// Returns the runtime that runs the containers.
    pub fn runtime(&self) -> &dyn Runtime {
        &*self.runtime
    }

    /// Starts a container. Fails if the runtime cannot start it. This future must not be cancelled, or
    /// [`Self::wait_for_start`] never returns.
    pub async fn start(&self, id: TaskId) -> Result<u32, RuntimeError> {
        self.starting.send_modify(|starting| starting.push(id));
        let started = self.runtime.start(&id).await;
        self.starting.send_modify(|starting| {
            if let Some(index) = starting.iter().position(|other| *other == id) {
                starting.swap_remove(index);
            }
        });
        started
    }

    /// Waits until all pending requests to start the container have finished.
    pub async fn wait_for_start(&self, id: TaskId) {
        // The channel cannot close, because `self` holds a sender.
        drop(
            self.starting
                .subscribe()
                .wait_for(|starting| !starting.contains(&id))
                .await,
        );
    }

    /// Creates a container without starting it, and returns its ID. Fails if the name is in use, or if the network or
    /// the container cannot be set up. This future must not be cancelled, or the name stays reserved.
    pub async fn create(self, name: String, new: NewContainer) -> Result<String, StandaloneError> {
        let mut creating = self.creating.lock().await;
        let exists = self
            .runtime
            .list()
            .await
            .iter()
            .any(|task| task.launch.name == name);
        if exists || !creating.insert(name.clone()) {
            return Err(StandaloneError::NameInUse { name });
        }
        drop(creating);
        let created = async {
            let sandbox = self.create_sandbox(&name, &new).await?;
            let prepared = self.prepare(&name, new, sandbox.as_ref()).await;
            if let (Err(_), Some(sandbox)) = (&prepared, sandbox) {
                self.stop_sandbox(sandbox.launch.id).await;
            }
            prepared
        };
        let created = created.await;
        self.creating.lock().await.remove(&name);
        created
    }

    /// Starts and returns the sandbox task that holds the network namespace for a new container. Returns `None` if the
    /// container's network mode needs no sandbox.
    async fn create_sandbox(
        &self,
        name: &str,
        new: &NewContainer,
    ) -> Result<Option<ExistingTask>, StandaloneError> {
        let NetworkMode::Overlays(networks) = &new.network else {
            return Ok(None);
        };
        if networks.is_empty() && new.ports.is_empty() {
            return self.create_local_sandbox(name).await.map(Some);
        }
        let request = AttachRequest {
            networks: networks
                .iter()
                .cloned()
                .map(|(network, aliases)| AttachedNetwork { network, aliases })
                .collect(),
            name: name.to_owned(),
            hostname: new.spec.hostname.clone().unwrap_or_default(),
            ports: Some(seal(&new.ports)),
        };
        request_sandbox(&*self.runtime, &self.manager, request)
            .await
            .map(Some)
    }

    async fn create_local_sandbox(&self, name: &str) -> Result<ExistingTask, StandaloneError> {
        let failed = |reason: &str| StandaloneError::LocalSandbox {
            name: name.to_owned(),
            reason: reason.to_owned(),
        };
        let task = TaskId::new(&mut SystemEntropy);
        let (started, result) = oneshot::channel();
        // Ignore a send error, which means that the agent has stopped. The wait for the agent's reply below then fails,
        // because the reply channel is closed.
        let _ = self.agent.send(Event::Sandbox {
            task,
            container: name.to_owned(),
            started,
        });
        match timeout(SANDBOX_TIMEOUT, result).await {
            Ok(Ok(Ok(()))) => self.task(task).await.ok_or_else(|| {
                failed("the task that holds the container's network namespace has exited; try again")
            }),
            Ok(Ok(Err(failure))) => Err(failed(&failure.error)),
            Ok(Err(_)) | Err(_) => Err(failed(
                "the task that holds the container's network namespace did not start; run `meshctl \
                     doctor`",
            )),
        }
    }

    async fn prepare(
        &self,
        name: &str,
        new: NewContainer,
        sandbox: Option<&ExistingTask>,
    ) -> Result<String, StandaloneError> {
        for path in &new.bind_sources {
            let created = tokio::fs::create_dir_all(path).await;
            // Ignore `AlreadyExists`. It means that the bind mount's source is an existing file, which is allowed.
            if let Some(error) = created
                .err()
                .filter(|error| error.kind() != ErrorKind::AlreadyExists)
            {
                return Err(StandaloneError::MountSource {
                    path: path.clone(),
                    source: error,
                });
            }
        }
        let id = TaskId::new(&mut SystemEntropy);
        let (reply, facts) = oneshot::channel();
        // Ignore a send error, which means that the agent has stopped. The wait for the agent's reply below then fails,
        // because the reply channel is closed.
        let _ = self.agent.send(Event::Facts(reply));
        let node = facts.await.map_err(|_| StandaloneError::AgentStopped)?;
        let mut launch = launch::standalone(id, name, new.spec, new.resources, &node).map_err(|error| {
            StandaloneError::Rejected {
                message: error.to_string(),
            }
        })?;
        if let Some(ExistingTask { launch: sandbox, .. }) = sandbox {
            launch.address = sandbox.address;
            launch.networks.clone_from(&sandbox.networks);
            launch.host_ports.clone_from(&sandbox.host_ports);
        }
        launch.standalone = Some(Standalone {
            sandbox: sandbox.map(|sandbox| sandbox.launch.id),
            auto_remove: new.auto_remove,
            terminal_size: new.terminal_size,
            debugs: None,
        });
        mesh_agent::network::host_network::add_node_files(&mut launch).await?;
        let prepared = self.runtime.prepare(&launch).await?;
        if let Some(sandbox) = sandbox
            && let Err(error) = netns::share(&sandbox.prepared.netns, &prepared.netns)
        {
            self.runtime.remove(&id).await?;
            return Err(error.into());
        }
        Ok(prepared.container_id)
    }

    /// Kills a container if it runs, releases its addresses and ports, and removes it.
    pub async fn remove(&self, container: &ExistingTask) -> Result<(), StandaloneError> {
        self.terminate(container).await?;
        Ok(self.runtime.remove(&container.launch.id).await?)
    }

    /// Kills a container if it runs, and releases its addresses and ports. Fails if the container does not die.
    pub async fn terminate(&self, container: &ExistingTask) -> Result<(), StandaloneError> {
        let id = container.launch.id;
        // Ignore the error, because sending the signal fails if the container is not running.
        let _ = self.runtime.signal(&id, nix::libc::SIGKILL).await;
        match self.runtime.stop(&id).await {
            Ok(_) | Err(RuntimeError::NoSuchTask { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        if let Some(sandbox) = container
            .launch
            .standalone
            .and_then(|standalone| standalone.sandbox)
        {
            self.stop_sandbox(sandbox).await;
        }
        Ok(())
    }

    /// Stops a sandbox, the idle task that holds a container's network namespace, and waits until the node's agent has
    /// removed it. Before the removal, the agent reports to the managers that the task has ended.
    async fn stop_sandbox(&self, task: TaskId) {
        let (_, mut events) = self.runtime.container_events().follow();
        let Some(sandbox) = self.task(task).await else {
            return;
        };
        let removed = async {
            if let Err(error) = self.runtime.stop(&task).await {
                return tracing::debug!(%task, %error, "failed to stop a container's sandbox");
            }
            loop {
                match events.recv().await {
                    Ok(event) if event.container_id != sandbox.prepared.container_id => {}
                    Ok(event) if event.action != ContainerAction::Destroy => {}
                    Err(RecvError::Lagged(_)) if self.task(task).await.is_some() => {}
                    _ => return,
                }
            }
        };
        if timeout(SANDBOX_TIMEOUT, removed).await.is_err() {
            tracing::warn!(%task, "timed out waiting for the removal of a container's sandbox");
        }
    }

    /// Returns the local task with this ID.
    pub async fn task(&self, id: TaskId) -> Option<ExistingTask> {
        self.runtime
            .list()
            .await
            .into_iter()
            .find(|task| task.launch.id == id)
    }

    async fn sweep_after_exits(self) {
        let mut events = self.runtime.events();
        loop {
            self.sweep().await;
            if let Ok(None) = timeout(SWEEP_INTERVAL, events.recv()).await {
                return;
            }
            while events.try_recv().is_ok() {}
        }
    }

    /// Removes `--rm` containers that have exited. Also stops unused sandbox tasks. A sandbox task is an idle task that
    /// holds a network namespace for a container.
    async fn sweep(&self) {
        // Lock the set of containers that are being created, and hold the lock while listing tasks. Every new container
        // then appears in that set or in the task list. If a container were missed, its network namespace would look
        // unused, and this function would stop the task that holds the namespace.
        let creating = self.creating.lock().await;
        let tasks = self.runtime.list().await;
        let has_exited = |task: &ExistingTask| matches!(task.state, RunState::Exited { .. });
        let needed: BTreeSet<TaskId> = tasks
            .iter()
            .filter(|task| !has_exited(task))
            .filter_map(|task| task.launch.standalone?.sandbox)
            .collect();
        for task in tasks {
            let containers = self.clone();
            let id = task.launch.id;
            let is_unclaimed = task
                .launch
                .labels
                .get(ATTACHMENT)
                .is_some_and(|name| !creating.contains(name));
            if is_unclaimed && matches!(task.state, RunState::Running { .. }) && !needed.contains(&id) {
                tokio::spawn(async move { containers.stop_sandbox(id).await });
            } else if has_exited(&task) && task.launch.standalone.is_some_and(|it| it.auto_remove) {
                tokio::spawn(async move {
                    if let Err(error) = containers.remove(&task).await {
                        tracing::warn!(container = task.launch.name, %error, "failed to remove an exited container");
                    }
                });
            }
        }
    }
}
