//! Finds the last proven spec of a replica, which the replica restarts until the new spec has had a ready task.

use std::sync::Arc;

use mesh_model::object::{Service, Task, TaskState, UpdateState};

use super::outdated::is_outdated;
use super::spec_change::check_references;
use super::succession::STABLE_AFTER;
use super::task_facts::{ended_by_itself, never_ran};
use super::update_status::state;
use crate::features::data::ownership::may_have_migrated_replica;
use crate::store::Store;

/// Returns whether `task` has become ready, and has not failed its update right afterwards.
fn was_ready(task: &Task) -> bool {
    task.running_at.is_some_and(|at| {
        !task.monitored || !ended_by_itself(task) || task.meta.updated_at.since(at) >= STABLE_AFTER
    })
}

fn is_proof(service: &Service, task: &Task) -> bool {
    task.spec_version == service.spec_version && was_ready(task)
}

/// Returns the newest of a slot's `tasks` that has proved an earlier spec, if the slot may still have to run that spec.
/// `tasks` are sorted oldest first.
pub(super) fn witness<'t>(store: &Store, service: &Service, tasks: &'t [Arc<Task>]) -> Option<&'t Arc<Task>> {
    if !matches!(state(service), Some(UpdateState::Updating | UpdateState::Paused)) {
        return None;
    }
    let proven = tasks.iter().rfind(|task| {
        task.desired_state != TaskState::Remove && was_ready(task) && is_outdated(store, service, task)
    })?;
    let has_networks = proven.spec.networks.iter().all(|attachment| {
        store
            .network(attachment.network)
            .is_some_and(|network| network.is_visible())
    });
    let may_run = has_networks
        && check_references(store, &proven.spec).is_ok()
        && !may_have_migrated_replica(store, service, tasks.iter().map(AsRef::as_ref), &proven.spec)
        && !store
            .service_tasks(service.id)
            .any(|task| is_proof(service, task));
    may_run.then_some(proven)
}

/// Returns the last task that has tried to run the slot's proven spec, if the slot should restart that spec.
pub(super) fn last_of_proven_spec<'t>(
    store: &Store,
    service: &Service,
    tasks: &'t [Arc<Task>],
) -> Option<&'t Arc<Task>> {
    let version = witness(store, service, tasks)?.spec_version;
    tasks.iter().rfind(|task| {
        task.spec_version == version && task.desired_state != TaskState::Remove && !never_ran(task)
    })
}

/// Returns the task that the slot's next task follows. That is the newest one, unless it has only stood in for a task
/// with the current spec which has since become ready.
pub(super) fn last<'t>(service: &Service, tasks: &'t [Arc<Task>]) -> Option<&'t Arc<Task>> {
    let kept = || {
        tasks
            .iter()
            .filter(|task| task.desired_state != TaskState::Remove)
    };
    if kept().any(|task| is_proof(service, task)) {
        kept().rfind(|task| task.spec_version == service.spec_version)
    } else {
        kept().next_back()
    }
}
