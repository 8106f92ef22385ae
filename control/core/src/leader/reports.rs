//! Buffers the task status reports from agents until they are committed to the store.
//!
//! A status is accepted only if the task is assigned to the reporting node and the status supersedes the stored one. A
//! report is acknowledged once each of its statuses is committed or obsolete.
//!
//! Task statuses include health check results. Once a change in health is committed, the dispatcher (`dispatch.rs`)
//! sends the changed endpoints to the other nodes, which update their load balancers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mesh_model::id::{NodeId, SessionId, TaskId};
use mesh_model::object::{LISTENING_MAX, Task, TaskState, TaskStatus};
use mesh_model::text::{MESSAGE_MAX, sanitize_text};
use mesh_model::time::Timestamp;

use super::rate_limiter::RateLimiter;
use crate::features::data::directory::with_directory_pin;
use crate::leader::draft::Draft;
use crate::store::{Change, Store};

/// Maximum length of a container ID, in ASCII letters and digits.
const CONTAINER_ID_MAX: usize = 64;
/// Maximum number of buffered task statuses. If a report would exceed this limit, the leader closes the session, and
/// the agent resends the report in its next session.
const WAITING_MAX: usize = 1 << 20;
/// Maximum number of unacknowledged reports of one session. Further reports are merged into the last one.
const OPEN_REPORTS_MAX: usize = 64;
/// Rate limit for each node's statuses that keep their task's state, such as a change in health:
/// `(burst size, refill interval)`. Without it, one node could fill every batch of the leader's writes.
const DETAIL_RATE_LIMIT: (u32, Duration) = (4096, Duration::from_millis(10));

/// The status reports that have not been committed yet.
#[derive(Debug)]
pub(super) struct StatusReports {
    waiting: BTreeMap<TaskId, (NodeId, TaskStatus)>,
    /// Unacknowledged reports of each session, in order of arrival.
    open: BTreeMap<SessionId, VecDeque<OpenReport>>,
    /// The session on which each node last sent a report.
    sessions: BTreeMap<NodeId, SessionId>,
    /// Agent sessions that may have a status report ready to be acknowledged. A session is added when its agent sends a
    /// report. It is also added when a reported task status is committed or becomes obsolete.
    ready: BTreeSet<SessionId>,
    /// The limiter that enforces [`DETAIL_RATE_LIMIT`].
    details: RateLimiter,
    /// The time of the next write, if the limiter has postponed all waiting statuses.
    postponed_until: Option<Timestamp>,
    /// The nodes whose statuses the limiter has postponed since the leader last took this set.
    pub(super) throttled: BTreeSet<NodeId>,
}

impl Default for StatusReports {
    fn default() -> Self {
        Self {
            waiting: BTreeMap::new(),
            open: BTreeMap::new(),
            sessions: BTreeMap::new(),
            ready: BTreeSet::new(),
            details: RateLimiter::new(DETAIL_RATE_LIMIT.0, DETAIL_RATE_LIMIT.1),
            postponed_until: None,
            throttled: BTreeSet::new(),
        }
    }
}

/// An agent's report of task statuses that the leader has not acknowledged yet.
#[derive(Debug)]
struct OpenReport {
    number: u64,
    /// Tasks in the report whose status may still be uncommitted.
    tasks: BTreeSet<TaskId>,
}

/// The error returned when the status buffer is full.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Overflow;

impl StatusReports {
    /// Buffers the task statuses of a report from `node`. Ignores statuses that are stale or belong to another node's
    /// tasks. Fails if the buffer would exceed `WAITING_MAX`.
    pub(super) fn add(
        &mut self,
        store: &Store,
        node: NodeId,
        session: SessionId,
        number: u64,
        statuses: Vec<(TaskId, TaskStatus)>,
    ) -> Result<(), Overflow> {
        if self.waiting.len() + statuses.len() > WAITING_MAX {
            return Err(Overflow);
        }
        let mut tasks = BTreeSet::new();
        for (id, mut status) in statuses {
            sanitize(&mut status);
            // A node that has waited too long for the acknowledgement of a task's end restarts the task. The new run
            // replaces that end, unless the end has been committed.
            let newer = self.waiting.get(&id).is_none_or(|(of, old)| {
                *of != node || supersedes(&status, old) || status.restarts() > old.restarts()
            });
            let progress = store
                .task(id)
                .is_some_and(|task| is_progress(task, node, &status));
            if newer && progress {
                self.waiting.insert(id, (node, status));
                self.postponed_until = None;
            }
            tasks.extend(Some(id).filter(|id| self.waiting.get(id).is_some_and(|(of, _)| *of == node)));
        }
        let open = self.open.entry(session).or_default();
        if open.len() >= OPEN_REPORTS_MAX {
            tasks.extend(open.pop_back().into_iter().flat_map(|last| last.tasks));
        }
        open.push_back(OpenReport { number, tasks });
        self.sessions.insert(node, session);
        self.ready.insert(session);
        Ok(())
    }

    /// Forgets the unacknowledged reports of an agent session that has closed. The task statuses from those reports are
    /// still written to the store.
    pub(super) fn close(&mut self, session: SessionId) {
        self.open.remove(&session);
        self.ready.remove(&session);
    }

    /// Handles a committed `change` to the store. Drops the changed task's buffered status if that status is now stored
    /// or obsolete.
    pub(super) fn observe(&mut self, store: &Store, change: &Change) {
        let Change::Task(delta) = change else { return };
        let Some(id) = delta.new.as_ref().or(delta.old.as_ref()).map(|task| task.id) else {
            return;
        };
        let Some((node, status)) = self.waiting.get(&id) else {
            return;
        };
        if !store
            .task(id)
            .is_some_and(|task| is_progress(task, *node, status))
        {
            self.ready.extend(self.sessions.get(node));
            self.waiting.remove(&id);
        }
    }

    /// Removes the reports whose statuses are all committed or obsolete. Returns the highest report number to
    /// acknowledge for each affected session.
    pub(super) fn acknowledged(&mut self) -> Vec<(SessionId, u64)> {
        let mut acknowledged = Vec::new();
        for session in std::mem::take(&mut self.ready) {
            let Some(open) = self.open.get_mut(&session) else {
                continue;
            };
            let mut number = None;
            while let Some(report) = open.front_mut() {
                while report
                    .tasks
                    .last()
                    .is_some_and(|id| !self.waiting.contains_key(id))
                {
                    report.tasks.pop_last();
                }
                if !report.tasks.is_empty() {
                    break;
                }
                number = open.pop_front().map(|report| report.number);
            }
            acknowledged.extend(number.map(|number| (session, number)));
            if open.is_empty() {
                self.open.remove(&session);
            }
        }
        acknowledged
    }

    pub(super) fn has_work(&self) -> bool {
        !self.waiting.is_empty() && self.postponed_until.is_none()
    }

    /// Returns the time at which a postponed status can be written.
    pub(super) fn wake_at(&self) -> Option<Timestamp> {
        self.postponed_until
    }

    /// Adds the buffered task statuses to `draft`, the leader's next transaction, until the transaction is full.
    pub(super) fn plan(&mut self, draft: &mut Draft<'_>) {
        self.postponed_until = None;
        let mut postponed = Vec::new();
        for (id, (node, status)) in &self.waiting {
            if draft.is_full() {
                return;
            }
            if draft
                .store()
                .task(*id)
                .is_some_and(|task| task.status.state == status.state)
            {
                let allowed_at = self.details.next(*node);
                if allowed_at > draft.now() {
                    self.throttled.insert(*node);
                    postponed.push(allowed_at);
                    continue;
                }
                self.details.take(*node, draft.now());
            }
            write(draft, *id, status);
        }
        if postponed.len() == self.waiting.len() {
            self.postponed_until = postponed.into_iter().min();
        }
    }
}

fn write(draft: &mut Draft<'_>, id: TaskId, status: &TaskStatus) {
    if let Some(task) = draft
        .store()
        .task(id)
        .filter(|task| supersedes(status, &task.status))
    {
        let runs = (status.state == TaskState::Running).then_some(draft.now());
        let running_at = task.running_at.or(runs);
        let unrecorded_restarts = status.restarts().saturating_sub(task.status.restarts());
        let mut task = Task {
            status: status.clone(),
            running_at,
            ..Task::clone(task)
        };
        if unrecorded_restarts > 0 {
            task.restarts = task.restarts_after(unrecorded_restarts, draft.now());
        }
        if let Some(service) = with_directory_pin(draft.store(), &task) {
            draft.put_service(service);
        }
        draft.put_task(task);
    }
}

/// Returns whether the leader should accept `status`, which `node` reported for `task`. The task must be assigned to
/// that node. The status must have a state that agents may report, and must supersede the stored status.
fn is_progress(task: &Task, node: NodeId, status: &TaskStatus) -> bool {
    let is_assigned = task.status.state >= TaskState::Assigned;
    task.node == Some(node)
        && is_assigned
        && is_reported_by_agents(status.state)
        && supersedes(status, &task.status)
}

/// Returns whether `new` has a later state than `old`, or the same state with different details. A final state is never
/// superseded.
fn supersedes(new: &TaskStatus, old: &TaskStatus) -> bool {
    let details_differ = (&new.message, &new.err, &new.container) != (&old.message, &old.err, &old.container);
    !old.state.is_final() && (new.state > old.state || (new.state == old.state && details_differ))
}

/// Returns whether agents may report this state. All other states are set only by the leader.
fn is_reported_by_agents(state: TaskState) -> bool {
    (TaskState::Accepted..=TaskState::Rejected).contains(&state)
}

/// Sanitises and truncates the messages in a task status, and clears an invalid container ID. This limits the size of
/// the status, which is written to the Raft log whenever the task changes. Also converts the status of an older agent.
pub(super) fn sanitize(status: &mut TaskStatus) {
    status.convert_from_version_4();
    sanitize_text(&mut status.message, MESSAGE_MAX);
    sanitize_text(&mut status.err, MESSAGE_MAX);
    if let Some(container) = &mut status.container {
        container.listening = container.listening.iter().copied().take(LISTENING_MAX).collect();
        let id = &container.container_id;
        if id.len() > CONTAINER_ID_MAX || !id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            container.container_id = String::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{VirtualCluster, service_spec};

    #[test]
    fn unacknowledged_reports_of_session_are_bounded() {
        let mut cluster = VirtualCluster::new(1, 1);
        let service = cluster.create_service(service_spec("web", 1)).unwrap();
        cluster
            .run_until(Duration::from_mins(1), |cluster| cluster.running(service) == 1)
            .unwrap();
        let task = cluster.store.service_tasks(service).next().unwrap();
        let (mut reports, session) = (StatusReports::default(), SessionId::from_bits(1));
        for number in 1..=1000_u64 {
            let statuses = vec![(
                task.id,
                TaskStatus {
                    message: number.to_string(),
                    ..task.status.clone()
                },
            )];
            reports
                .add(&cluster.store, NodeId::from_bits(1), session, number, statuses)
                .unwrap();
        }
        assert_eq!(reports.open[&session].len(), OPEN_REPORTS_MAX);
        reports.waiting.clear();
        assert_eq!(reports.acknowledged(), [(session, 1000)]);
    }
}
