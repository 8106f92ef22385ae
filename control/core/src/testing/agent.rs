//! A fake agent that runs no processes and advances its tasks' states on virtual time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mesh_model::assignment::{
    AssignmentDigest, AssignmentSet, AssignmentUpdate, EndpointView, GapError, HeldTask,
};
use mesh_model::id::TaskId;
use mesh_model::object::{
    ContainerStatus, EndpointId, Health, LocalData, Task, TaskCause, TaskState, TaskStatus,
};
use mesh_model::time::Timestamp;

use super::Disk;

/// The simulated behaviour of a fake agent's tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Behaviour {
    /// Time that each state transition takes while a task starts, including a simulated startup failure.
    pub step: Duration,
    /// Time from the stop signal until the task has stopped.
    pub stop: Duration,
    /// Time for which a stopping task's connections stay open after the task has been removed from the load balancers.
    /// The task then receives its stop signal. If the task's drain timeout is shorter, that timeout applies instead.
    pub linger: Duration,
    /// How long a task runs before it exits on its own, and the state in which it then ends. If `None`, the task runs
    /// until it is stopped.
    pub ends: Option<(Duration, TaskState)>,
    /// A startup failure to simulate, as (last state before the failure, final state). The last state before the
    /// failure must precede `Running`.
    pub breaks: Option<(TaskState, TaskState)>,
    /// The mounts that a started task reports.
    pub local_data: Option<LocalData>,
}

impl Default for Behaviour {
    fn default() -> Self {
        Self {
            step: Duration::from_millis(5),
            stop: Duration::from_millis(20),
            linger: Duration::ZERO,
            ends: None,
            breaks: None,
            local_data: None,
        }
    }
}

/// Maximum time that a stopping task waits for confirmation that it was removed from the load balancers. After this
/// time it gets its stop signal anyway.
const DEREGISTRATION_TIMEOUT: Duration = Duration::from_secs(15);

/// A fake node agent for tests. It keeps its assignments and task states when it reconnects to the leader.
#[derive(Debug, Clone, Default)]
pub struct FakeAgent {
    /// The default behaviour of the agent's tasks.
    pub behaviour: Behaviour,
    /// Behaviour overrides, keyed by image reference.
    pub images: BTreeMap<String, Behaviour>,
    pub disk: Disk,
    set: AssignmentSet,
    version: u64,
    states: BTreeMap<TaskId, TaskStatus>,
    /// Tasks whose latest status has not been reported yet.
    unreported: BTreeSet<TaskId>,
    /// Task status reports that were sent in this session and that the leader has not acknowledged, with their sequence
    /// numbers.
    unacknowledged: VecDeque<(u64, Vec<(TaskId, TaskState)>)>,
    /// Sequence number of the last task status report sent in this session.
    number: u64,
    due: BTreeSet<(Timestamp, TaskId, TaskState)>,
    /// The time at which each stopping task gets its stop signal.
    signals: BTreeMap<TaskId, Timestamp>,
    /// Tasks that got their stop signal since the last call to `take_signalled`.
    signalled: Vec<TaskId>,
    /// The assignment version that the simulated dataplane has applied.
    applied: u64,
    /// Task endpoints that the leader has removed from load balancing. The simulated dataplane keeps sending new flows
    /// to them until the next call to `apply`.
    stale: BTreeSet<EndpointId>,
}

impl FakeAgent {
    /// Returns the tasks that are running on the node.
    pub fn running(&self) -> impl Iterator<Item = &Task> {
        let is_running = |id| {
            self.states
                .get(id)
                .is_some_and(|status| status.state == TaskState::Running)
        };
        self.set
            .tasks
            .iter()
            .filter(move |(id, _)| is_running(*id))
            .map(|(_, task)| task)
    }

    /// Returns the agent's current assignments.
    pub fn set(&self) -> &AssignmentSet {
        &self.set
    }

    /// Returns the version (Raft log index) of the agent's assignments.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the version and digest of the agent's assignments, or `None` if it has received none.
    pub fn held(&self) -> Option<AssignmentDigest> {
        let held = AssignmentDigest {
            version: self.version,
            digest: self.set.digest(),
        };
        Some(held).filter(|held| held.version > 0)
    }

    /// Returns the tasks that the agent lists when it opens a session.
    pub fn held_tasks(&self) -> Vec<HeldTask> {
        let held = |task: &Task| HeldTask::new(task, self.states.get(&task.id).unwrap_or(&task.status));
        self.set.tasks.values().map(held).collect()
    }

    /// Starts a new session with the leader. Like the real agent, it sends every task status again, because the leader's
    /// store may have been restored from a backup.
    pub fn begin_session(&mut self) {
        self.number = 0;
        self.unacknowledged.clear();
        self.unreported.extend(self.states.keys());
    }

    /// Returns the next status report with its sequence number, or `None` if there is nothing to report.
    pub fn report(&mut self) -> Option<(u64, Vec<(TaskId, TaskStatus)>)> {
        let tasks = std::mem::take(&mut self.unreported);
        let status = |id: &TaskId| Some((*id, self.states.get(id)?.clone()));
        let statuses: Vec<_> = tasks.iter().filter_map(status).collect();
        if statuses.is_empty() {
            return None;
        }
        self.number += 1;
        let mut stored = statuses.clone();
        for (_, status) in &mut stored {
            status.convert_from_version_4();
        }
        self.unacknowledged.push_back((
            self.number,
            stored.iter().map(|(id, status)| (*id, status.state)).collect(),
        ));
        Some((self.number, statuses))
    }

    /// Returns whether any task status is still unreported or unacknowledged.
    pub fn has_pending_reports(&self) -> bool {
        !self.unreported.is_empty() || !self.unacknowledged.is_empty()
    }

    /// Acknowledges all reports up to sequence number `number`, and returns the task states that they contained.
    pub fn acknowledge_up_to(&mut self, number: u64) -> Vec<(TaskId, TaskState)> {
        let count = self.unacknowledged.partition_point(|(sent, _)| *sent <= number);
        self.unacknowledged
            .drain(..count)
            .flat_map(|(_, states)| states)
            .collect()
    }

    /// Applies the current assignments to the simulated dataplane and returns their version.
    pub fn apply(&mut self) -> u64 {
        self.stale.clear();
        self.applied = self.version;
        self.applied
    }

    /// Returns the assignment version that the simulated dataplane has applied.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns whether the simulated dataplane sends new flows to `endpoint`.
    pub fn sends_to(&self, endpoint: EndpointId) -> bool {
        self.stale.contains(&endpoint) || self.set.endpoints.get(&endpoint).is_some_and(|view| view.active)
    }

    /// Returns the tasks that got their stop signal since the previous call.
    pub fn take_signalled(&mut self) -> Vec<TaskId> {
        std::mem::take(&mut self.signalled)
    }

    /// Discards the assignments and resets their version to 0.
    pub fn forget(&mut self) {
        (self.set, self.version) = (AssignmentSet::default(), 0);
    }

    /// Removes one peer node from the agent's assignments without changing their version, to simulate silent
    /// corruption.
    pub fn corrupt(&mut self) {
        std::sync::Arc::make_mut(&mut self.set.peers).pop_first();
    }

    /// Applies an assignment update from the leader. Fails if the update is incremental and is not based on the version
    /// that the agent has.
    pub fn receive(&mut self, update: AssignmentUpdate, now: Timestamp) -> Result<(), GapError> {
        let withdrawn = self.withdrawn(&update);
        self.set.apply_update(&mut self.version, update)?;
        self.stale.extend(withdrawn);
        let tasks = &self.set.tasks;
        self.states.retain(|id, _| tasks.contains_key(id));
        self.signals.retain(|id, _| tasks.contains_key(id));
        self.due.retain(|(_, id, _)| tasks.contains_key(id));
        let ids: Vec<_> = tasks.keys().copied().collect();
        for id in ids {
            self.plan(id, now);
        }
        Ok(())
    }

    /// Returns the active endpoints that `update` deactivates or removes.
    fn withdrawn(&self, update: &AssignmentUpdate) -> Vec<EndpointId> {
        let was = |id: &EndpointId| self.set.endpoints.get(id).is_some_and(|view| view.active);
        match update {
            AssignmentUpdate::Full { set, .. } => {
                let is = |id: &EndpointId| set.endpoints.get(id).is_some_and(|view| view.active);
                self.set
                    .endpoints
                    .keys()
                    .filter(|id| was(id) && !is(id))
                    .copied()
                    .collect()
            }
            AssignmentUpdate::Increment { changes, .. } => {
                let is = |new: &Option<EndpointView>| new.as_ref().is_some_and(|view| view.active);
                let ended = changes.endpoints.iter().filter(|(id, new)| was(id) && !is(new));
                ended.map(|(id, _)| *id).collect()
            }
        }
    }

    /// Schedules `task` to end in `state` at `now`.
    pub fn end(&mut self, task: TaskId, state: TaskState, now: Timestamp) {
        self.due.insert((now, task, state));
    }

    /// Reports that the machine has lost `task`. `state` is `Shutdown`, or `Failed` for an agent of release 0.4.0.
    pub fn report_lost(&mut self, task: TaskId, state: TaskState, now: Timestamp) {
        let lost = TaskStatus {
            message: "lost".to_owned(),
            err: "the task was lost".to_owned(),
            cause: Some(TaskCause::Exited),
            ..status(state, now)
        };
        self.states.insert(task, lost);
        self.unreported.insert(task);
    }

    /// Sets a task's health and queues it for the next report.
    pub fn report_health(&mut self, task: TaskId, health: Health) {
        let Some(status) = self.states.get_mut(&task) else {
            return;
        };
        status.container = Some(ContainerStatus {
            health,
            ..status.container.take().unwrap_or_default()
        });
        self.unreported.insert(task);
    }

    /// Simulates a power failure by failing all tasks at `now`.
    pub fn crash(&mut self, now: Timestamp) {
        self.due.clear();
        self.signals.clear();
        for id in self.states.keys() {
            self.due.insert((now, *id, TaskState::Failed));
        }
    }

    /// Returns the next time at which a task changes state or gets its stop signal.
    pub fn wake_at(&self) -> Option<Timestamp> {
        let signal = self.signals.values().min().copied();
        self.due
            .first()
            .map(|(at, _, _)| *at)
            .into_iter()
            .chain(signal)
            .min()
    }

    /// Performs all state transitions and stop signals that are due at `now`.
    pub fn advance(&mut self, now: Timestamp) {
        let signals: Vec<_> = self.signals.extract_if(.., |_, at| *at <= now).collect();
        for (id, at) in signals {
            self.signalled.push(id);
            let behaviour = self
                .set
                .tasks
                .get(&id)
                .map_or(&self.behaviour, |task| self.behaviour_of(task));
            self.due.insert((at + behaviour.stop, id, TaskState::Shutdown));
        }
        while let Some((at, id, state)) = self.due.first().copied().filter(|(at, _, _)| *at <= now) {
            self.due.remove(&(at, id, state));
            let known = self
                .states
                .get(&id)
                .map_or(TaskState::Assigned, |status| status.state);
            if state > known && !known.is_final() {
                // A task that a cluster backup knows as running may have ended long ago.
                let is_lost =
                    |task: &Task| !task.volumes.is_empty() && task.status.state == TaskState::Running;
                let task = self.set.tasks.get(&id).filter(|_| state == TaskState::Running);
                let fails = task.is_some_and(|task| is_lost(task) || !self.disk.start(task));
                let state = if fails { TaskState::Failed } else { state };
                let has_started = state == TaskState::Running || known == TaskState::Running;
                let started = self.set.tasks.get(&id).filter(|_| has_started && !fails);
                let mounted = started.and_then(|task| self.disk.mount_all(task));
                let local_data = mounted.or(self.behaviour.local_data.filter(|_| has_started));
                let container = local_data.map(|local_data| ContainerStatus {
                    pid: 1,
                    local_data,
                    ..Default::default()
                });
                self.states.insert(
                    id,
                    TaskStatus {
                        container,
                        ..status(state, at)
                    },
                );
                self.unreported.insert(id);
                self.plan(id, at);
            }
        }
    }

    /// Schedules the task's next state transition.
    fn plan(&mut self, id: TaskId, now: Timestamp) {
        let Some(task) = self.set.tasks.get(&id) else {
            return;
        };
        let state = self
            .states
            .get(&id)
            .map_or(TaskState::Assigned, |status| status.state);
        if state.is_final() {
            return;
        }
        let Behaviour {
            step, ends, breaks, ..
        } = *self.behaviour_of(task);
        let broken = breaks.filter(|(at, _)| state >= *at && state < TaskState::Running);
        let next = match (next_state(task, state), broken) {
            (Some(TaskState::Shutdown), _) => {
                let signal = self.signal_at(task, now);
                return self.schedule_stop_signal(id, signal);
            }
            (_, Some((_, end))) => Some((now + step, end)),
            (Some(next), None) => Some((now + step, next)),
            (None, None) if state == TaskState::Running => ends.map(|(after, end)| (now + after, end)),
            (None, None) => None,
        };
        let planned = self
            .due
            .iter()
            .any(|(_, of, to)| *of == id && next.is_some_and(|(_, next)| next == *to));
        self.due
            .extend(next.filter(|_| !planned).map(|(at, next)| (at, id, next)));
    }
}

impl FakeAgent {
    fn behaviour_of(&self, task: &Task) -> &Behaviour {
        self.images
            .get(&task.spec.container.image)
            .unwrap_or(&self.behaviour)
    }

    /// Returns the time at which a stopping task gets its stop signal.
    fn signal_at(&self, task: &Task, now: Timestamp) -> Timestamp {
        match task.departure {
            None => now,
            Some(departure) if departure.deregistered => {
                now + self.behaviour_of(task).linger.min(departure.drain)
            }
            Some(_) => now + DEREGISTRATION_TIMEOUT,
        }
    }

    /// Schedules a task's stop signal for `at`. Does nothing if the signal is already scheduled for an earlier time or
    /// has been sent.
    fn schedule_stop_signal(&mut self, id: TaskId, at: Timestamp) {
        let ends = self
            .due
            .iter()
            .any(|(_, of, to)| *of == id && *to == TaskState::Shutdown);
        if !ends {
            let signal = self.signals.entry(id).or_insert(at);
            *signal = at.min(*signal);
        }
    }
}

fn next_state(task: &Task, state: TaskState) -> Option<TaskState> {
    match state {
        _ if task.desired_state > TaskState::Running => Some(TaskState::Shutdown),
        TaskState::Assigned => Some(TaskState::Accepted),
        TaskState::Accepted => Some(TaskState::Preparing),
        TaskState::Preparing => Some(TaskState::Ready),
        TaskState::Ready if task.desired_state == TaskState::Running => Some(TaskState::Starting),
        TaskState::Starting => Some(TaskState::Running),
        _ => None,
    }
}

fn status(state: TaskState, at: Timestamp) -> TaskStatus {
    let (cause, err) = match state {
        TaskState::Preparing => (Some(TaskCause::Downloading), "downloading the image"),
        TaskState::Failed => (Some(TaskCause::Exited), "task: non-zero exit (1)"),
        _ => (None, ""),
    };
    TaskStatus {
        state,
        timestamp: at,
        message: state.to_string(),
        err: err.to_owned(),
        container: None,
        cause,
    }
}
