//! Determines why one replica of a service does not serve, or cannot be replaced.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_api::human::human_duration;
use mesh_api::status::{Subject, SubjectKind};
use mesh_convert::task::{error_text, has_failed};
use mesh_core::object::{Node, NodeState, Service, Task, TaskCause, TaskState};
use mesh_core::spec::{Availability, RestartCondition};
use mesh_core::store::Store;
use mesh_core::time::Timestamp;

use crate::nodes;

/// Time that a task may take to become ready, in addition to its start period. It includes the download of the image.
const STARTUP_MAX: Duration = Duration::from_mins(5);
/// Time for which a replacement may take to become ready while no task of its service serves.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// Time for which a new task may wait for a node, as it does while the leader places its new volumes.
const PLACEMENT_MAX: Duration = Duration::from_secs(2);
/// Number of failures of one replica that make a crash loop.
pub const LOOP_FAILURES: usize = 3;
/// Maximum time from the first to the last of those failures.
const LOOP_SPAN_MAX: Duration = Duration::from_mins(30);
/// Minimum time without a failure after which a crash loop has ended.
const LOOP_END_MIN: Duration = Duration::from_secs(30);

/// The tasks of one replica, oldest first.
pub struct Replica<'a> {
    store: &'a Store,
    tasks: Vec<&'a Task>,
}

/// The reason why a replica is not as it should be.
#[derive(Debug, Clone, Default)]
pub struct Fault {
    /// A clause without confidential values.
    pub cause: String,
    /// The error of the runtime or the output of the health check.
    pub detail: String,
    /// The nodes and volumes whose problems would explain the fault.
    pub causes: Vec<Subject>,
    /// Whether the task's process has run, so that its log is the place to look.
    pub has_log: bool,
}

/// Returns the replicas of `service` that have tasks. For a job, only the current run counts.
pub fn of<'a>(store: &'a Store, service: &Service) -> Vec<Replica<'a>> {
    let run = service.job.map(|job| job.iteration);
    let mut slots = BTreeMap::<_, Vec<&Task>>::new();
    for task in store.service_tasks(service.id) {
        if task.job_iteration == run
            && task.desired_state != TaskState::Remove
            && !store.is_absent_global_task(task)
        {
            slots.entry((task.slot, task.node.filter(|_| task.slot == 0))).or_default().push(task);
        }
    }
    let replica = |mut tasks: Vec<&'a Task>| {
        tasks.sort_by_key(|task| (task.meta.created_version, task.id));
        Replica { store, tasks }
    };
    slots.into_values().map(replica).collect()
}

/// Returns whether `task` serves. A task whose node has only lost its meshd probably does.
pub fn serves(store: &Store, task: &Task) -> bool {
    task.accepts_connections() && store.down_node(task).is_none_or(|node| node.status.is_stale())
}

/// Returns a task's name for messages. A global service's task is named after its node.
fn name(store: &Store, task: &Task) -> String {
    match task.node {
        Some(node) if task.slot == 0 => format!("the task on {}", store.hostname(node)),
        _ => format!("task {}", task.slot_name()),
    }
}

/// Describes the error of `task`, and separates the text that a runtime or a health check has written.
pub fn describe(store: &Store, task: &Task) -> Fault {
    let (name, text) = (name(store, task), error_text(task, store));
    let image = task.spec.container.image.split('@').next().unwrap_or_default();
    let is_foreign = !text.is_empty() && text == task.status.err;
    let blocked =
        store.task_obstacle(task).filter(|(_, it)| it.name().is_some() && !task.status.state.is_final());
    let (cause, detail) = match task.status.cause {
        // The volume's own problem has the reason.
        _ if let Some((volume, _)) = blocked => (format!("{name} waits for volume {volume}"), String::new()),
        _ if task.is_failing() && !store.is_held_back(task) => {
            (format!("{name} fails its health check"), text)
        }
        Some(TaskCause::Unhealthy) if is_foreign => (format!("{name} failed its health check"), text),
        None if is_foreign => (format!("{name} cannot run image {image}"), text),
        _ if text.is_empty() && task.status.state == TaskState::Complete => {
            (format!("{name} exited with status 0, but should keep running"), text)
        }
        _ if text.is_empty() => (format!("{name} is {}", task.status.state), text),
        _ => (format!("{name}: {}", text.strip_prefix("task: ").unwrap_or(&text)), String::new()),
    };
    let volume = blocked.map(|(volume, _)| SubjectKind::Volume.named(volume));
    let pinned = store.directory_pin(task).and_then(|pin| store.node(pin.node));
    let awaited = store.down_node(task).or(store.possible_twin_node(task)).or(pinned);
    let awaited = awaited.filter(|node| node.status.state != NodeState::Ready).map(AsRef::as_ref);
    let is_unplaced = task.status.state == TaskState::Pending;
    let candidates = nodes::members(store)
        .filter(|node| is_unplaced && node.status.state != NodeState::Ready && could_run(node, task));
    let causes =
        volume.into_iter().chain(awaited.into_iter().chain(candidates).map(nodes::subject)).collect();
    let has_log = task.status.container.as_ref().is_some_and(|it| it.pid != 0 || it.exit_code.is_some());
    Fault { cause, detail, causes, has_log: has_log && awaited.is_none() && !task.accepts_connections() }
}

/// Returns whether `node` would be a candidate for `task` if it were ready and empty.
fn could_run(node: &Node, task: &Task) -> bool {
    let (has, wants) = (node.description.resources, task.spec.resources.reservations);
    node.spec.availability == Availability::Active
        && task.spec.placement.admits(node)
        && has.memory_bytes >= wants.memory_bytes
        && has.nano_cpus >= wants.nano_cpus
}

impl<'a> Replica<'a> {
    pub fn serves(&self) -> bool {
        self.tasks.iter().any(|task| serves(self.store, task))
    }

    fn live(&self) -> impl DoubleEndedIterator<Item = &'a Task> {
        self.tasks.iter().copied().filter(|task| task.should_run() && !task.status.state.is_final())
    }

    /// Returns the fault of a replica whose tasks fail again and again, even if one runs at the moment.
    pub fn crash_loop(&self, now: Timestamp) -> Option<Fault> {
        let newest = self
            .tasks
            .last()
            .filter(|it| it.job_iteration.is_none() || it.status.state != TaskState::Complete)?;
        let is_alike =
            |task: &&Task| task.spec_version == newest.spec_version && has_failed(task, self.store);
        let failed: Vec<_> = self.tasks.iter().copied().rev().filter(is_alike).take(LOOP_FAILURES).collect();
        let [last, first] = [failed.first()?, failed.get(LOOP_FAILURES - 1)?];
        let (span, pause) =
            (last.status.timestamp.since(first.status.timestamp), now.since(last.status.timestamp));
        (span <= LOOP_SPAN_MAX && pause < span.max(LOOP_END_MIN)).then(|| {
            let fault = describe(self.store, last);
            Fault { cause: format!("{} (it keeps failing)", fault.cause), ..fault }
        })
    }

    /// Returns the fault of a replica that is waiting for something other than a normal start.
    pub fn obstacle(&self, now: Timestamp) -> Option<Fault> {
        let store = self.store;
        // The ports and resources of a task that is stopping are about to become free.
        let is_vacating = self.tasks.iter().any(|task| store.is_stopping(task));
        let is_overdue = |task: &Task| now.since(task.meta.created_at) > PLACEMENT_MAX && !is_vacating;
        let is_stuck = |task: &&Task| {
            (task.status.has_error() && task.status.state < TaskState::Starting && is_overdue(task))
                || task.is_failing()
                || store.down_node(task).is_some()
                || store.is_held_back(task)
                || store.describe_directory_pin(task).is_some()
                || store.describe_stale_wait(task).is_some()
                || (task.desired_state == TaskState::Ready && store.possible_twin_node(task).is_some())
                || (!task.accepts_connections()
                    && store.task_obstacle(task).is_some_and(|it| it.1.name().is_some()))
                || (store.must_leave_node(task)
                    && store.volumes_of(task).is_some_and(|set| set.error.is_some()))
        };
        let stuck = self.live().rfind(is_stuck).map(|task| describe(store, task));
        let lost = self.live().filter_map(|task| store.down_node(task)).map(|node| nodes::subject(node));
        let mut fault = stuck.or_else(|| self.slow_start(now))?;
        fault.causes.extend(lost);
        Some(fault)
    }

    fn starting(&self) -> Option<&'a Task> {
        self.live().next_back().filter(|it| it.status.state < TaskState::Running)
    }

    fn slow_start(&self, now: Timestamp) -> Option<Fault> {
        let task = self.starting()?;
        let container = &task.spec.container;
        let granted =
            container.health.start_period.max(container.label_values().start_grace).unwrap_or_default();
        self.overdue(task, STARTUP_MAX.saturating_add(granted), now)
    }

    /// Returns the fault of a replica that has served before, and whose replacement is not ready soon. Call this if the
    /// service is down. The start grace keeps the task alive, but only a start period declares the outage as expected.
    pub fn slow_replacement(&self, now: Timestamp) -> Option<Fault> {
        let task = self.starting().filter(|task| task.succession.is_some())?;
        self.overdue(task, OUTAGE_MAX.max(task.spec.container.health.start_period.unwrap_or_default()), now)
    }

    fn overdue(&self, task: &Task, limit: Duration, now: Timestamp) -> Option<Fault> {
        let is_moving = self.store.volumes_of(task).is_some_and(|set| set.transfer.is_some());
        (now.since(task.meta.created_at.max(task.start_at)) > limit && !is_moving).then(|| {
            let limit = human_duration(i64::try_from(limit.as_secs()).unwrap_or(i64::MAX)).to_lowercase();
            let cause = format!("{} is still {} after {limit}", name(self.store, task), task.status.state);
            Fault { cause, detail: task.status.err.clone(), ..describe(self.store, task) }
        })
    }

    /// Returns the fault of a replica whose task was lost or stopped with its node, if the restart policy forbids another.
    pub fn abandoned(&self) -> Option<Fault> {
        let last = self.tasks.last().filter(|it| it.slot > 0 && self.live().next().is_none())?;
        let service = self.store.service(last.service)?;
        let is_final = service.restart_condition(&last.spec) == RestartCondition::None
            && !last.spec.container.label_values().until_exit;
        (is_final && matches!(last.status.state, TaskState::Shutdown | TaskState::Orphaned)).then(|| {
            let cause = format!(
                "{} has ended with its node, and is not restarted until `meshctl service update --force {}`",
                name(self.store, last),
                service.spec.name
            );
            Fault { cause, ..Fault::default() }
        })
    }

    /// Returns the fault of a replica whose last task has failed, and whose replacement does not serve yet.
    pub fn crash(&self) -> Option<Fault> {
        let [.., failed, next] = self.tasks[..] else { return None };
        let is_pending = next.should_run() && next.status.state < TaskState::Running;
        (is_pending && has_failed(failed, self.store) && failed.spec_version == next.spec_version)
            .then(|| describe(self.store, failed))
    }
}
