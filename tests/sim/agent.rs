//! A simulated worker, which keeps a session with the leader, applies its assignments and runs tasks in memory.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use mesh_agent::session::delivery::Delivery;
use mesh_model::assignment::{AssignmentDigest, AssignmentSet, AssignmentUpdate};
use mesh_model::id::{NodeId, SessionId, TaskId};
use mesh_model::object::{ContainerStatus, NodeDescription, TaskState, TaskStatus};
use mesh_model::time::Timestamp;
use tokio::time::Instant;

use crate::network::MS;
use crate::plan::{Bug, Plan, SECOND};
use crate::rng::Rng;

/// A message from an agent to its manager.
#[derive(Debug, Clone, PartialEq)]
pub enum AgentMessage {
    /// Opens a session. If the agent still has assignments from an earlier session, the message includes their digest.
    Open(Box<NodeDescription>, Option<AssignmentDigest>),
    Heartbeat,
    /// Reports task statuses. The first field is the report's sequence number within the current session.
    Statuses(u64, Vec<(TaskId, TaskStatus)>),
    /// The digest of the agent's assignments, which the leader compares with its own.
    AssignmentDigest(AssignmentDigest),
    Restarting,
}

/// A message from a manager to an agent.
#[derive(Debug, Clone, PartialEq)]
pub enum ManagerMessage {
    Update(Box<AssignmentUpdate>),
    /// All status reports of this session up to this sequence number are committed.
    Acknowledged(u64),
    /// The reply to a heartbeat.
    Heartbeat {
        cannot_store: bool,
    },
    /// The session has ended or was refused. Holds the Raft ID of the probable leader, if known.
    Closed(Option<u64>),
}

/// A connection to a manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    pub manager: u64,
    pub session: SessionId,
}

/// The state that the simulated agent keeps for one task.
#[derive(Debug, Clone)]
struct LocalTask {
    state: TaskState,
    /// Time of the task's next state transition.
    due: u64,
    stopping: bool,
    reported: Reported,
    /// The time at which the task's process has failed, unless it runs again.
    failed_at: Option<u64>,
    /// Number of restarts by the agent itself.
    restarts: u32,
}

/// The progress of reporting a task's current state to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reported {
    No,
    /// The task's status was sent in the report with this sequence number. The report has not been acknowledged yet.
    Sent(u64),
    Acknowledged,
}

/// A simulated worker. All times are virtual nanoseconds.
#[derive(Debug)]
pub struct Agent {
    pub index: usize,
    pub node: NodeId,
    pub up: bool,
    /// Incremented by each crash, so that events scheduled before the crash are ignored.
    pub incarnation: u64,
    pub frozen_until: u64,
    pub link: Option<Link>,
    pub hint: Option<u64>,
    /// Arrival time of the last message sent. Later messages never arrive earlier, as on a TCP stream.
    pub last_arrival: u64,
    /// The session in which a message from this agent was lost, if any. The simulation drops the agent's later messages
    /// in that session too.
    pub broken: Option<SessionId>,
    /// Whether the simulation has stopped injecting faults. Tasks then no longer fail at random.
    pub faults_ended: bool,
    /// Injected bug: on reconnecting, the agent treats unacknowledged reports as acknowledged.
    forgetful: bool,
    /// The agent's real record of whether its session works.
    pub delivery: Delivery,
    /// The instant that stands for the virtual time 0.
    epoch: Instant,
    /// Deadline for the session's first assignment update, or `None` once it has arrived.
    open_deadline: Option<u64>,
    set: AssignmentSet,
    version: u64,
    tasks: BTreeMap<TaskId, LocalTask>,
    /// Sequence number of the last status report in this session.
    number: u64,
    next_heartbeat: u64,
    next_check: u64,
}

/// An image whose program starts, but never listens.
pub const SILENT_IMAGE: &str = "app:silent";
/// An image whose program exits at once.
pub const CRASHING_IMAGE: &str = "app:crashing";

/// Interval between calls to `Agent::step`, in virtual nanoseconds.
pub const AGENT_STEP: u64 = 40 * MS;

impl Agent {
    pub fn new(index: usize, node: NodeId, plan: &Plan) -> Self {
        Self {
            index,
            node,
            up: true,
            incarnation: 0,
            frozen_until: 0,
            link: None,
            hint: None,
            last_arrival: 0,
            broken: None,
            faults_ended: false,
            forgetful: plan.bug == Some(Bug::LostStatus),
            delivery: Delivery::default(),
            epoch: Instant::now(),
            open_deadline: None,
            set: AssignmentSet::default(),
            version: 0,
            tasks: BTreeMap::new(),
            number: 0,
            next_heartbeat: 0,
            next_check: 0,
        }
    }

    pub fn address(&self) -> IpAddr {
        let index = u8::try_from(self.index).expect("the agent index should fit in a u8");
        IpAddr::V4(Ipv4Addr::new(192, 0, 2, 100 + index))
    }

    pub fn description(&self) -> NodeDescription {
        NodeDescription {
            hostname: format!("w{}", self.index),
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
            ..NodeDescription::default()
        }
    }

    /// Simulates a power failure, in which the agent loses its tasks, assignments and session.
    pub fn crash(&mut self) {
        self.up = false;
        self.incarnation += 1;
        self.disconnect();
        self.tasks.clear();
        (self.set, self.version) = (AssignmentSet::default(), 0);
    }

    /// Makes every running task crash.
    pub fn kill_tasks(&mut self, now: u64) {
        for local in self
            .tasks
            .values_mut()
            .filter(|it| it.state == TaskState::Running)
        {
            local.state = TaskState::Failed;
            local.failed_at = Some(now);
            local.reported = Reported::No;
        }
    }

    fn instant(&self, now: u64) -> Instant {
        self.epoch + Duration::from_nanos(now)
    }

    /// Pauses the agent until the time `until`, so that its events are deferred. An existing pause is never shortened,
    /// because newer events would then be handled before the deferred ones.
    pub fn freeze(&mut self, until: u64) {
        self.frozen_until = until.max(self.frozen_until);
    }

    /// Silently removes a service or peer from the agent's assignments. Returns whether there was one to remove.
    pub fn corrupt_assignments(&mut self) -> bool {
        let last = self.set.services.get_max().map(|(id, _)| *id);
        last.and_then(|id| self.set.services.remove(&id)).is_some()
            || Arc::make_mut(&mut self.set.peers).pop_last().is_some()
    }

    /// Returns the version and digest of the agent's assignments, or `None` if it has none.
    pub fn held(&self) -> Option<AssignmentDigest> {
        let held = AssignmentDigest {
            version: self.version,
            digest: self.set.digest(),
        };
        Some(held).filter(|held| held.version > 0)
    }

    /// Returns whether the session is still waiting for its first assignment update.
    pub fn is_opening(&self) -> bool {
        self.open_deadline.is_some()
    }

    /// Marks the status reports up to sequence number `number` as acknowledged.
    pub fn acknowledge(&mut self, number: u64, now: u64) {
        self.delivery.acknowledge(number, self.instant(now));
        for task in self.tasks.values_mut() {
            if matches!(task.reported, Reported::Sent(sent) if sent <= number) {
                task.reported = Reported::Acknowledged;
            }
        }
    }

    pub fn connect(&mut self, link: Link, now: u64) {
        self.link = Some(link);
        self.open_deadline = Some(now + 1_500 * MS);
        self.number = 0;
        for task in self
            .tasks
            .values_mut()
            .filter(|task| matches!(task.reported, Reported::Sent(_)))
        {
            task.reported = if self.forgetful {
                Reported::Acknowledged
            } else {
                Reported::No
            };
        }
    }

    pub fn disconnect(&mut self) {
        self.delivery.end_session();
        self.link = None;
    }

    /// Returns whether the session's first assignment update is overdue.
    pub fn has_open_timed_out(&self, now: u64) -> bool {
        self.link.is_some() && self.open_deadline.is_some_and(|until| now > until)
    }

    /// Returns the agent's current assignments.
    pub fn assignments(&self) -> &AssignmentSet {
        &self.set
    }

    /// Returns the IDs of the tasks that are running on this agent.
    pub fn running(&self) -> impl Iterator<Item = TaskId> {
        self.tasks
            .iter()
            .filter(|(_, task)| task.state == TaskState::Running)
            .map(|(id, _)| *id)
    }

    /// Describes the agent's view of a task, for failure messages.
    pub fn describe(&self, task: TaskId) -> String {
        let assigned = self
            .set
            .tasks
            .get(&task)
            .map(|task| (task.desired_state, task.status.state));
        format!(
            "assigned {assigned:?}, local {:?}, up {}, link {:?}",
            self.tasks.get(&task),
            self.up,
            self.link
        )
    }

    /// Applies an assignment update. Returns `false` if the update is not based on the version that the agent has.
    pub fn receive(&mut self, update: AssignmentUpdate, now: u64, rng: &mut Rng) -> bool {
        if self.set.apply_update(&mut self.version, update).is_err() {
            return false;
        }
        if self.open_deadline.take().is_some() {
            self.delivery.begin_session();
        }
        self.reconcile_tasks(now, rng);
        true
    }

    /// Starts newly assigned tasks and stops those that should no longer run.
    fn reconcile_tasks(&mut self, now: u64, rng: &mut Rng) {
        for (id, task) in &self.set.tasks {
            let stop = task.desired_state > TaskState::Running;
            match self.tasks.get_mut(id) {
                Some(local) => local.stopping |= stop,
                None if task.status.state.is_final() => {}
                None => {
                    // Choose the initial state of a task that the agent has no record of. If the assignment shows a
                    // state past `Assigned`, the agent must have lost the task in a crash, so mark the task as failed.
                    let gone = task.status.state > TaskState::Assigned;
                    let state = match (gone, stop) {
                        (true, _) => TaskState::Failed,
                        (false, true) => TaskState::Shutdown,
                        (false, false) => TaskState::Accepted,
                    };
                    let due = now + rng.between(5 * MS, 200 * MS);
                    self.tasks.insert(
                        *id,
                        LocalTask {
                            state,
                            due,
                            stopping: stop,
                            reported: Reported::No,
                            failed_at: None,
                            restarts: 0,
                        },
                    );
                }
            }
        }
        for (id, local) in &mut self.tasks {
            local.stopping |= !self.set.tasks.contains_key(id);
        }
    }

    /// Advances the tasks to `now` and returns the messages to send to the manager.
    pub fn step(&mut self, now: u64, rng: &mut Rng) -> Vec<AgentMessage> {
        for (id, local) in &mut self.tasks {
            let task = self.set.tasks.get(id);
            let wanted = task.map_or(TaskState::Remove, |it| it.desired_state);
            let image = task.map_or("", |it| it.spec.container.image.as_str());
            local.step(wanted, image, now, rng, self.faults_ended);
        }
        let set = &self.set;
        let known = |local: &LocalTask| local.state.is_final() && local.reported == Reported::Acknowledged;
        self.tasks
            .retain(|id, local| set.tasks.contains_key(id) || !known(local));
        if self.link.is_none() || self.open_deadline.is_some() {
            return Vec::new();
        }
        let mut reports = Vec::from_iter(self.statuses(now));
        if now >= self.next_heartbeat {
            let beat = u64::try_from(self.set.settings.heartbeat.as_nanos())
                .expect("the heartbeat interval should fit in a u64");
            self.next_heartbeat = now + beat - rng.under(beat / 5);
            reports.push(AgentMessage::Heartbeat);
        }
        if now >= self.next_check {
            self.next_check = now + rng.between(1_000 * MS, 4_000 * MS);
            reports.extend(self.held().map(AgentMessage::AssignmentDigest));
        }
        reports
    }

    /// During an outage, runs the failed tasks again whose restart delay has passed, like `agent/local_restart.rs` in
    /// [`mesh_agent`].
    pub fn restart_failed_tasks(&mut self, now: u64) {
        if self.delivery.outage(self.instant(now)).is_none() {
            return;
        }
        for (id, local) in self.tasks.iter_mut().filter(|(_, local)| !local.stopping) {
            let Some((task, failed_at)) = self.set.tasks.get(id).zip(local.failed_at) else {
                continue;
            };
            let waited = now - failed_at;
            if waited >= SECOND && Duration::from_nanos(waited) >= task.spec.restart.delay {
                local.state = TaskState::Running;
                local.failed_at = None;
                local.restarts += 1;
                local.reported = Reported::No;
            }
        }
    }

    fn statuses(&mut self, now: u64) -> Option<AgentMessage> {
        if self.delivery.is_paused() {
            return None;
        }
        let number = self.number + 1;
        let unreported = self
            .tasks
            .iter_mut()
            .filter(|(_, local)| local.reported == Reported::No);
        let statuses: Vec<_> = unreported
            .map(|(id, local)| {
                local.reported = Reported::Sent(number);
                let status = TaskStatus {
                    cause: None,
                    state: local.state,
                    timestamp: Timestamp(now),
                    message: String::new(),
                    err: String::new(),
                    container: (local.restarts > 0).then(|| ContainerStatus {
                        restarts: local.restarts,
                        ..ContainerStatus::default()
                    }),
                };
                (*id, status)
            })
            .collect();
        // The leader waits for the first report of a session before it trusts a node that was down.
        if statuses.is_empty() && self.number > 0 {
            return None;
        }
        self.number = self.delivery.send(self.instant(now));
        Some(AgentMessage::Statuses(number, statuses))
    }
}

impl LocalTask {
    fn step(&mut self, wanted: TaskState, image: &str, now: u64, rng: &mut Rng, no_failures: bool) {
        if self.state.is_final() || now < self.due {
            return;
        }
        let next = if self.stopping {
            TaskState::Shutdown
        } else {
            match self.state {
                TaskState::Accepted => TaskState::Preparing,
                TaskState::Preparing if !no_failures && rng.chance(30) => TaskState::Rejected,
                TaskState::Preparing => TaskState::Ready,
                TaskState::Ready if wanted < TaskState::Running => TaskState::Ready,
                TaskState::Ready => TaskState::Starting,
                TaskState::Starting if image == SILENT_IMAGE => TaskState::Starting,
                TaskState::Starting if image == CRASHING_IMAGE => TaskState::Failed,
                TaskState::Starting if !no_failures && rng.chance(50) => TaskState::Failed,
                TaskState::Starting => TaskState::Running,
                TaskState::Running if !no_failures && rng.chance(2) => TaskState::Failed,
                same => same,
            }
        };
        self.due = now + rng.between(5 * MS, 150 * MS);
        if next != self.state {
            self.reported = Reported::No;
        }
        self.failed_at = (next == TaskState::Failed).then_some(now);
        self.state = next;
    }
}
