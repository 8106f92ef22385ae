//! The lifecycle of a task: its states, its reported status, its health and its graceful shutdown.

use std::collections::BTreeSet;
use std::time::Duration;

use minicbor::{Decode, Encode};

use super::{LocalData, Startup};
use crate::time::Timestamp;

/// The lifecycle state of a task. States only advance, and their numeric values match Swarm's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[repr(u16)]
pub enum TaskState {
    /// An orchestrator has created the task.
    #[n(0)]
    New = 0,
    /// The task has its addresses and is waiting to be scheduled.
    #[n(1)]
    Pending = 64,
    /// The scheduler has assigned the task to a node.
    #[n(2)]
    Assigned = 192,
    /// The node's agent has accepted the task.
    #[n(3)]
    Accepted = 256,
    /// The agent is preparing the task's image, file system and network.
    #[n(4)]
    Preparing = 320,
    /// The task is prepared and can be started.
    #[n(5)]
    Ready = 384,
    /// The task is starting.
    #[n(6)]
    Starting = 448,
    /// The task is running, and has passed its health check if it has one.
    #[n(7)]
    Running = 512,
    /// The task exited successfully.
    #[n(8)]
    Complete = 576,
    /// The task was stopped on request, or was [interrupted](TaskStatus::is_interrupted).
    #[n(9)]
    Shutdown = 640,
    /// The task ended with an error.
    #[n(10)]
    Failed = 704,
    /// The node rejected the task.
    #[n(11)]
    Rejected = 768,
    /// The task should be stopped and deleted. This is only used as a desired state.
    #[n(12)]
    Remove = 800,
    /// The managers have given up on the task, because its node has left, was removed or has been down for 24 hours.
    #[n(13)]
    Orphaned = 832,
}

/// The observed status of a task, normally as last reported by its agent.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TaskStatus {
    #[n(0)]
    pub state: TaskState,
    /// The time of the observation, by the clock of the node that made it.
    #[n(1)]
    pub timestamp: Timestamp,
    /// A description of the current state for users.
    #[n(2)]
    pub message: String,
    /// The error message, or empty if there is no error.
    #[n(3)]
    pub err: String,
    /// The status of the task's container, or `None` until the container has been prepared.
    #[n(4)]
    pub container: Option<ContainerStatus>,
    /// The reason for the state, and the kind of `err`. `None` for other errors, such as those of a runtime, which can
    /// quote confidential settings.
    #[n(5)]
    pub cause: Option<TaskCause>,
}

/// The reason for a task's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum TaskCause {
    /// The task waits for its image. This is reported as an error because Docker's CLI shows no other text of a status.
    #[n(0)]
    Downloading,
    /// The managers cannot place the task, or have given up on it.
    #[n(1)]
    Orchestration,
    /// The task's process has ended although the managers wanted it to run. The state `Failed` blames the program, and
    /// `Shutdown` an [interruption](TaskStatus::is_interrupted).
    #[n(2)]
    Exited,
    /// The task has failed its health check, whose output the message quotes.
    #[n(3)]
    Unhealthy,
    /// The task has not stopped within its grace period.
    #[n(4)]
    Killed,
}

impl TaskStatus {
    /// Returns whether `err` describes a problem, as opposed to progress.
    pub fn has_error(&self) -> bool {
        let awaits_port = self.state == TaskState::Starting && matches!(self.startup(), Startup::Awaiting(_));
        !self.err.is_empty() && self.cause != Some(TaskCause::Downloading) && !awaits_port
    }

    /// Returns whether the task completed, failed or was rejected, as opposed to being shut down.
    pub fn has_ended_by_itself(&self) -> bool {
        matches!(
            self.state,
            TaskState::Complete | TaskState::Failed | TaskState::Rejected
        )
    }

    /// Returns whether the task has ended without a request from the managers and without a fault of its program. Its
    /// machine has lost it, or the Docker Engine or the restore of a volume has stopped it.
    pub fn is_interrupted(&self) -> bool {
        self.state == TaskState::Shutdown && self.cause == Some(TaskCause::Exited)
    }

    /// Converts a status that an agent of release 0.4.0 may have sent. That release reports a task that its machine has
    /// lost as `Failed`, and only its fixed message distinguishes the report from a crash.
    pub fn convert_from_version_4(&mut self) {
        if self.state == TaskState::Failed && self.cause == Some(TaskCause::Exited) && self.message == "lost"
        {
            self.state = TaskState::Shutdown;
        }
    }

    /// Returns [`ContainerStatus::restarts`], or 0 if the task has no container.
    pub fn restarts(&self) -> u32 {
        self.container.as_ref().map_or(0, |container| container.restarts)
    }

    pub fn startup(&self) -> Startup {
        self.container
            .as_ref()
            .map_or(Startup::Done, |container| container.startup)
    }
}

/// The status of a task's container and main process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ContainerStatus {
    /// The container ID, 64 hexadecimal digits.
    #[n(0)]
    pub container_id: String,
    /// The process ID on the node, or 0 if no process is running.
    #[n(1)]
    pub pid: u32,
    /// The exit code, once the process has ended. It is 128 plus the signal number if a signal killed the process.
    #[n(2)]
    pub exit_code: Option<i32>,
    /// The result of the task's health checks.
    #[n(3)]
    pub health: Health,
    #[cbor(n(4), skip_if = "mesh_encoding::is_default")]
    pub local_data: LocalData,
    /// The TCP ports on which the task was last seen to listen, except on a loopback address. They outlast the process.
    #[cbor(n(5), skip_if = "mesh_encoding::is_default")]
    pub listening: BTreeSet<u16>,
    #[cbor(n(6), skip_if = "mesh_encoding::is_default")]
    pub startup: Startup,
    /// Number of times that the node has restarted the task while it had no manager.
    #[cbor(n(7), skip_if = "mesh_encoding::is_default")]
    pub restarts: u32,
}

/// The health of a task according to its health checks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub enum Health {
    /// The task has no health check.
    #[default]
    #[n(0)]
    None,
    /// No health check has succeeded yet.
    #[n(1)]
    Starting,
    /// The last health check succeeded.
    #[n(2)]
    Healthy,
    /// The last health check failed, but the retry limit has not been reached. The agent also reports this state if the
    /// task's process has ended with an exit code that is not known yet. The task receives new flows only while
    /// its process runs and its service has no healthy task.
    #[n(3)]
    Failing,
    /// Too many consecutive health checks failed. The task is about to be stopped.
    #[n(4)]
    Unhealthy,
    /// The task's host is shutting down. The agent reports this state instead of the health check result, so that the
    /// leader deregisters the task from the load balancers and replaces it.
    #[n(5)]
    Stopping,
}

impl Health {
    /// Returns whether a task in this state may receive new flows.
    ///
    /// The dispatcher uses this to set [`EndpointView::active`](crate::assignment::EndpointView::active), which adds or
    /// removes the backend on the other nodes.
    pub fn serves(self) -> bool {
        matches!(self, Self::None | Self::Healthy)
    }

    /// Returns the lowercase name of the state, or an empty string if there is no health check. The names are Docker's,
    /// except for `failing` and `stopping`, which Docker does not have.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Failing => "failing",
            Self::Unhealthy => "unhealthy",
            Self::Stopping => "stopping",
        }
    }
}

/// The state of a task's graceful shutdown.
///
/// The task is first deregistered from all load balancers and from DNS. Its connections then get time to drain, and
/// finally it is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct TaskDeparture {
    /// Maximum time for open connections to finish, counted from the task's removal from the load balancers.
    #[n(0)]
    pub drain: Duration,
    /// Whether the leader has stopped waiting for nodes to remove the task from their load balancers and DNS. The
    /// leader waits, up to a deadline, for the nodes that can send traffic to the task. It skips nodes that are down or
    /// unresponsive, or that have missed too many deadlines.
    #[n(1)]
    pub deregistered: bool,
}

impl TaskState {
    /// All states in ascending order.
    pub const ALL: [Self; 14] = [
        Self::New,
        Self::Pending,
        Self::Assigned,
        Self::Accepted,
        Self::Preparing,
        Self::Ready,
        Self::Starting,
        Self::Running,
        Self::Complete,
        Self::Shutdown,
        Self::Failed,
        Self::Rejected,
        Self::Remove,
        Self::Orphaned,
    ];

    /// Returns whether the task has ended (`Complete` or later). An ended task holds no addresses, ports or resources.
    pub fn is_final(self) -> bool {
        self > Self::Running
    }

    /// Returns the lowercase name that the API uses for the state.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Accepted => "accepted",
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Remove => "remove",
            Self::Orphaned => "orphaned",
        }
    }
}

impl std::fmt::Display for TaskState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}
