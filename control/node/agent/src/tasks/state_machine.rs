//! The lifecycle of a task as a pure state machine. [`next`] returns one step for a task's observed state. The agent
//! performs the step, records the result and calls [`next`] again.
//!
//! Invariants:
//!
//! - A task's state only moves forward. A restart without a manager (`agent/local_restart.rs`) replaces the whole [`TaskRun`].
//! - The process starts only after the task is attached to the node's network.
//! - In a graceful shutdown, the task is removed from every node's load balancers and drained before it is signalled.
//! - A task with a health check becomes `Running` only after the check has passed.
//! - A replacement without a health check becomes `Running` only when its [`Startup`] awaits no required port.

use mesh_model::object::{ContainerStatus, Health, Startup, TaskCause, TaskDeparture, TaskState};
use mesh_runtime::error::Origin;
use mesh_runtime::health::HealthCheck;
use mesh_runtime::task::{PreparedTask, RunState};

use crate::tasks::listeners::Listening;

/// Exit code of a process killed by SIGKILL. It is also assumed for a process whose exit code is unknown.
pub const KILLED: i32 = 137;

/// A task's desired state, reduced to the cases that the agent distinguishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wanted {
    /// The task should be prepared but not started.
    Ready,
    Running,
    /// The task should be stopped, and its final status reported.
    Stopped,
    /// The task is no longer assigned to this node. The agent should stop the task and then delete its record of the
    /// task.
    Gone,
}

impl Wanted {
    /// Converts a task's desired state, as set by the managers, into the agent's target state for the task. `Remove`
    /// maps to `Stopped` instead of `Gone`, so that the agent keeps the task until the managers have received its final
    /// status.
    pub fn of(desired: TaskState) -> Self {
        match desired {
            state if state > TaskState::Running && state != TaskState::Complete => Self::Stopped,
            state if state >= TaskState::Starting => Self::Running,
            _ => Self::Ready,
        }
    }
}

/// The state of a task's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Process {
    /// The process has not been started.
    None,
    Running {
        pid: u32,
    },
    /// The process has ended, but its exit code is not known yet.
    Gone,
    Exited {
        code: i32,
    },
}

impl Process {
    pub(crate) fn has_ended(self) -> bool {
        matches!(self, Self::Gone | Self::Exited { .. })
    }
}

/// The state of a task's endpoints, which are its interfaces on the cluster networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndpointPhase {
    /// The task has no network interfaces.
    Detached,
    /// The task has network interfaces. It receives new flows once the managers mark it as active.
    Attached,
    /// The task still has network interfaces, but receives no new flows.
    Draining,
}

/// The progress of a task's graceful shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeparturePhase {
    /// No graceful shutdown is in progress. The task either keeps running or is stopped without draining its
    /// connections.
    None,
    /// The task is being removed from the load balancers. Other nodes may still send new flows to it.
    Deregistering,
    /// No node sends new flows to the task, and its existing connections are given time to close.
    Draining,
    /// The task's connections have closed, or draining has timed out.
    Drained,
}

impl DeparturePhase {
    /// Returns the phase of a task's graceful shutdown, based on the progress that the managers report. `departure` is
    /// `None` if no graceful shutdown is in progress.
    pub fn of(departure: Option<TaskDeparture>) -> Self {
        match departure {
            None => Self::None,
            Some(TaskDeparture {
                deregistered: false, ..
            }) => Self::Deregistering,
            Some(TaskDeparture {
                deregistered: true, ..
            }) => Self::Draining,
        }
    }
}

/// An asynchronous operation on a task. At most one runs per task at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Create the task's network namespace and file system.
    Prepare,
    /// Start the process.
    Start,
    /// Wait until inbound connections have closed or the drain deadline has passed.
    Drain,
    /// Stop the process.
    Stop,
    /// Wait until the remote ends of the task's TCP connections have acknowledged the data that its process sent before
    /// exiting.
    Flush,
    /// Remove the task from the runtime.
    Remove,
}

/// An error that ends a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Message for the task's status.
    pub error: String,
    /// The party at fault: the spec, the task or the node.
    pub origin: Origin,
}

/// An event outside a task's program that ends the task. The exit status of such a task means nothing, because many
/// programs exit with status 0 on SIGTERM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Interruption {
    /// The Docker Engine or the restore of a volume has stopped the task.
    Runtime,
    /// The agent kills the task for filling the node's disk.
    Eviction {
        /// Message for the task's status.
        error: String,
    },
    /// The task was found ended and without its network namespace, as after a power cut.
    Lost,
    /// The agent stops the task because the host is shutting down.
    HostShutdown,
}

impl Interruption {
    /// Returns the final report of an interrupted task. The state `Shutdown` tells the managers that the program has not
    /// failed. `until_exit` is [`TaskRun::until_exit`].
    pub fn report(&self, until_exit: bool) -> Report {
        let shutdown = |message, err: &str, cause| Report {
            state: TaskState::Shutdown,
            message,
            err: err.to_owned(),
            cause,
        };
        match self {
            Self::Runtime => shutdown(
                "stopped by the Docker Engine or for the restore of a volume",
                "",
                Some(TaskCause::Exited),
            ),
            Self::Eviction { error } if until_exit => shutdown("started", error, None),
            Self::Eviction { error } => Report {
                state: TaskState::Failed,
                ..shutdown("started", error, None)
            },
            Self::Lost => shutdown(
                "lost",
                "the task was lost, probably because its node lost power or was reset",
                Some(TaskCause::Exited),
            ),
            Self::HostShutdown => shutdown("host shutdown", "", None),
        }
    }

    /// Returns the rank that decides which of two interruptions of one task is reported. The higher rank wins.
    fn precedence(&self) -> u8 {
        match self {
            Self::Runtime => 0,
            Self::Eviction { .. } => 1,
            Self::Lost => 2,
            Self::HostShutdown => 3,
        }
    }
}

/// The desired and observed state of a task, which is the input to [`next`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the flags are independent of each other"
)]
pub struct TaskRun {
    /// The task's desired state.
    pub wanted: Wanted,
    /// State that was last reported to the managers.
    pub state: TaskState,
    /// Whether the task is waiting for the managers to resend its secrets and configs after a daemon restart.
    pub awaits_secrets_and_configs: bool,
    /// The task's namespace and container, once it has been prepared.
    pub prepared: Option<PreparedTask>,
    pub process: Process,
    /// Current health status.
    pub health: Health,
    /// Error message of the last failed health check. Empty while the check passes. `mark_process_gone` also uses this
    /// field to report that the process has exited and that the exit code is not known yet.
    pub health_error: String,
    pub listening: Listening,
    /// The message that reports a kill at the end of the grace period, if there was one.
    pub stop_error: Option<String>,
    /// Whether the process was killed for exceeding its memory limit.
    pub out_of_memory: bool,
    /// The event outside the task's program that ends the task, if any. [`Self::interrupt`] sets it.
    pub ended_by: Option<Interruption>,
    /// Desired state of the task's endpoints.
    pub endpoint_phase: EndpointPhase,
    /// Whether the agent has finished applying `endpoint_phase` to the node's network. For `Draining` and `Detached`, a
    /// failed attempt counts too.
    pub settled: bool,
    /// Current phase of the task's graceful shutdown.
    pub departure: DeparturePhase,
    /// Whether `Operation::Flush` has finished. That operation waits for peers to acknowledge the TCP data that the
    /// process sent before it exited. The wait ends after `FLUSH_TIMEOUT`, and is skipped for tasks on the host
    /// network.
    pub flushed: bool,
    /// The operation that the agent is currently performing on the task, if any.
    pub busy: Option<Operation>,
    /// Error that ends the task, if any.
    pub failure: Option<Failure>,
    /// Whether the task has been removed from the runtime.
    pub removed: bool,
    /// Number of restarts without a manager.
    pub restarts: u32,
    /// Whether the task has the label [`UNTIL_EXIT`](mesh_model::label::UNTIL_EXIT).
    pub until_exit: bool,
}

/// The next action for a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Do nothing until the next event.
    Wait,
    /// Move the task to a new state and report it.
    Report(Report),
    /// Start this operation.
    Run(Operation),
    /// Change the state of the task's endpoints.
    Place(EndpointPhase),
    /// Drop the agent's record of the task.
    Forget,
}

/// A state transition to report to the managers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub state: TaskState,
    /// Short status message, such as `started`.
    pub message: &'static str,
    /// Error message, or an empty string.
    pub err: String,
    pub cause: Option<TaskCause>,
}

impl TaskRun {
    /// Returns the initial state of a newly assigned task.
    pub fn new(wanted: Wanted) -> Self {
        Self {
            wanted,
            state: TaskState::Assigned,
            awaits_secrets_and_configs: false,
            prepared: None,
            process: Process::None,
            health: Health::None,
            health_error: String::new(),
            listening: Listening::default(),
            stop_error: None,
            out_of_memory: false,
            ended_by: None,
            endpoint_phase: EndpointPhase::Detached,
            settled: true,
            departure: DeparturePhase::None,
            flushed: false,
            busy: None,
            failure: None,
            removed: false,
            restarts: 0,
            until_exit: false,
        }
    }

    /// Records `interruption`, unless an interruption with a higher precedence has been recorded.
    pub fn interrupt(&mut self, interruption: Interruption) {
        let earlier = self.ended_by.take().into_iter();
        self.ended_by = earlier.chain([interruption]).max_by_key(Interruption::precedence);
    }

    /// Records that the task's process has ended and that its exit code is not known yet. Also sets `health_error` to a
    /// message that reports the exit, unless the task is already unhealthy.
    pub fn mark_process_gone(&mut self) {
        self.process = Process::Gone;
        if self.health != Health::Unhealthy {
            "the process has exited; its exit code is not known yet".clone_into(&mut self.health_error);
        }
    }

    /// Restores a task after a daemon restart. `state` is the task's last known state, and `found` is the runtime's
    /// record of the task, if there is one.
    pub fn adopted(wanted: Wanted, state: TaskState, found: Option<(PreparedTask, RunState)>) -> Self {
        let mut run = Self {
            state,
            ..Self::new(wanted)
        };
        let started = state >= TaskState::Starting;
        if let Some((prepared, process)) = found {
            run.set_prepared(prepared);
            run.process = match process {
                RunState::Running { pid } => Process::Running { pid },
                RunState::Exited { code } => Process::Exited { code },
                RunState::Prepared if state >= TaskState::Running => Process::Exited { code: KILLED },
                RunState::Prepared => Process::None,
            };
            if !is_final(state) {
                run.endpoint_phase = EndpointPhase::Attached;
                run.settled = false;
            }
        } else if started {
            run.process = Process::Exited { code: KILLED };
            run.removed = true;
            run.interrupt(Interruption::Lost);
        }
        run
    }

    /// Records that the task has been prepared, and initializes its health status.
    pub fn set_prepared(&mut self, prepared: PreparedTask) {
        self.health = if prepared.health.is_some() {
            Health::Starting
        } else {
            Health::None
        };
        self.prepared = Some(prepared);
    }

    /// Returns the health check that should be running now. Returns `None` if the task has none, is not running, is
    /// stopping, or is already unhealthy.
    pub fn check(&self) -> Option<&HealthCheck> {
        let runs = matches!(self.process, Process::Running { .. }) && !is_final(self.state);
        let matters = self.wanted < Wanted::Stopped && self.health != Health::Unhealthy;
        self.prepared
            .as_ref()?
            .health
            .as_ref()
            .filter(|_| runs && matters)
    }

    /// Returns whether the task may receive new flows, based only on this node's state. Returns `false` as soon as one
    /// health check fails.
    pub fn serves(&self) -> bool {
        self.endpoint_phase == EndpointPhase::Attached && !self.process.has_ended() && self.health.serves()
    }

    /// Returns whether only its health check keeps the task from serving, and the check can still pass.
    pub fn is_failing(&self) -> bool {
        self.endpoint_phase == EndpointPhase::Attached
            && !self.process.has_ended()
            && matches!(self.health, Health::Starting | Health::Failing)
    }

    /// Returns the reason why the agent stops the task and reports it as failed, if there is one.
    fn defect(&self) -> Option<String> {
        if let Startup::Overdue(port) = self.listening.startup {
            return Some(format!(
                "did not listen on port {port} in time; make the program listen on 0.0.0.0:{port}, or raise the \
                 container label mesh.start-grace"
            ));
        }
        (self.health == Health::Unhealthy).then(|| format!("unhealthy container ({})", self.health_error))
    }

    /// Returns the container status to report, or `None` if the task has not been prepared.
    pub fn container(&self) -> Option<ContainerStatus> {
        let PreparedTask {
            container_id,
            local_data,
            ..
        } = self.prepared.as_ref()?;
        let (pid, exit_code) = match self.process {
            Process::None | Process::Gone => (0, None),
            Process::Running { pid } => (pid, None),
            Process::Exited { code } => (0, Some(code)),
        };
        let health = match self.process {
            Process::Gone => Health::Failing,
            Process::Running { .. } if self.ended_by == Some(Interruption::HostShutdown) => Health::Stopping,
            _ => self.health,
        };
        Some(ContainerStatus {
            container_id: container_id.clone(),
            pid,
            exit_code,
            health,
            local_data: *local_data,
            listening: self.listening.ports.clone(),
            startup: self.listening.startup,
            restarts: self.restarts,
        })
    }
}

/// Returns whether `state` is a terminal state.
pub fn is_final(state: TaskState) -> bool {
    state > TaskState::Running
}

/// Returns the next step for a task.
pub fn next(run: &TaskRun) -> Step {
    if run.busy.is_some() {
        return Step::Wait;
    }
    if is_final(run.state) {
        return clean_up(run);
    }
    if let Some(failure) = &run.failure {
        let (state, message) = match failure.origin {
            Origin::Spec => (TaskState::Rejected, "failed"),
            // The node could not start the task. Report `Shutdown` even though the managers did not request it, so that
            // they reschedule the task on another node.
            Origin::Node if run.process == Process::None => (
                TaskState::Shutdown,
                "the node could not start the task; the task was shut down so that it can be rescheduled",
            ),
            Origin::Task | Origin::Node => (TaskState::Failed, "failed"),
        };
        return report(state, message, failure.error.clone());
    }
    if run.wanted >= Wanted::Stopped {
        return shut_down(run);
    }
    if run.defect().is_some() && matches!(run.process, Process::Running { .. }) {
        return ensure_endpoint_phase(run, EndpointPhase::Draining).unwrap_or(Step::Run(Operation::Stop));
    }
    match run.state {
        TaskState::New | TaskState::Pending | TaskState::Assigned => {
            report_state(TaskState::Accepted, "accepted")
        }
        TaskState::Accepted => report_state(TaskState::Preparing, "preparing"),
        TaskState::Preparing => {
            prepare_and_attach(run).unwrap_or_else(|| report_state(TaskState::Ready, "prepared"))
        }
        TaskState::Ready => prepare_and_attach(run).unwrap_or_else(|| wait_for_start(run)),
        TaskState::Starting => prepare_and_attach(run).unwrap_or_else(|| start(run)),
        _ => watch(run),
    }
}

fn report(state: TaskState, message: &'static str, err: String) -> Step {
    Step::Report(Report {
        state,
        message,
        err,
        cause: None,
    })
}

fn report_state(state: TaskState, message: &'static str) -> Step {
    report(state, message, String::new())
}

/// Returns the next step to prepare the task and attach it to the network. Returns `None` once the task is prepared and
/// attached, or if its process has ended.
fn prepare_and_attach(run: &TaskRun) -> Option<Step> {
    if run.process.has_ended() {
        None
    } else if run.prepared.is_none() {
        Some(if run.awaits_secrets_and_configs {
            Step::Wait
        } else {
            Step::Run(Operation::Prepare)
        })
    } else {
        ensure_endpoint_phase(run, EndpointPhase::Attached)
    }
}

/// Returns the next step to bring the task's network interfaces into the state `endpoint_phase`. Returns `None` once
/// the agent's network reconciler has applied that state. For `Draining` and `Detached`, also returns `None` if the
/// reconciler has tried and failed.
fn ensure_endpoint_phase(run: &TaskRun, endpoint_phase: EndpointPhase) -> Option<Step> {
    if run.endpoint_phase != endpoint_phase {
        Some(Step::Place(endpoint_phase))
    } else if !run.settled {
        Some(Step::Wait)
    } else {
        None
    }
}

fn wait_for_start(run: &TaskRun) -> Step {
    if run.wanted == Wanted::Running {
        report_state(TaskState::Starting, "starting")
    } else {
        Step::Wait
    }
}

fn start(run: &TaskRun) -> Step {
    match run.process {
        Process::None => Step::Run(Operation::Start),
        Process::Running { .. } if matches!(run.listening.startup, Startup::Awaiting(_)) => Step::Wait,
        Process::Running { .. } if run.health.serves() => report_state(TaskState::Running, "started"),
        Process::Running { .. } | Process::Gone => Step::Wait,
        Process::Exited { code } => ended(run, code),
    }
}

fn watch(run: &TaskRun) -> Step {
    match run.process {
        Process::Exited { code } => ended(run, code),
        // Ensure that the running task is attached to the network. It may need to be reattached after a daemon restart.
        _ => ensure_endpoint_phase(run, EndpointPhase::Attached).unwrap_or(Step::Wait),
    }
}

/// Returns the final report for a process that has ended although the managers did not request that.
fn ended(run: &TaskRun, code: i32) -> Step {
    let interruption = run.ended_by.as_ref().filter(|interruption| match interruption {
        // The process may have exited by itself before the signal arrived.
        Interruption::Eviction { .. } => code == KILLED,
        // The runtime also sees an interruption when the agent itself stops a defective task.
        Interruption::Runtime => run.defect().is_none(),
        Interruption::Lost | Interruption::HostShutdown => true,
    });
    if let Some(interruption) = interruption {
        return Step::Report(interruption.report(run.until_exit));
    }
    let err = match (code, run.defect()) {
        (0, None) => return report_state(TaskState::Complete, "finished"),
        (0, Some(why)) => format!("task: {why}"),
        (_, None) if run.out_of_memory => {
            format!("task: non-zero exit ({code}): out of memory; consider raising --limit-memory")
        }
        (_, None) => format!("task: non-zero exit ({code})"),
        (_, Some(why)) => format!("task: non-zero exit ({code}): {why}"),
    };
    let cause = if run.health == Health::Unhealthy {
        TaskCause::Unhealthy
    } else {
        TaskCause::Exited
    };
    Step::Report(Report {
        state: TaskState::Failed,
        message: "started",
        err,
        cause: Some(cause),
    })
}

/// Returns the next step of a graceful shutdown. The task keeps serving until the other nodes have removed it from
/// their load balancers. The remaining steps are to drain its connections, stop its process, wait until its TCP data is
/// acknowledged, and report its final state.
fn shut_down(run: &TaskRun) -> Step {
    match run.process {
        Process::Running { .. } if run.departure == DeparturePhase::Deregistering => Step::Wait,
        Process::Running { .. } => {
            ensure_endpoint_phase(run, EndpointPhase::Draining).unwrap_or_else(|| stop(run))
        }
        Process::Gone | Process::Exited { .. } if has_to_flush(run) => Step::Run(Operation::Flush),
        Process::None | Process::Gone | Process::Exited { .. } => {
            let message = match &run.ended_by {
                Some(shutdown @ Interruption::HostShutdown) => shutdown.report(run.until_exit).message,
                _ => "shutdown",
            };
            Step::Report(Report {
                state: TaskState::Shutdown,
                message,
                err: run.stop_error.clone().unwrap_or_default(),
                cause: run.stop_error.is_some().then_some(TaskCause::Killed),
            })
        }
    }
}

fn stop(run: &TaskRun) -> Step {
    Step::Run(if run.departure == DeparturePhase::Draining {
        Operation::Drain
    } else {
        Operation::Stop
    })
}

/// Returns whether the task's process has exited but may have left unacknowledged TCP data. The kernel can retransmit
/// that data only while the task is attached to the network.
fn has_to_flush(run: &TaskRun) -> bool {
    run.process.has_ended()
        && !run.flushed
        && run.prepared.is_some()
        && run.endpoint_phase != EndpointPhase::Detached
}

/// Returns the next cleanup step for a task in a terminal state. The steps are, in order:
///
/// 1. Wait until the task's TCP data has been acknowledged.
/// 2. Detach the task from the network.
/// 3. Remove the task from the runtime.
/// 4. Drop the agent's record of the task, once the task is no longer assigned to this node.
fn clean_up(run: &TaskRun) -> Step {
    if has_to_flush(run) {
        Step::Run(Operation::Flush)
    } else if let Some(step) = ensure_endpoint_phase(run, EndpointPhase::Detached) {
        step
    } else if !run.removed {
        Step::Run(Operation::Remove)
    } else if run.wanted == Wanted::Gone {
        Step::Forget
    } else {
        Step::Wait
    }
}

#[cfg(test)]
mod tests;
