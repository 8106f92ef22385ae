//! The channels through which other components send events to the agent and observe its state.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_dataplane::ProbeResults;
use mesh_model::assignment::{AssignmentDigest, AssignmentUpdate, ClusterNames, HeldTask, NodeRoleSpec};
use mesh_model::id::TaskId;
use mesh_model::object::Health;
use mesh_route::Routing;
use mesh_runtime::starvation::Starvation;
use mesh_runtime::task::RuntimeEvent;
use tokio::sync::{mpsc, oneshot, watch};

use crate::helpers::tunnel_health::TunnelHealth;
use crate::network::facts::NodeFacts;
use crate::session::outbox::Outbox;
use crate::tasks::listeners::Listening;
use crate::tasks::state_machine::Failure;

/// An input to the agent's event loop.
#[derive(Debug)]
pub enum Event {
    /// A manager sent an update to this node's assignments: the tasks and related cluster state that the node needs.
    Update(AssignmentUpdate),
    /// A request for the tasks that this node has been asked to run.
    GetTasks(oneshot::Sender<Vec<HeldTask>>),
    /// The runtime reported a change in a task's process.
    Runtime(RuntimeEvent),
    /// An operation on a task has finished.
    Done { task: TaskId, outcome: Outcome },
    /// A task's health status has changed. The crate documentation describes how the change reaches the load balancers.
    Health {
        task: TaskId,
        health: Health,
        /// Error message of the failed health check, if any.
        health_error: Option<String>,
    },
    /// The ports on which a task listens have changed, or the time to wait for them has passed.
    Listening { task: TaskId, listening: Listening },
    /// A task is about to be killed because it fills the node's disk. `error` is the message for its status.
    Evicted { task: TaskId, error: String },
    /// A task's image is still being downloaded. `received` counts the bytes that have arrived from other nodes.
    AwaitsImage { task: TaskId, received: u64 },
    /// The timeout for removing a stopping task from the load balancers of all nodes has expired.
    DeregistrationTimeout { task: TaskId },
    /// The local tasks of a service have finished the requests to these removed routes.
    RoutesDrained(Arc<Routing>),
    /// A request to start a sandbox: a helper task that provides the network namespace for a standalone container. The
    /// task is not reported to the managers.
    Sandbox {
        task: TaskId,
        /// Name of the standalone container.
        container: String,
        /// Channel on which the agent reports that the task is running or has failed.
        started: oneshot::Sender<Result<(), Failure>>,
    },
    /// A request for this node's current local settings, such as its uplinks and resolver configuration.
    Facts(oneshot::Sender<NodeFacts>),
    /// The node's local settings, such as its uplinks or resolver configuration, have changed.
    Node(Box<NodeFacts>),
    /// The results of the node-to-node liveness probes have changed.
    Probed(ProbeResults),
    /// The results of the checks through the tunnels have changed.
    Tunnels(TunnelHealth),
    /// A request to stop every service task, and to start no new tasks, because the host is shutting down.
    HostShutdown {
        /// Whether to wait for the other nodes to deregister the tasks, which requires a session with a manager.
        deregister: bool,
        /// Channel on which the agent reports that the tasks are removed and their final states are saved.
        stopped: oneshot::Sender<()>,
    },
    /// A request that the agent check again whether any task can proceed. The event carries no new information.
    Reconcile,
    /// A check that the agent's event loop is still running. The loop replies immediately on the enclosed channel.
    Ping(oneshot::Sender<()>),
    /// The timeout for writing the agent's state to disk has expired.
    SaveTimedOut,
    /// Writing the agent's state to disk has finished, successfully or not.
    Saved,
    /// Writing the agent's state to disk failed earlier, and should now be retried.
    RetrySave,
    /// A request for the version and digest of the agent's assignments. The reply is `None` before the first update.
    GetDigest(oneshot::Sender<Option<AssignmentDigest>>),
    /// A request for what decides the lifetime of anonymous volumes: the existing services, and the length of a task
    /// history. The reply is `None` before the first update.
    GetRetention(oneshot::Sender<Option<(Arc<ClusterNames>, u64)>>),
    /// The network reconciler has applied one version (`generation`) of the node's desired network state. Some parts
    /// may have failed.
    Applied {
        generation: u64,
        /// IDs of the endpoints that could not be created.
        failed: BTreeSet<u32>,
        /// Whether this generation was applied without any error, including the update of the DNS table.
        complete: bool,
    },
    /// Applying the node's desired network state has failed at least twice in a row. The network reconciler keeps
    /// retrying.
    ApplyFailed { generation: u64, reason: String },
}

/// The result of an operation on a task.
#[derive(Debug)]
pub enum Outcome {
    /// The task's network namespace and file system have been created.
    Prepared(mesh_runtime::task::PreparedTask),
    /// The process has started with this PID.
    Started(u32),
    /// The task's connections have closed, or draining has timed out or was cancelled.
    Drained,
    /// The process has stopped, with this exit code if it is known.
    Stopped {
        code: Option<i32>,
        /// The message for the task's status if the task had to be killed.
        error: Option<String>,
    },
    /// All TCP data that the task sent has been acknowledged, or waiting for the acknowledgements has timed out.
    Flushed,
    /// The task has been removed from the runtime.
    Removed,
    Failed(Failure),
    /// The backoff delay of a failed task operation has elapsed, so the operation can be retried. It had failed because
    /// the node was short of a resource.
    Retry,
    /// The task was asked to stop before its image had been downloaded.
    Cancelled,
}

/// Counters that the agent publishes to the rest of the daemon.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentState {
    /// Number of tasks with a running process.
    pub running: usize,
    /// Number of tasks that have not been removed from the runtime yet.
    pub present: usize,
    /// Number of times that the agent has computed the node's network state and DNS table.
    pub network_rebuilds: u64,
    /// The prepared tasks of first replicas that have anonymous volumes, which the managers may keep.
    pub with_anonymous_volumes: Vec<TaskId>,
}

/// The channels to and from an agent.
///
/// The handle is created before the agent, so that the node can connect to a manager while the agent is still starting.
/// Events are queued in the [`Inbox`] until the agent has started.
#[derive(Debug, Clone)]
pub struct AgentHandle {
    /// Sender for the agent's event queue.
    pub events: mpsc::UnboundedSender<Event>,
    /// Pending reports for the managers.
    pub outbox: Outbox,
    /// The agent's current counters.
    pub state: watch::Receiver<AgentState>,
    /// The node's desired role and the cluster's root certificates, as last sent by the managers. `None` until this
    /// daemon has received an assignment update.
    pub role_spec: watch::Receiver<Option<NodeRoleSpec>>,
    /// The node's shortage of CPU or memory, which the health checks consult.
    pub starvation: Starvation,
}

impl AgentHandle {
    /// Waits until the agent's event loop responds, or has ended.
    pub async fn ping(&self) {
        let (reply, response) = oneshot::channel();
        drop(self.events.send(Event::Ping(reply)));
        let _has_ended = response.await;
    }
}

/// The agent's side of the channels of an [`AgentHandle`].
#[derive(Debug)]
pub struct Inbox {
    pub(super) handle: AgentHandle,
    pub(super) events: mpsc::UnboundedReceiver<Event>,
    pub(super) state: watch::Sender<AgentState>,
    pub(super) role_spec: watch::Sender<Option<NodeRoleSpec>>,
}

impl Inbox {
    /// Returns a sender for the agent's event queue. It can be used before the agent has started.
    pub fn events(&self) -> mpsc::UnboundedSender<Event> {
        self.handle.events.clone()
    }

    /// Returns [`AgentHandle::starvation`], whose monitor the caller runs.
    pub fn starvation(&self) -> Starvation {
        self.handle.starvation.clone()
    }
}

/// Creates the channels of an agent. Pass the [`Inbox`] to [`crate::agent::start`].
pub fn channel() -> (AgentHandle, Inbox) {
    let (sender, events) = mpsc::unbounded_channel();
    let (state, state_of) = watch::channel(AgentState::default());
    let (role_spec, role_spec_seen) = watch::channel(None);
    let handle = AgentHandle {
        events: sender,
        outbox: Outbox::default(),
        state: state_of,
        role_spec: role_spec_seen,
        starvation: Starvation::default(),
    };
    (
        handle.clone(),
        Inbox {
            handle,
            events,
            state,
            role_spec,
        },
    )
}
