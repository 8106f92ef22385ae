//! A fake runtime and a fake network. Both record their calls in a shared journal, so that tests can check the order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt;
use mesh_agent::network::node_network::{DesiredNetwork, NetworkError, NodeNetwork};
use mesh_dataplane::desired::Location;
use mesh_model::id::TaskId;
use mesh_model::time::Timestamp;
use mesh_runtime::Runtime;
use mesh_runtime::container_events::{ContainerAction, ContainerEvents};
use mesh_runtime::copy::{CopyTarget, FileInfo};
use mesh_runtime::error::RuntimeError;
use mesh_runtime::exec::{ExecCommand, ExecSession};
use mesh_runtime::health::{HealthCheck, Probe, ProbeOutcome};
use mesh_runtime::images::transfer::Receiver;
use mesh_runtime::logs::{LogQuery, LogStream, TaskLog};
use mesh_runtime::sockets::Connections;
use mesh_runtime::task::{ExistingTask, Image, PreparedTask, RunState, RunTimes, RuntimeEvent, TaskLaunch};
use mesh_runtime::usage::{ProcessTable, Usage};
use tokio::sync::{Notify, mpsc, watch};

/// One recorded call to the fake runtime or network.
#[derive(Debug, Clone, PartialEq)]
pub enum Entry {
    Runtime(TaskId, &'static str),
    /// A configuration was applied to the fake network. `attached` lists the network namespaces of the attached tasks.
    /// `serving` lists the tasks among them that are backends of a published port.
    Network {
        attached: Vec<String>,
        serving: Vec<String>,
    },
}

pub type Journal = Arc<Mutex<Vec<Entry>>>;

#[derive(Clone, Default)]
pub struct FakeRuntime {
    journal: Journal,
    tasks: Arc<Mutex<BTreeMap<TaskId, ExistingTask>>>,
    listeners: Arc<Mutex<Vec<mpsc::Sender<RuntimeEvent>>>>,
    container_events: ContainerEvents,
    changed: Arc<Notify>,
    /// Health check given to newly prepared tasks.
    pub check: Arc<Mutex<Option<HealthCheck>>>,
    /// The image that this fake runtime returns when it prepares a task.
    pub image: Arc<Mutex<Image>>,
    /// Whether health checks succeed.
    healthy: Arc<Mutex<bool>>,
    /// Number of inbound connections per task.
    inbound: Arc<Mutex<BTreeMap<TaskId, usize>>>,
    /// Number of upcoming `remove` calls that will fail.
    unkillable: Arc<Mutex<u32>>,
    /// The currently injected fault, if any.
    fault: Arc<Mutex<Option<Fault>>>,
    /// The results of the next calls to `logs`. Later calls return an empty log.
    pub logs: Arc<Mutex<VecDeque<LogStream>>>,
    /// The result of `list_logs`.
    pub retained: Arc<Mutex<Vec<TaskLog>>>,
}

/// A node-level fault that tests can inject into the fake runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The node is out of file descriptors. Calls that prepare or stop a task, run a health check or count connections
    /// fail with `EMFILE`.
    NoDescriptors,
    /// The whole node appears to freeze during the next health check, for longer than the check's timeout.
    Stall,
    /// The task's image is missing.
    NoImage,
}

fn netns(task: TaskId) -> String {
    format!("/netns/{task}")
}

impl FakeRuntime {
    pub fn journal(&self) -> Journal {
        Arc::clone(&self.journal)
    }

    fn write(&self, task: TaskId, what: &'static str) {
        self.journal.lock().unwrap().push(Entry::Runtime(task, what));
        self.changed.notify_waiters();
    }

    /// Returns the names of the runtime calls made for `task`, in order.
    pub fn log(&self, task: TaskId) -> Vec<&'static str> {
        let journal = self.journal.lock().unwrap();
        let of_task = |entry: &Entry| match entry {
            Entry::Runtime(id, what) if *id == task => Some(*what),
            _ => None,
        };
        journal.iter().filter_map(of_task).collect()
    }

    /// Waits until the runtime call named `what` has been made for `task`. Panics on timeout.
    pub async fn wait_for(&self, task: TaskId, what: &'static str) {
        let done = async {
            loop {
                let changed = self.changed.notified();
                if self.log(task).contains(&what) {
                    return;
                }
                changed.await;
            }
        };
        let done = tokio::time::timeout(super::TEST_TIMEOUT, done).await;
        assert!(
            done.is_ok(),
            "no {what} call for task {task}; calls so far: {:?}",
            self.log(task)
        );
    }

    /// Sets the health check for newly prepared tasks.
    pub fn set_health_check(&self, check: HealthCheck) {
        *self.check.lock().unwrap() = Some(check);
    }

    /// Sets the result of all later health checks. Initially they fail.
    pub fn set_healthy(&self, healthy: bool) {
        *self.healthy.lock().unwrap() = healthy;
    }

    /// Sets the number of inbound connections reported for `task`.
    pub fn connect(&self, task: TaskId, inbound: usize) {
        self.inbound.lock().unwrap().insert(task, inbound);
    }

    /// Makes the next `times` calls to `remove` fail.
    pub fn fail_removals(&self, times: u32) {
        *self.unkillable.lock().unwrap() = times;
    }

    /// Injects a fault, or clears it with `None`.
    pub fn set_fault(&self, fault: Option<Fault>) {
        *self.fault.lock().unwrap() = fault;
    }

    pub fn check_fault(&self) -> Result<(), RuntimeError> {
        match *self.fault.lock().unwrap() {
            Some(Fault::NoDescriptors) => {
                let source = std::io::Error::from_raw_os_error(nix::libc::EMFILE);
                Err(RuntimeError::Io {
                    doing: "open",
                    path: "/dev/urandom".into(),
                    source,
                })
            }
            Some(Fault::NoImage) => Err(RuntimeError::NoSuchImage {
                image: "app:1".into(),
                known: "no others".into(),
            }),
            _ => Ok(()),
        }
    }

    fn set_state(&self, task: TaskId, state: RunState, action: ContainerAction) {
        let mut tasks = self.tasks.lock().unwrap();
        let found = tasks.get_mut(&task).unwrap();
        found.state = state;
        self.container_events.emit(action, &found.launch, &found.prepared);
    }

    /// Reports that a task's process is gone, without an exit code.
    pub async fn lose(&self, task: TaskId) {
        let listeners = self.listeners.lock().unwrap().clone();
        for listener in listeners {
            listener.send(RuntimeEvent::Gone { task }).await.unwrap();
        }
    }

    /// Simulates the exit of a task's process with `code`.
    pub async fn kill(&self, task: TaskId, code: i32) {
        self.set_state(task, RunState::Exited { code }, ContainerAction::Die { code });
        let listeners = self.listeners.lock().unwrap().clone();
        for listener in listeners {
            // Ignore a send error, which only means that the agent has stopped and dropped its receiver.
            let _ = listener.send(RuntimeEvent::Exited { task, code }).await;
        }
    }
}

#[async_trait]
impl Runtime for FakeRuntime {
    fn events(&self) -> mpsc::Receiver<RuntimeEvent> {
        let (sender, receiver) = mpsc::channel(16);
        self.listeners.lock().unwrap().push(sender);
        receiver
    }

    fn container_events(&self) -> &ContainerEvents {
        &self.container_events
    }

    async fn list(&self) -> Vec<ExistingTask> {
        self.tasks.lock().unwrap().values().cloned().collect()
    }

    async fn prepare(&self, launch: &TaskLaunch) -> Result<PreparedTask, RuntimeError> {
        self.write(launch.id, "prepare");
        self.check_fault()?;
        let health = self.check.lock().unwrap().clone();
        let prepared = PreparedTask {
            local_data: mesh_model::object::LocalData::default(),
            netns: netns(launch.id).into(),
            container_id: format!("{:064x}", launch.id.bits()),
            health,
        };
        self.container_events
            .emit(ContainerAction::Create, launch, &prepared);
        let found = ExistingTask {
            is_interrupted: false,
            launch: launch.clone(),
            prepared: prepared.clone(),
            image: self.image.lock().unwrap().clone(),
            created: Timestamp::ZERO,
            state: RunState::Prepared,
            times: RunTimes::default(),
        };
        self.tasks.lock().unwrap().insert(found.launch.id, found);
        Ok(prepared)
    }

    async fn start(&self, task: &TaskId) -> Result<u32, RuntimeError> {
        self.write(*task, "start");
        self.set_state(*task, RunState::Running { pid: 7 }, ContainerAction::Start);
        Ok(7)
    }

    async fn probe(
        &self,
        _task: &TaskId,
        probe: &Probe,
        limit: Duration,
    ) -> Result<ProbeOutcome, RuntimeError> {
        self.check_fault()?;
        let stalls = self.fault.lock().unwrap().take_if(|fault| *fault == Fault::Stall);
        if stalls.is_some() {
            tokio::time::sleep(limit + Duration::from_secs(5)).await;
            return Ok(ProbeOutcome::unhealthy("health check timed out".to_owned()));
        }
        let healthy = *self.healthy.lock().unwrap();
        Ok(ProbeOutcome::exited(i32::from(!healthy), probe.to_string()))
    }

    async fn connections(&self, task: &TaskId) -> Result<Connections, RuntimeError> {
        self.check_fault()?;
        let inbound = self.inbound.lock().unwrap().get(task).copied().unwrap_or(0);
        Ok(Connections {
            inbound,
            ..Connections::default()
        })
    }

    async fn processes(&self, task: &TaskId, _: &str) -> Result<ProcessTable, RuntimeError> {
        Err(RuntimeError::NoSuchTask { task: *task })
    }

    async fn usage(&self, task: &TaskId) -> Result<Usage, RuntimeError> {
        Err(RuntimeError::NoSuchTask { task: *task })
    }

    async fn exec(&self, task: &TaskId, _: &ExecCommand) -> Result<ExecSession, RuntimeError> {
        Err(RuntimeError::NoSuchTask { task: *task })
    }

    async fn stat(&self, task: &TaskId, _: &str) -> Result<FileInfo, RuntimeError> {
        Err(RuntimeError::NoSuchTask { task: *task })
    }

    async fn copy_from(&self, task: &TaskId, _: &str) -> Result<(FileInfo, Receiver), RuntimeError> {
        Err(RuntimeError::NoSuchTask { task: *task })
    }

    async fn copy_to(&self, task: &TaskId, _: &CopyTarget, _: Receiver) -> Result<(), RuntimeError> {
        Err(RuntimeError::NoSuchTask { task: *task })
    }

    async fn logs(&self, _: &TaskId, _: LogQuery) -> Result<LogStream, RuntimeError> {
        Ok(self
            .logs
            .lock()
            .unwrap()
            .pop_front()
            .unwrap_or_else(|| futures_util::stream::empty().boxed()))
    }

    async fn list_logs(&self) -> Result<Vec<TaskLog>, RuntimeError> {
        Ok(self.retained.lock().unwrap().clone())
    }

    async fn signal(&self, task: &TaskId, _: i32) -> Result<(), RuntimeError> {
        self.write(*task, "signal");
        Ok(())
    }

    async fn stop(&self, task: &TaskId) -> Result<Option<i32>, RuntimeError> {
        self.write(*task, "stop");
        self.check_fault()?;
        self.set_state(
            *task,
            RunState::Exited { code: 143 },
            ContainerAction::Die { code: 143 },
        );
        Ok(Some(143))
    }

    async fn remove(&self, task: &TaskId) -> Result<(), RuntimeError> {
        self.write(*task, "remove");
        let mut unkillable = self.unkillable.lock().unwrap();
        if *unkillable > 0 {
            *unkillable -= 1;
            return Err(RuntimeError::Unkillable {
                task: *task,
                seconds: 10,
            });
        }
        if let Some(found) = self.tasks.lock().unwrap().remove(task) {
            self.container_events
                .emit(ContainerAction::Destroy, &found.launch, &found.prepared);
        }
        Ok(())
    }
}

#[derive(Clone)]
pub struct FakeNetwork {
    journal: Journal,
    held: watch::Sender<bool>,
    broken: Arc<Mutex<Option<&'static str>>>,
    left_out: Arc<Mutex<BTreeSet<u32>>>,
    /// Notified whenever a configuration has been applied to the fake network.
    changed: Arc<Notify>,
}

impl FakeNetwork {
    pub fn new(journal: Journal) -> Self {
        Self {
            journal,
            held: watch::channel(false).0,
            broken: Arc::default(),
            left_out: Arc::default(),
            changed: Arc::default(),
        }
    }

    /// Makes `apply` fail with `reason`, or succeed again with `None`.
    pub fn fail_with(&self, reason: Option<&'static str>) {
        *self.broken.lock().unwrap() = reason;
    }

    /// Marks the task endpoints with these IDs as invalid. The fake network's `apply` then reports that it skipped
    /// them.
    pub fn leave_out(&self, endpoints: &[u32]) {
        *self.left_out.lock().unwrap() = endpoints.iter().copied().collect();
    }

    /// Pauses or resumes the fake network. While `held` is true, calls to `apply` do not return.
    pub fn hold(&self, held: bool) {
        self.held.send_replace(held);
    }

    /// Returns whether the task's namespace was attached before the task started.
    pub fn attached_before_start(&self, task: TaskId) -> bool {
        self.last_before(task, "start")
            .is_some_and(|(attached, _)| attached.contains(&netns(task)))
    }

    /// Returns whether the task was stopped in the correct order. When the runtime's `stop` was called, the task must
    /// have been out of the load balancer but still attached to the network.
    pub fn withdrew_before_stop(&self, task: TaskId) -> bool {
        self.last_before(task, "stop").is_some_and(|(attached, serving)| {
            attached.contains(&netns(task)) && !serving.contains(&netns(task))
        })
    }

    /// Waits until `condition` holds. Panics on timeout.
    pub async fn wait_for(&self, condition: impl Fn(&Self) -> bool) {
        let reached = async {
            while !condition(self) {
                self.changed.notified().await;
            }
        };
        tokio::time::timeout(super::TEST_TIMEOUT, reached)
            .await
            .expect("the network should reach the expected state");
    }

    /// Returns whether the task is a load balancer backend in the most recently applied network configuration.
    pub fn serves(&self, task: TaskId) -> bool {
        let journal = self.journal.lock().unwrap();
        let last = journal.iter().rev().find_map(|entry| match entry {
            Entry::Network { serving, .. } => Some(serving.contains(&netns(task))),
            Entry::Runtime(..) => None,
        });
        last.unwrap_or(false)
    }

    fn last_before(&self, task: TaskId, what: &'static str) -> Option<(Vec<String>, Vec<String>)> {
        let journal = self.journal.lock().unwrap();
        let at = journal
            .iter()
            .position(|entry| *entry == Entry::Runtime(task, what))?;
        journal[..at].iter().rev().find_map(|entry| match entry {
            Entry::Network { attached, serving } => Some((attached.clone(), serving.clone())),
            Entry::Runtime(..) => None,
        })
    }
}

impl NodeNetwork for FakeNetwork {
    async fn apply(&self, view: &DesiredNetwork) -> Result<BTreeSet<u32>, NetworkError> {
        self.held.subscribe().wait_for(|held| !held).await.unwrap();
        if let Some(reason) = *self.broken.lock().unwrap() {
            return Err(NetworkError {
                message: reason.to_owned(),
                endpoints: None,
            });
        }
        let local = view
            .state
            .endpoints
            .iter()
            .filter_map(|(id, endpoint)| match &endpoint.location {
                Location::Local(local) => Some((*id, local.netns.display().to_string())),
                Location::Remote(_) => None,
            });
        let local: Vec<(u32, String)> = local.collect();
        let balanced = |id: &u32| view.state.published.iter().any(|port| port.backends.contains(id));
        let serving = local
            .iter()
            .filter(|(id, _)| balanced(id))
            .map(|(_, netns)| netns.clone())
            .collect();
        let attached = local.into_iter().map(|(_, netns)| netns).collect();
        self.journal
            .lock()
            .unwrap()
            .push(Entry::Network { attached, serving });
        self.changed.notify_one();
        Ok(self.left_out.lock().unwrap().clone())
    }
}
