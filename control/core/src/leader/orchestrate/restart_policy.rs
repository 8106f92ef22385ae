//! Evaluates restart policies.
//!
//! Each task carries the times of the restarts that preceded it and passes them on to its replacement. The attempt
//! count therefore does not depend on the task history limit and survives leader changes.

use std::time::Duration;

use mesh_model::id::ServiceId;
use mesh_model::object::{NodeState, Service, Task, TaskState};
use mesh_model::time::Timestamp;

use super::slot::Slot;
use super::successor_version::keeps_version;
use super::task_facts::{ended_at, ended_by_itself, never_ran};
use crate::leader::draft::Draft;
use crate::store::Store;

/// Time for which a dependency's new task excuses the failures of the tasks that need it.
const DEPENDENCY_START_TIME: Duration = Duration::from_mins(10);

/// Returns whether the restart policy of `last`, the slot's newest task, allows a replacement.
pub(super) fn allows(draft: &Draft<'_>, service: &Service, slot: Slot, last: &Task) -> bool {
    allows_at(draft.store(), service, slot, last, ended_at(draft, last))
}

/// Returns whether the task `last`, which ended at the time `ended`, may be replaced under its restart policy.
pub(crate) fn allows_at(store: &Store, service: &Service, slot: Slot, last: &Task, ended: Timestamp) -> bool {
    if last.runs_at_most_once() {
        return !may_have_started(last);
    }
    let condition = last.meets_restart_condition(service.restart_condition(&last.spec), &last.status);
    // Ignore the restart policy and always replace a task that was stopped before it ever ran. Do the same for a task
    // of a job or global service if the task was shut down and did not end on its own.
    let never_started = never_ran(last) && !last.status.is_interrupted();
    let always_replaced =
        never_started || ((slot.node.is_some() || service.spec.mode.is_job()) && !ended_by_itself(last));
    always_replaced || (condition && (!ended_by_itself(last) || has_attempts(store, service, last, ended)))
}

/// Returns the restart times to store in `successor`, the task that replaces `last`.
///
/// `now` is added to the list only if `last` ended on its own. Moving a task to another node therefore does not count
/// as a restart, and neither does a failure while the task [lacks a dependency](lacks_dependency).
///
/// The list is empty if the spec version changed or the restart policy has no attempt limit.
pub(super) fn carried_restarts(
    store: &Store,
    successor: &Task,
    last: &Task,
    now: Timestamp,
) -> Vec<Timestamp> {
    if last.spec.restart.max_attempts == 0 || last.spec_version != successor.spec_version {
        return Vec::new();
    }
    last.restarts_after(
        (ended_by_itself(last) && !lacks_dependency(store, last, now)).into(),
        now,
    )
}

/// Returns `false` only if the task's process is known not to have started.
fn may_have_started(task: &Task) -> bool {
    let has_exited = task
        .status
        .container
        .as_ref()
        .is_some_and(|container| container.exit_code.is_some());
    match task.status.state {
        TaskState::New | TaskState::Pending => false,
        TaskState::Shutdown => task.running_at.is_some() || has_exited || task.status.is_interrupted(),
        _ => true,
    }
}

/// Returns whether a service that `task` may need is on its way back, as a database is while its node boots.
///
/// Besides the declared dependencies, that can be any service with a volume in the task's networks. Two such services
/// must not excuse each other's failures for ever, so for a task with a volume, only an absent node counts.
fn lacks_dependency(store: &Store, task: &Task, now: Timestamp) -> bool {
    let is_away = |other: &Task| {
        other
            .node
            .and_then(|node| store.node(node))
            .is_some_and(|node| node.status.state != NodeState::Ready)
    };
    let is_returning = |service: ServiceId| {
        let live = || {
            store
                .service_tasks(service)
                .filter(|it| it.should_run() && it.job_iteration.is_none())
        };
        let is_recent = |it: &Task| now.since(it.meta.created_at) < DEPENDENCY_START_TIME;
        let crashes = store
            .service_tasks(service)
            .filter(|it| ended_by_itself(it) && is_recent(it))
            .count();
        let keeps_crashing = crashes > live().count();
        let is_starting = |it: &Task| !it.accepts_connections() && is_recent(it) && !keeps_crashing;
        live().next().is_some() && live().all(|other| is_starting(other) || is_away(other))
    };
    let declared = store
        .service(task.service)
        .into_iter()
        .flat_map(|it| &it.spec.labels.parsed().depends_on);
    let declared = declared.filter_map(|it| Some(store.service_by_name(&it.service)?.id));
    let neighbours = task
        .spec
        .networks
        .iter()
        .flat_map(|it| store.network_tasks(it.network));
    let stateful = neighbours.filter(|it| !it.volumes.is_empty() && (task.volumes.is_empty() || is_away(it)));
    declared
        .chain(stateful.map(|other| other.service))
        .filter(|id| *id != task.service)
        .any(is_returning)
}

fn has_attempts(store: &Store, service: &Service, last: &Task, ended: Timestamp) -> bool {
    let is_new_version = last.spec_version != service.spec_version && !keeps_version(store, service, last);
    is_new_version || last.has_restart_attempts(ended)
}
