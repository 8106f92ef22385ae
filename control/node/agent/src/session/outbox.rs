//! The queue of reports from the agent to the managers. It keeps the latest status of each task until the task is no
//! longer assigned to this node.
//!
//! Reports are numbered within each session with a manager. When the manager acknowledges a number, all reports up to
//! that number are durable. A new session resends every status, even those that were acknowledged. The previous manager
//! may have been lost, and duplicates are harmless.
//!
//! `session/connection.rs` sends the reports, and `rpc_services/dispatcher.rs` in `mesh_manager` receives them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_model::id::{NodeId, TaskId};
use mesh_model::object::{Health, TaskState, TaskStatus};
use mesh_runtime::health::log::{HealthHistory, HealthLog};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::delivery::Delivery;

/// Pending reports from the agent to the managers. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct Outbox {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    statuses: Mutex<Statuses>,
    changed: Notify,
    /// Health status of each task that has a health check.
    health: watch::Sender<BTreeMap<TaskId, Health>>,
}

/// The latest task statuses and node state, together with a record of what has been sent to the managers.
#[derive(Debug, Default)]
struct Statuses {
    last: BTreeMap<TaskId, TaskStatus>,
    unsent: BTreeSet<TaskId>,
    /// Recent health check results. They are shown when a container is inspected, but are not part of status reports.
    health_logs: BTreeMap<TaskId, HealthLog>,
    delivery: Delivery,
    /// Version of the managers' desired state that has been applied to this node's network. `None` if there is no new
    /// version to report.
    applied: Option<u64>,
    /// Number of tasks that have ended, by final state.
    ended: BTreeMap<TaskState, u64>,
    /// Reasons why the node is unschedulable, by cause.
    unschedulable_reasons: BTreeMap<UnschedulableCause, String>,
    /// Whether `unschedulable_reasons` must be reported to the manager. This is set when the reasons change, and when a
    /// session begins while the node is unschedulable.
    unschedulable_changed: bool,
    /// Nodes that the managers have lost contact with, but that respond to this node's probes.
    reachable: BTreeSet<NodeId>,
    /// The set of reachable nodes that was last reported to the manager in the current session.
    reachable_reported: BTreeSet<NodeId>,
}

/// The number of tasks on this node, by state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskCounts {
    /// Tasks that the agent currently tracks, including those that have ended.
    pub known: BTreeMap<TaskState, u64>,
    /// Number of tasks that have ended since this daemon started, by final state.
    pub ended: BTreeMap<TaskState, u64>,
}

/// The kind of condition that makes a node unschedulable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnschedulableCause {
    /// The agent's state cannot be persisted.
    Disk,
    /// The node's network configuration failed to apply as a whole, not just for some endpoints.
    Network,
    /// The host is shutting down.
    HostShutdown,
}

/// A report to the managers: its sequence number within the session, and the task statuses that it carries.
pub type Report = (u64, Vec<(TaskId, TaskStatus)>);

impl Statuses {
    fn begin_session(&mut self) {
        self.delivery.begin_session();
        self.unsent = self.last.keys().copied().collect();
        self.applied = None;
        self.unschedulable_changed = !self.unschedulable_reasons.is_empty();
        self.reachable_reported.clear();
    }

    fn put(&mut self, task: TaskId, status: TaskStatus) {
        let state = status.state;
        let former = self.last.insert(task, status);
        // Count a task as ended only when it changes from a non-final to a final state. If the first known state is
        // already final, the task ended before this daemon started and must not be counted.
        if state.is_final() && former.is_some_and(|former| !former.state.is_final()) {
            *self.ended.entry(state).or_default() += 1;
        }
        self.unsent.insert(task);
    }

    fn counts(&self) -> TaskCounts {
        let mut known = BTreeMap::new();
        for status in self.last.values() {
            *known.entry(status.state).or_default() += 1;
        }
        TaskCounts {
            known,
            ended: self.ended.clone(),
        }
    }

    fn report(&mut self) -> Option<Report> {
        if self.delivery.is_paused() {
            return None;
        }
        let unsent = std::mem::take(&mut self.unsent);
        let status = |id: TaskId| Some((id, self.last.get(&id)?.clone()));
        let statuses: Vec<_> = unsent.into_iter().filter_map(status).collect();
        if statuses.is_empty() {
            return None;
        }
        Some((self.delivery.send(Instant::now()), statuses))
    }

    fn is_acknowledged(&self) -> bool {
        self.unsent.is_empty() && self.delivery.deadline().is_none()
    }
}

impl Outbox {
    fn with<T>(&self, work: impl FnOnce(&mut Statuses) -> T) -> T {
        work(&mut self.inner.statuses.lock())
    }

    /// Subscribes to the health status of the tasks that have a health check.
    pub fn health(&self) -> watch::Receiver<BTreeMap<TaskId, Health>> {
        self.inner.health.subscribe()
    }

    /// Returns the log for a task's health check results. The log is kept until [`Self::forget`] is called for the
    /// task.
    pub fn open_health_log(&self, task: TaskId) -> HealthLog {
        self.with(|statuses| statuses.health_logs.entry(task).or_default().clone())
    }

    /// Returns the recent health check results of a task.
    pub fn health_history(&self, task: TaskId) -> HealthHistory {
        self.with(|statuses| statuses.health_logs.get(&task).map_or_default(HealthLog::history))
    }

    /// Sets a task's status and queues it for the next report.
    pub fn put(&self, task: TaskId, status: TaskStatus) {
        let health = status.container.as_ref().map(|container| container.health);
        self.inner
            .health
            .send_if_modified(|known| match health.filter(|health| *health != Health::None) {
                Some(health) => known.insert(task, health) != Some(health),
                None => known.remove(&task).is_some(),
            });
        self.with(|statuses| statuses.put(task, status));
        self.inner.changed.notify_one();
    }

    /// Returns the number of tasks in each state.
    pub fn task_counts(&self) -> TaskCounts {
        self.with(|statuses| statuses.counts())
    }

    /// Removes the status and health check results of a task that is no longer assigned to this node.
    pub fn forget(&self, task: TaskId) {
        self.inner
            .health
            .send_if_modified(|known| known.remove(&task).is_some());
        self.with(|statuses| {
            statuses.last.remove(&task);
            statuses.unsent.remove(&task);
            statuses.health_logs.remove(&task);
        });
    }

    /// Queues a report that this node has applied `version` of the managers' desired state to its network.
    pub fn put_applied(&self, version: u64) {
        self.with(|statuses| statuses.applied = Some(version));
        self.inner.changed.notify_one();
    }

    /// Records that the node is unschedulable because of `cause`. `reason` is the message for the managers. An empty
    /// `reason` clears the condition.
    pub fn set_unschedulable(&self, cause: UnschedulableCause, reason: &str) {
        let is_new = self.with(|statuses| {
            let known = statuses.unschedulable_reasons.remove(&cause).unwrap_or_default();
            if !reason.is_empty() {
                statuses.unschedulable_reasons.insert(cause, reason.to_owned());
            }
            statuses.unschedulable_changed |= known != reason;
            known != reason
        });
        if is_new {
            match reason {
                "" => tracing::info!(
                    ?cause,
                    "a condition that made this node unschedulable has cleared"
                ),
                reason if cause == UnschedulableCause::HostShutdown => {
                    tracing::info!(reason, "this node accepts no new tasks");
                }
                error => tracing::error!(error, "this node is unschedulable and accepts no new tasks"),
            }
            self.inner.changed.notify_one();
        }
    }

    /// Takes the text that explains why the node is unschedulable, for the next report to the managers. Returns `None`
    /// if the text is unchanged since the last report. An empty string means that the node is schedulable again.
    pub fn take_unschedulable_reason(&self) -> Option<String> {
        self.with(|statuses| {
            let unschedulable_reasons = || {
                statuses
                    .unschedulable_reasons
                    .values()
                    .cloned()
                    .collect::<Vec<_>>()
                    .join("; ")
            };
            std::mem::take(&mut statuses.unschedulable_changed).then(unschedulable_reasons)
        })
    }

    /// Stores `nodes` for the next report. These nodes have lost contact with the managers but still respond to this
    /// node's probes.
    pub fn put_reachable(&self, nodes: BTreeSet<NodeId>) {
        if self.with(|statuses| std::mem::replace(&mut statuses.reachable, nodes) != statuses.reachable) {
            self.inner.changed.notify_one();
        }
    }

    /// Returns the nodes that this node can reach although the managers have lost contact with them. Returns `None` if
    /// the set has not changed since the last report. [`Self::put_reachable`] updates the set.
    pub fn take_reachable(&self) -> Option<BTreeSet<NodeId>> {
        self.with(|statuses| {
            let reported = std::mem::replace(&mut statuses.reachable_reported, statuses.reachable.clone());
            (reported != statuses.reachable).then(|| statuses.reachable.clone())
        })
    }

    /// Resets the outbox for a new session with a manager. Queues every task status again. Discards any pending report
    /// of the assignment version that this node has applied.
    ///
    /// Also queues the reasons why this node is unschedulable and the set of reachable nodes, unless they are empty.
    pub fn begin_session(&self) {
        self.with(Statuses::begin_session);
        self.inner.changed.notify_one();
    }

    /// Records that the session has ended, and returns whether one was open.
    pub fn end_session(&self) -> bool {
        self.with(|statuses| statuses.delivery.end_session())
    }

    /// Records whether the manager reports that it cannot store changes. The task statuses wait while it does.
    pub fn set_cannot_store(&self, cannot_store: bool) {
        if self.with(|statuses| statuses.delivery.set_cannot_store(cannot_store)) {
            self.inner.changed.notify_one();
        }
    }

    /// Returns a number that identifies the current period without a working session, or `None` while the session
    /// works. See [`Delivery::outage`].
    pub fn outage(&self) -> Option<u64> {
        self.with(|statuses| statuses.delivery.outage(Instant::now()))
    }

    /// Returns the time at which an outage begins unless the manager acknowledges a report, if it owes one.
    pub fn acknowledgement_deadline(&self) -> Option<Instant> {
        self.with(|statuses| statuses.delivery.deadline())
    }

    /// Replaces a task's final status with `status`, unless `outage` is over. Returns whether it did.
    pub fn retract(&self, task: TaskId, status: TaskStatus, outage: u64) -> bool {
        let is_retracted = self.with(|statuses| {
            (statuses.delivery.outage(Instant::now()) == Some(outage))
                .then(|| statuses.put(task, status))
                .is_some()
        });
        self.inner.changed.notify_one();
        is_retracted
    }

    /// Takes the unsent task statuses as the next report. Returns `None` if there are none, or if the manager
    /// cannot store them.
    pub fn report(&self) -> Option<Report> {
        self.with(Statuses::report)
    }

    /// Records that the manager has acknowledged this session's status reports up to sequence number `number`, which
    /// means that they are stored durably.
    pub fn acknowledge(&self, number: u64) {
        self.with(|statuses| statuses.delivery.acknowledge(number, Instant::now()));
    }

    /// Returns whether every task status has been sent and acknowledged as durable.
    pub fn is_acknowledged(&self) -> bool {
        self.with(|statuses| statuses.is_acknowledged())
    }

    /// Takes the version of the desired state that this node has most recently applied, so that the caller can report
    /// it. `put_applied` queues this version. Returns `None` if no version is waiting to be reported.
    pub fn take_applied(&self) -> Option<u64> {
        self.with(|statuses| statuses.applied.take())
    }

    /// Waits until the outbox may contain a new report for the managers.
    pub async fn changed(&self) {
        self.inner.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use mesh_model::object::TaskState;
    use mesh_model::time::Timestamp;

    use super::*;

    const ONE: TaskId = TaskId::from_bits(1);
    const TWO: TaskId = TaskId::from_bits(2);

    fn status(state: TaskState) -> TaskStatus {
        TaskStatus {
            cause: None,
            state,
            timestamp: Timestamp::ZERO,
            message: String::new(),
            err: String::new(),
            container: None,
        }
    }

    #[tokio::test]
    async fn latest_task_status_is_reported_once_per_session() {
        let outbox = Outbox::default();
        outbox.put(ONE, status(TaskState::Accepted));
        outbox.put(ONE, status(TaskState::Running));
        outbox.put(TWO, status(TaskState::Failed));
        outbox.changed().await;
        let reported = vec![
            (ONE, status(TaskState::Running)),
            (TWO, status(TaskState::Failed)),
        ];
        assert_eq!(outbox.report(), Some((1, reported.clone())));
        assert_eq!(outbox.report(), None);
        outbox.begin_session();
        assert_eq!(
            outbox.report(),
            Some((1, reported.clone())),
            "report numbers restart in each session"
        );
        outbox.put(ONE, status(TaskState::Failed));
        outbox.forget(ONE);
        assert_eq!(outbox.report(), None);
        outbox.begin_session();
        assert_eq!(outbox.report(), Some((1, reported[1..].to_vec())));
    }

    #[test]
    fn task_failure_is_counted_once() {
        let outbox = Outbox::default();
        outbox.put(ONE, status(TaskState::Failed));
        for state in [TaskState::Running, TaskState::Failed, TaskState::Failed] {
            outbox.put(TWO, status(state));
        }
        let ended = [(TaskState::Failed, 1)].into();
        assert_eq!(
            outbox.task_counts(),
            TaskCounts {
                known: [(TaskState::Failed, 2)].into(),
                ended
            }
        );
        outbox.forget(TWO);
        assert_eq!(
            outbox.task_counts().ended[&TaskState::Failed],
            1,
            "a forgotten task stays counted"
        );
    }

    #[test]
    fn new_session_resends_all_statuses() {
        let outbox = Outbox::default();
        outbox.put(ONE, status(TaskState::Running));
        assert_eq!(outbox.report().unwrap().0, 1);
        outbox.acknowledge(1);
        outbox.put(TWO, status(TaskState::Running));
        assert_eq!(outbox.report().unwrap().0, 2);
        outbox.begin_session();
        let (_, reported) = outbox.report().unwrap();
        assert_eq!(reported.iter().map(|(id, _)| *id).collect::<Vec<_>>(), [ONE, TWO]);
    }

    #[test]
    fn outbox_waits_for_acknowledgement_of_latest_report() {
        let outbox = Outbox::default();
        assert!(outbox.is_acknowledged());
        outbox.put(ONE, status(TaskState::Running));
        assert!(!outbox.is_acknowledged(), "not sent yet");
        outbox.report();
        assert!(!outbox.is_acknowledged(), "not durable yet");
        outbox.put(TWO, status(TaskState::Running));
        outbox.report();
        outbox.acknowledge(1);
        assert!(!outbox.is_acknowledged());
        outbox.acknowledge(2);
        assert!(outbox.is_acknowledged());
        outbox.begin_session();
        assert!(!outbox.is_acknowledged());
    }

    #[tokio::test(start_paused = true)]
    async fn unacknowledged_end_is_retracted_within_session() {
        let outbox = Outbox::default();
        outbox.begin_session();
        outbox.put(ONE, status(TaskState::Failed));
        outbox.report();
        outbox.changed().await;
        assert_eq!(outbox.outage(), None);
        tokio::time::sleep_until(outbox.acknowledgement_deadline().unwrap()).await;
        let outage = outbox.outage().unwrap();
        assert!(outbox.retract(ONE, status(TaskState::Running), outage));
        outbox.changed().await;
        assert_eq!(
            outbox.report(),
            Some((2, vec![(ONE, status(TaskState::Running))]))
        );
        outbox.acknowledge(2);
        assert!(!outbox.retract(ONE, status(TaskState::Running), outage));
    }

    #[test]
    fn manager_that_cannot_store_never_learns_of_retracted_end() {
        let outbox = Outbox::default();
        outbox.begin_session();
        outbox.set_cannot_store(true);
        let outage = outbox.outage().unwrap();
        outbox.put(ONE, status(TaskState::Failed));
        assert_eq!(outbox.report(), None);
        assert!(outbox.retract(ONE, status(TaskState::Running), outage));
        outbox.set_cannot_store(false);
        assert_eq!(outbox.outage(), None);
        assert_eq!(
            outbox.report(),
            Some((1, vec![(ONE, status(TaskState::Running))]))
        );
    }

    #[tokio::test]
    async fn applied_version_is_reported_once_and_cleared_on_reconnect() {
        let outbox = Outbox::default();
        outbox.put_applied(3);
        outbox.put_applied(4);
        outbox.changed().await;
        assert_eq!(outbox.take_applied(), Some(4));
        assert_eq!(outbox.take_applied(), None);
        outbox.put_applied(5);
        outbox.begin_session();
        assert_eq!(outbox.take_applied(), None);
    }
}
