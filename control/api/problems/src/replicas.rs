//! Determines when the [condition](mesh_core::status::condition) of a replica's tasks has become a fault.

use std::time::Duration;

use mesh_api::human::human_duration;
use mesh_api::status::{Subject, SubjectKind};
use mesh_core::features::data;
use mesh_core::status::condition::{Assessment, Condition, End, Wait};
use mesh_core::status::{self, Replica};
use mesh_core::store::Store;
use mesh_model::object::{Node, NodeState, Service, Task, TaskCause, TaskState};
use mesh_model::spec::Availability;
use mesh_model::time::Timestamp;
use mesh_status::task::explanation;

use crate::{networks, nodes};

/// Time that a task may take to become ready, in addition to its start period. It includes the download of the image.
const STARTUP_MAX: Duration = Duration::from_mins(5);
/// Time for which a replacement may take to become ready while no task of its service serves.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// Time for which a new task may wait for a node, as it does while the leader places its new volumes.
const PLACEMENT_MAX: Duration = Duration::from_secs(2);
/// Time within which a node reports the ports of a task that has become healthy.
const PORT_REPORT_MAX: Duration = Duration::from_secs(5);
/// Number of failures of one replica that make a crash loop.
pub const LOOP_FAILURES: usize = 3;
/// Maximum time from the first to the last of those failures.
const LOOP_SPAN_MAX: Duration = Duration::from_mins(30);
/// Minimum time without a failure after which a crash loop has ended.
const LOOP_END_MIN: Duration = Duration::from_secs(30);

/// The reason why a replica is not as it should be.
#[derive(Debug, Clone, Default)]
pub struct Fault {
    /// A clause without confidential values.
    pub cause: String,
    /// The error of the runtime or the output of the health check.
    pub detail: String,
    /// The nodes, volumes and networks whose problems would explain the fault.
    pub causes: Vec<Subject>,
    /// Whether the task's process has run, so that its log is the place to look.
    pub has_log: bool,
    /// The full network that keeps a new task from starting. It does not affect the replica's other tasks.
    pub full_network: Option<Subject>,
}

/// Returns a task's name for messages. A global service's task is named after its node.
fn name(store: &Store, task: &Task) -> String {
    match task.node {
        Some(node) if task.slot == 0 => format!("the task on {}", store.hostname(node)),
        _ => format!("task {}", task.slot_name()),
    }
}

/// Describes the condition of a task, and separates the text that a runtime or a health check has written.
pub fn describe(store: &Store, assessment: &Assessment<'_>) -> Fault {
    let task = assessment.task;
    let (cause, detail) = words(store, assessment);
    let mut fault = Fault {
        cause,
        detail,
        ..Fault::default()
    };
    for wait in &assessment.waits {
        match wait {
            Wait::Volume(name, _) => fault.causes.push(SubjectKind::Volume.named(name)),
            Wait::Address(network) if assessment.is_before_start() => {
                fault.full_network = Some(networks::subject(network));
            }
            Wait::Address(network) => fault.causes.push(networks::subject(network)),
            _ => {}
        }
    }
    let pinned = data::directory_pin(store, task).and_then(|pin| store.node(pin.node));
    let awaited = store
        .down_node(task)
        .or(status::possible_twin_node(store, task))
        .or(pinned)
        .filter(|node| node.status.state != NodeState::Ready);
    fault.causes.extend(awaited.map(|node| nodes::subject(node)));
    if task.status.state == TaskState::Pending {
        let absent = nodes::members(store).filter(|it| it.status.state != NodeState::Ready);
        fault
            .causes
            .extend(absent.filter(|node| could_run(node, task)).map(nodes::subject));
    }
    let has_run = task
        .status
        .container
        .as_ref()
        .is_some_and(|it| it.pid != 0 || it.exit_code.is_some());
    fault.has_log = has_run && awaited.is_none() && assessment.condition != Condition::Serving;
    fault
}

/// Returns the [cause](Fault::cause) and the [detail](Fault::detail) for a task.
fn words(store: &Store, assessment: &Assessment<'_>) -> (String, String) {
    let task = assessment.task;
    let name = name(store, task);
    let err = &task.status.err;
    match assessment.waits.iter().find(|wait| is_fault(wait)) {
        // The volume's own problem has the reason.
        Some(Wait::Volume(volume, _)) => return (format!("{name} waits for volume {volume}"), String::new()),
        Some(Wait::HealthCheck) => return (format!("{name} fails its health check"), err.clone()),
        _ => {}
    }
    if let Some(text) = explanation(assessment, store) {
        return (format!("{name}: {text}"), String::new());
    }
    let image = task.spec.container.image.split('@').next().unwrap_or_default();
    match (assessment.condition, task.status.cause) {
        (Condition::Ended(End::ExitedEarly), _) => (
            format!("{name} exited with status 0, but should keep running"),
            err.clone(),
        ),
        _ if err.is_empty() => (format!("{name} is {}", task.status.state), String::new()),
        (_, Some(TaskCause::Unhealthy)) => (format!("{name} failed its health check"), err.clone()),
        (_, None) => (format!("{name} cannot run image {image}"), err.clone()),
        (Condition::Ended(End::Failed), Some(_)) => (format!("{name} has failed: {err}"), String::new()),
        (_, Some(_)) => (format!("{name}: {err}"), String::new()),
    }
}

/// Returns whether `wait` is a fault at once. Other waits are normal steps, or a fault only if they last.
fn is_fault(wait: &Wait<'_>) -> bool {
    match wait {
        Wait::AttachedContainer
        | Wait::Volume(..)
        | Wait::PinnedDirectory(_)
        | Wait::JobResult
        | Wait::OwnNode(_)
        | Wait::Twin(_)
        | Wait::DataNode
        | Wait::StaleBackend(_)
        | Wait::FailedMove(_)
        | Wait::UpdatePostponed
        | Wait::NodeDown(_)
        | Wait::HealthCheck => true,
        Wait::Directory
        | Wait::Move(_)
        | Wait::Placement(_)
        | Wait::IngressAddress
        | Wait::GatewayAddress
        | Wait::Address(_)
        | Wait::Preparation => false,
    }
}

/// Returns whether `node` would be a candidate for `task` if it were ready and empty.
fn could_run(node: &Node, task: &Task) -> bool {
    let (has, wants) = (node.description.resources, task.spec.resources.reservations);
    node.spec.availability == Availability::Active
        && task.spec.placement.admits(node)
        && has.memory_bytes >= wants.memory_bytes
        && has.nano_cpus >= wants.nano_cpus
}

/// Returns the tasks of `replica` that are meant to run and have not ended, oldest first.
fn live<'r, 'a>(replica: &'r Replica<'a>) -> impl DoubleEndedIterator<Item = &'r Assessment<'a>> {
    replica.tasks.iter().filter(|it| it.task.may_run())
}

fn starting<'r, 'a>(replica: &'r Replica<'a>) -> Option<&'r Assessment<'a>> {
    live(replica).next_back().filter(|it| it.is_before_start())
}

/// Returns the fault of a replica whose tasks fail again and again, even if one runs at the moment.
pub fn crash_loop(store: &Store, replica: &Replica<'_>, now: Timestamp) -> Option<Fault> {
    let newest = replica
        .tasks
        .last()
        .filter(|it| it.condition != Condition::Ended(End::Finished))?;
    let is_alike =
        |it: &&Assessment<'_>| it.task.spec_version == newest.task.spec_version && it.condition.has_failed();
    let failed: Vec<_> = replica
        .tasks
        .iter()
        .rev()
        .filter(is_alike)
        .take(LOOP_FAILURES)
        .collect();
    let last = failed.first()?;
    let first = failed.get(LOOP_FAILURES - 1)?;
    let span = last.task.status.timestamp.since(first.task.status.timestamp);
    let pause = now.since(last.task.status.timestamp);
    (span <= LOOP_SPAN_MAX && pause < span.max(LOOP_END_MIN)).then(|| {
        let fault = describe(store, last);
        Fault {
            cause: format!("{} (it keeps failing)", fault.cause),
            ..fault
        }
    })
}

/// Returns the fault of a replica that is waiting for something other than a normal start.
pub fn obstacle(store: &Store, replica: &Replica<'_>, now: Timestamp) -> Option<Fault> {
    // The addresses, ports and resources of a task that is stopping are about to become free.
    let is_vacating = replica.tasks.iter().any(|it| status::is_stopping(store, it.task));
    let is_stuck = |it: &&Assessment<'_>| {
        let is_overdue = now.since(it.task.meta.created_at) > PLACEMENT_MAX && !is_vacating;
        it.waits.iter().any(|wait| match wait {
            Wait::Placement(_) | Wait::Address(_) | Wait::Preparation => is_overdue,
            wait => is_fault(wait),
        })
    };
    let stuck = live(replica).rfind(is_stuck).map(|it| describe(store, it));
    let mut fault = stuck.or_else(|| slow_start(store, replica, now))?;
    let lost = live(replica).filter_map(|it| store.down_node(it.task));
    fault.causes.extend(lost.map(|node| nodes::subject(node)));
    Some(fault)
}

fn slow_start(store: &Store, replica: &Replica<'_>, now: Timestamp) -> Option<Fault> {
    let starting = starting(replica)?;
    let container = &starting.task.spec.container;
    let granted = container
        .health
        .start_period
        .max(container.label_values().start_grace)
        .unwrap_or_default();
    overdue(store, starting, STARTUP_MAX.saturating_add(granted), now)
}

/// Returns the fault of a replica that has served before, and whose replacement is not ready soon. Call this if the
/// service is down. The start grace keeps the task alive, but only a start period declares the outage as expected.
pub fn slow_replacement(store: &Store, replica: &Replica<'_>, now: Timestamp) -> Option<Fault> {
    let starting = starting(replica).filter(|it| it.task.succession.is_some())?;
    let start_period = starting
        .task
        .spec
        .container
        .health
        .start_period
        .unwrap_or_default();
    overdue(store, starting, OUTAGE_MAX.max(start_period), now)
}

/// Returns the fault of a replica whose task counts as running, but has not opened a port of its predecessor.
pub fn missing_listener(
    store: &Store,
    service: &Service,
    replica: &Replica<'_>,
    now: Timestamp,
) -> Option<Fault> {
    let (task, port) = replica.missing_listener(service)?;
    let start_period = task.spec.container.health.start_period.unwrap_or_default();
    let is_overdue = now.since(task.meta.created_at.max(task.start_at)) > OUTAGE_MAX.max(start_period)
        && now.since(task.running_at?) > PORT_REPORT_MAX;
    is_overdue.then(|| Fault {
        cause: format!("{} does not listen on port {port}", name(store, task)),
        has_log: true,
        ..Fault::default()
    })
}

fn overdue(store: &Store, starting: &Assessment<'_>, limit: Duration, now: Timestamp) -> Option<Fault> {
    let task = starting.task;
    let is_moving = starting.waits.iter().any(|it| matches!(it, Wait::Move(_)));
    (now.since(task.meta.created_at.max(task.start_at)) > limit && !is_moving).then(|| {
        let limit = human_duration(i64::try_from(limit.as_secs()).unwrap_or(i64::MAX)).to_lowercase();
        Fault {
            cause: format!(
                "{} is still {} after {limit}",
                name(store, task),
                task.status.state
            ),
            detail: task.status.err.clone(),
            ..describe(store, starting)
        }
    })
}

/// Returns the fault of a replica whose last task has ended without an error, if the restart condition forbids another.
pub fn abandoned(store: &Store, service: &Service, replica: &Replica<'_>) -> Option<Fault> {
    if live(replica).next().is_some() {
        return None;
    }
    let Assessment { task, condition, .. } = *replica.tasks.last()?;
    let is_final = !task.meets_restart_condition(service.restart_condition(&task.spec), &task.status);
    let event = match condition {
        Condition::Ended(End::Stopped) if is_final && task.slot > 0 => "has ended with its node",
        Condition::Ended(End::ExitedEarly) if is_final => "has exited with status 0",
        _ => return None,
    };
    Some(Fault {
        cause: format!(
            "{} {event}, and is not restarted until `meshctl service update --force {}`",
            name(store, task),
            service.spec.name
        ),
        has_log: condition.has_failed(),
        ..Fault::default()
    })
}

/// Returns the fault of a replica whose last task has failed, and whose replacement does not serve yet.
pub fn crash(store: &Store, replica: &Replica<'_>) -> Option<Fault> {
    let [.., failed, next] = &replica.tasks[..] else {
        return None;
    };
    let is_alike = failed.task.spec_version == next.task.spec_version;
    (next.is_before_start() && failed.condition.has_failed() && is_alike).then(|| describe(store, failed))
}
