//! Delays the start and the updates of a service until its [dependencies](mesh_model::label::DEPENDS_ON) are ready.
//!
//! A dependency is not ready during its own update, or after that update was rolled back.
//!
//! A service waits only until it has one task with its current spec. From then on, scaling and the rest of the update
//! proceed even if a dependency fails. Restarts and rollbacks never wait, so that one failing service cannot stop the
//! recovery of others.

use std::collections::BTreeSet;

use mesh_model::id::ServiceId;
use mesh_model::label::{Condition, Dependency};
use mesh_model::name::Name;
use mesh_model::object::{Service, Task, TaskState, UpdateState};
use mesh_model::spec::ServiceMode;

use super::outdated::is_outdated;
use super::slot::Slot;
use super::task_facts::{is_completion, is_from_current_run};
use super::update_status::{is_rollback, state};
use crate::status::condition::serves;
use crate::store::{Delta, Store};

/// Returns the first dependency that keeps `service` from creating tasks with its current spec.
pub(crate) fn awaited(store: &Store, service: &Service) -> Option<Dependency> {
    let dependencies = &service.spec.labels.parsed().depends_on;
    let is_resting = service.is_idle() || service.spec.labels.parsed().stopped_scale.is_some();
    if dependencies.is_empty() || is_resting || is_rollback(service) || has_begun(store, service) {
        return None;
    }
    dependencies
        .iter()
        .find(|dependency| !is_ready(store, service, dependency))
        .cloned()
}

/// Returns whether the dependencies of `service` allow it to create tasks with its current spec.
pub(super) fn are_ready(store: &Store, service: &Service) -> bool {
    awaited(store, service).is_none()
}

/// Returns the tasks that have the current spec of `service`, including ended ones.
pub(crate) fn current_tasks<'a>(store: &'a Store, service: &'a Service) -> impl Iterator<Item = &'a Task> {
    let tasks = store.service_tasks(service.id).map(|task| &**task);
    tasks.filter(move |task| {
        task.desired_state != TaskState::Remove
            && is_from_current_run(service, task)
            && !is_outdated(store, service, task)
    })
}

pub(crate) fn has_begun(store: &Store, service: &Service) -> bool {
    current_tasks(store, service).next().is_some()
}

/// Returns whether `dependency` has given up the version that `dependent` was deployed with.
pub(crate) fn was_rolled_back(dependent: &Service, dependency: &Service) -> bool {
    dependent
        .release
        .awaits_since
        .is_some_and(|since| dependency.release.rolled_back_at > since)
}

/// Returns whether `dependent` must wait for an update of `dependency`, which can be rolled back until it completes.
pub(crate) fn awaits_update(dependent: &Service, dependency: &Service) -> bool {
    matches!(
        state(dependency),
        Some(UpdateState::Updating | UpdateState::Paused)
    ) && dependent.release.awaits_since.is_some()
}

fn is_ready(store: &Store, dependent: &Service, dependency: &Dependency) -> bool {
    let Some(service) = store.service_by_name(dependency.service.as_str()) else {
        return false;
    };
    if let Some(schedule) = &service.schedule {
        return dependency.condition != Condition::Completed || schedule.succeeded_at.is_some();
    }
    if awaits_update(dependent, service) || was_rolled_back(dependent, service) {
        return false;
    }
    let mut tasks = current_tasks(store, service);
    match (dependency.condition, service.spec.mode) {
        // A service that is scaled to 0 is not needed, but one of a stopped stack returns.
        _ if service.spec.is_stopped() => service.spec.labels.parsed().stopped_scale.is_none(),
        (Condition::Started, _) => tasks.any(has_started),
        (Condition::Healthy, _) => tasks.any(|task| serves(store, task) || is_completion(service, task)),
        (
            Condition::Completed,
            ServiceMode::ReplicatedJob {
                total_completions, ..
            },
        ) => tasks.filter(|task| is_completion(service, task)).count() >= total_completions as usize,
        (Condition::Completed, ServiceMode::GlobalJob) => {
            let done: BTreeSet<_> = tasks
                .filter(|task| is_completion(service, task))
                .map(Slot::of)
                .collect();
            let mut slots = store.nodes().map(|node| Slot::on_node(service.id, node.id));
            !done.is_empty()
                && !current_tasks(store, service).any(Task::may_be_running)
                && slots.all(|slot| done.contains(&slot) || !slot.may_get_task(store, service))
        }
        (Condition::Completed, _) => tasks.any(|task| task.status.state == TaskState::Complete),
    }
}

/// Returns whether the task's process has started. Also checks the PID, because a task stays in `Starting` until its
/// first health check passes.
fn has_started(task: &Task) -> bool {
    task.running_at.is_some()
        || task.status.state == TaskState::Complete
        || task
            .status
            .container
            .as_ref()
            .is_some_and(|container| container.pid != 0)
}

/// An index from the name of a service to the services that depend on it.
#[derive(Debug, Default)]
pub(super) struct Dependents(BTreeSet<(String, ServiceId)>);

impl Dependents {
    pub(super) fn add(&mut self, service: &Service) {
        for dependency in &service.spec.labels.parsed().depends_on {
            self.0.insert((dependency.service.clone(), service.id));
        }
    }

    /// Updates the index after a service was created, changed or removed.
    pub(super) fn update(&mut self, delta: &Delta<Service>) {
        if let Some(old) = &delta.old {
            for dependency in &old.spec.labels.parsed().depends_on {
                self.0.remove(&(dependency.service.clone(), old.id));
            }
        }
        if let Some(new) = &delta.new {
            self.add(new);
        }
    }

    /// Returns the services that may be waiting for the service called `name`.
    pub(super) fn waiting_for(&self, store: &Store, name: &Name) -> Vec<ServiceId> {
        let entries = self
            .0
            .range((name.to_string(), ServiceId::from_bits(0))..)
            .take_while(|(of, _)| of == name.as_str());
        let services = entries.filter_map(|(_, id)| store.service(*id));
        services
            .filter(|service| !has_begun(store, service))
            .map(|service| service.id)
            .collect()
    }
}
