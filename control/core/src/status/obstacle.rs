//! Determines why a service cannot reach its desired state, so that waiting clients can report the reason.

use std::collections::BTreeSet;

use mesh_model::id::NodeId;
use mesh_model::label::Dependency;
use mesh_model::object::{Service, Task, TaskState, UpdateStatus};
use mesh_model::spec::ServiceMode;

use super::condition::End;
use crate::leader::orchestrate::dependencies::{awaited, awaits_update, current_tasks, was_rolled_back};
use crate::leader::orchestrate::outdated::is_outdated;
use crate::leader::orchestrate::restart_policy::allows_at;
use crate::leader::orchestrate::slot::Slot;
use crate::leader::orchestrate::task_facts::{has_stand_in, is_from_current_run};
use crate::leader::orchestrate::update_status::{is_paused, is_updating};
use crate::store::Store;

/// A reason why a service cannot reach its desired state.
#[derive(Debug, Clone, PartialEq)]
pub enum Obstacle<'a> {
    /// The service waits for a dependency that is not ready yet.
    Waiting(Dependency),
    /// The service waits for a dependency that cannot become ready. The dependency does not exist, has no eligible
    /// node, has a paused or held update, was rolled back, or has ended and will not be restarted.
    DependencyFailed(Dependency),
    /// A task has failed, and the restart policy allows no replacement.
    TaskFailed(&'a Task),
    /// The service is global, and no node can run its tasks.
    NoEligibleNode,
}

/// Returns the reason why `service` does not converge, or `None` if the orchestrator can make progress. Takes time
/// in proportion to the number of tasks of the service and its dependencies.
pub fn obstacle<'a>(store: &'a Store, service: &'a Service) -> Option<Obstacle<'a>> {
    if let Some(dependency) = awaited(store, service) {
        return Some(if dependency_failure(store, service, &dependency).is_some() {
            Obstacle::DependencyFailed(dependency)
        } else {
            Obstacle::Waiting(dependency)
        });
    }
    if let Some(task) = failed_task(store, service) {
        return Some(Obstacle::TaskFailed(task));
    }
    (service.schedule.is_none() && has_no_node(store, service)).then_some(Obstacle::NoEligibleNode)
}

/// Returns a failed task of `service` that will not be replaced. Returns `None` during an update, because the
/// update's failure action decides what happens next. Also returns `None` while the service is scaling down,
/// and for a scheduled job, whose failed runs do not concern its deployment.
pub fn failed_task<'a>(store: &'a Store, service: &'a Service) -> Option<&'a Task> {
    if is_updating(service) || is_scaling_down(store, service) || service.schedule.is_some() {
        return None;
    }
    let has_failed = |task: &Task| match End::of(store, task) {
        Some(End::Failed | End::ExitedEarly) => true,
        // The program is not at fault, but the service cannot make up for a task that may not run again.
        Some(End::Stopped) => task.runs_at_most_once() || task.status.is_interrupted(),
        Some(End::Stopping | End::Finished | End::Periodic) | None => false,
    };
    current_tasks(store, service).find(|task| has_failed(task) && is_last(store, service, task))
}

/// Counts the replicas of `service` that have exited with status 0 as [`UNTIL_EXIT`](mesh_model::label::UNTIL_EXIT)
/// expects, and will not be restarted.
pub fn finished_replicas(store: &Store, service: &Service) -> usize {
    let complete = current_tasks(store, service).filter(|task| End::of(store, task) == Some(End::Finished));
    let expected = complete.filter(|task| task.spec.container.label_values().until_exit);
    expected.filter(|task| stays_ended(store, service, task)).count()
}

/// Returns the tasks of `service` that have used up their restart attempts, with those attempts reset.
pub(crate) fn with_new_attempts(store: &Store, service: &Service) -> Vec<Task> {
    let ended =
        current_tasks(store, service).filter(|it| it.status.state.is_final() && !it.restarts.is_empty());
    let given_up = ended.filter(|task| !service.spec.mode.is_job() && is_last(store, service, task));
    given_up
        .map(|task| Task {
            restarts: Vec::new(),
            ..task.clone()
        })
        .collect()
}

/// Describes why `dependent` still waits for `dependency`, as a phrase that follows the dependency's name. Returns
/// `None` if the dependency's tasks only have to reach the required condition.
pub fn dependency_cause(store: &Store, dependent: &Service, dependency: &Dependency) -> Option<String> {
    if let Some(failure) = dependency_failure(store, dependent, dependency) {
        return Some(failure.to_owned());
    }
    let service = store.service_by_name(dependency.service.as_str())?;
    if let Some(next) = awaited(store, service) {
        return Some(format!("is waiting for its own dependency {}", next.service));
    }
    let step = if service.running_analysis().is_some() {
        "canary analysis"
    } else {
        "update"
    };
    awaits_update(dependent, service).then(|| format!("has not finished its {step}"))
}

/// Returns the reason why `dependency` needs user intervention to become ready, if any. Call this only if
/// `dependent` is still waiting for `dependency`.
fn dependency_failure(store: &Store, dependent: &Service, dependency: &Dependency) -> Option<&'static str> {
    let Some(service) = store.service_by_name(dependency.service.as_str()) else {
        return Some("does not exist");
    };
    let mut tasks = current_tasks(store, service).peekable();
    let has_exited = !service.spec.mode.is_job()
        && tasks.peek().is_some()
        && tasks.all(|task| task.status.state == TaskState::Complete && is_last(store, service, task));
    if service.schedule.is_some() {
        service
            .is_idle()
            .then_some("is a scheduled job that has never succeeded (see `meshctl service run`)")
    } else if was_rolled_back(dependent, service) {
        Some("was rolled back")
    } else if is_paused(service) {
        Some("has a paused update")
    } else if service.update.as_ref().is_some_and(UpdateStatus::is_held) {
        Some("has a held canary")
    } else if failed_task(store, service).is_some() {
        Some("has failed")
    } else if has_exited {
        Some("has exited")
    } else {
        has_no_node(store, service).then_some("has no eligible node")
    }
}

/// Returns whether `task`, which has ended, has no replacement and will not get one under the restart policy.
fn is_last(store: &Store, service: &Service, task: &Task) -> bool {
    stays_ended(store, service, task) && Slot::of(task).may_get_task(store, service)
}

/// Returns whether `task` is the newest of its slot, and the restart policy allows no replacement.
fn stays_ended(store: &Store, service: &Service, task: &Task) -> bool {
    let slot = Slot::of(task);
    // After a start-first update has continued past a failure, the old task still runs.
    let has_update_ended = !is_updating(service) && !is_paused(service);
    let is_left_over =
        |other: &Task| has_update_ended && other.age() < task.age() && is_outdated(store, service, other);
    !allows_at(store, service, slot, task, task.meta.updated_at)
        && slot
            .tasks(store)
            .iter()
            .all(|other| other.id == task.id || is_superseded(store, other, task) || is_left_over(other))
}

/// Returns whether the service has more replicas than its spec requests. The orchestrator then removes the surplus,
/// starting with failed replicas.
fn is_scaling_down(store: &Store, service: &Service) -> bool {
    let ServiceMode::Replicated { replicas } = service.spec.mode else {
        return false;
    };
    let tasks = store
        .service_tasks(service.id)
        .filter(|task| task.desired_state != TaskState::Remove);
    tasks.map(|task| task.slot).collect::<BTreeSet<_>>().len() > replicas as usize
}

fn has_no_node(store: &Store, service: &Service) -> bool {
    // A service with a cluster-scoped volume has a node, or waits for one.
    service.spec.mode.is_global()
        && !service.spec.is_stopped()
        && !store.has_cluster_volumes(&Task::sample(service, 0))
        && !store.service_tasks(service.id).any(|task| task.should_run())
        && eligible_nodes(store, service).is_empty()
}

/// Returns the nodes on which a global service or job may start a task. The set is empty for other modes.
pub fn eligible_nodes(store: &Store, service: &Service) -> BTreeSet<NodeId> {
    if !service.spec.mode.is_global() {
        return BTreeSet::new();
    }
    let nodes = store.nodes().map(|node| node.id);
    nodes
        .filter(|node| Slot::on_node(service.id, *node).may_get_task(store, service))
        .collect()
}

/// Counts the [eligible nodes](eligible_nodes) that lack a task, for example between two failed starts. A node
/// lacks no task if its last one has [finished](End::Finished).
pub(super) fn vacant_nodes(store: &Store, service: &Service) -> usize {
    if !service.spec.mode.is_global() || service.is_idle() {
        return 0;
    }
    let has_finished = |task: &Task| {
        End::of(store, task) == Some(End::Finished)
            && (service.spec.mode.is_job() || stays_ended(store, service, task))
    };
    let tasks = store
        .service_tasks(service.id)
        .filter(|task| is_from_current_run(service, task));
    let occupants = tasks.filter(|task| task.should_run() || has_finished(task));
    eligible_nodes(store, service)
        .difference(&occupants.filter_map(|task| task.node).collect())
        .count()
}

fn is_superseded(store: &Store, task: &Task, by: &Task) -> bool {
    task.age() < by.age() && (!task.may_run() || has_stand_in(store, task))
}
