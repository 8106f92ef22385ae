//! Explains why a service does not converge, for clients that wait for it.

use super::dependencies::{awaited, current_tasks};
use super::restart_policy::allows_at;
use super::slot::Slot;
use super::update_status::{is_paused, is_updating};
use crate::dependency::Dependency;
use crate::object::{Service, Task, TaskState};
use crate::store::Store;

/// A reason why a service cannot reach its desired state.
#[derive(Debug, Clone, PartialEq)]
pub enum Obstacle<'a> {
    /// The service waits for a dependency that is not ready yet.
    Waiting(Dependency),
    /// The service waits for a dependency that does not exist, or that has failed and is not restarted.
    DependencyFailed(Dependency),
    /// A task has failed, and the restart policy allows no replacement.
    TaskFailed(&'a Task),
    /// The service is global, and no node can run its tasks.
    NoEligibleNode,
}

impl Store {
    /// Returns the reason why `service` does not converge, or `None` if the orchestrator can make progress. Takes time
    /// in proportion to the number of tasks of the service and its dependencies.
    pub fn obstacle<'a>(&'a self, service: &'a Service) -> Option<Obstacle<'a>> {
        if let Some(dependency) = awaited(self, service) {
            let found = self.service_by_name(dependency.service.as_str());
            let has_failed = found.is_none_or(|found| is_paused(found) || self.failed_task(found).is_some());
            return Some(if has_failed {
                Obstacle::DependencyFailed(dependency)
            } else {
                Obstacle::Waiting(dependency)
            });
        }
        if let Some(task) = self.failed_task(service) {
            return Some(Obstacle::TaskFailed(task));
        }
        let has_no_node = service.spec.mode.is_global()
            && !self.service_tasks(service.id).any(|task| task.should_run())
            && !self.nodes().any(|node| Slot::on_node(service.id, node.id).may_get_task(self, service));
        has_no_node.then_some(Obstacle::NoEligibleNode)
    }

    /// Returns a failed task of `service` that will not be replaced. Returns `None` during an update, because the update's failure
    /// action decides what happens next.
    pub fn failed_task<'a>(&'a self, service: &'a Service) -> Option<&'a Task> {
        let is_final = |task: &&Task| {
            let slot = Slot::of(task);
            matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
                && !allows_at(self, service, slot, task, task.meta.updated_at)
                && slot.may_get_task(self, service)
                && slot.tasks(self).iter().all(|other| other.id == task.id || is_superseded(other, task))
        };
        if is_updating(service) { None } else { current_tasks(self, service).find(is_final) }
    }
}

fn is_superseded(task: &Task, by: &Task) -> bool {
    task.age() < by.age() && (!task.should_run() || task.status.state.is_final())
}
