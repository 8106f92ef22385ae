//! Decides what the end of a task means for its service.

use std::time::Duration;

use mesh_model::object::{Health, Service, Task, TaskState};
use mesh_model::spec::RestartCondition;

use crate::leader::orchestrate::slot::Slot;
use crate::store::Store;

/// Restart delay from which a task that exits with status 0 is taken to run periodically on purpose.
const PERIODIC_DELAY: Duration = Duration::from_mins(1);

/// The cause for which a task will never serve again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The task's process may still exist, but the task is being stopped.
    Stopping,
    /// The managers or the task's node have stopped the task, or the task was lost with its node.
    Stopped,
    /// The program has exited with status 0, and its work is done.
    Finished,
    /// The program has exited with status 0, and runs again after a long restart delay.
    Periodic,
    /// The program has exited with status 0, although it should keep running.
    ExitedEarly,
    /// The program has failed or could not be started.
    Failed,
}

impl End {
    /// Returns the end of `task`, or `None` if the task may still serve.
    pub fn of(store: &Store, task: &Task) -> Option<Self> {
        match task.status.state {
            TaskState::Failed | TaskState::Rejected => Some(Self::Failed),
            TaskState::Complete => Some(Self::of_clean_exit(store, task)),
            state if state.is_final() => Some(Self::Stopped),
            _ => (!task.should_run() || is_given_up_by_node(task)).then_some(Self::Stopping),
        }
    }

    fn of_clean_exit(store: &Store, task: &Task) -> Self {
        let Some(service) = store.service(task.service) else {
            return Self::Finished;
        };
        if task.job_iteration.is_some() {
            return Self::Finished;
        }
        if is_published(service) {
            return Self::ExitedEarly;
        }
        if service.restart_condition(&task.spec) == RestartCondition::Any {
            let is_periodic =
                task.spec.restart.delay >= PERIODIC_DELAY && task.has_restart_attempts(task.meta.updated_at);
            return if is_periodic {
                Self::Periodic
            } else {
                Self::ExitedEarly
            };
        }
        // The task had to take over from one that still runs.
        let is_predecessor = |other: &Task| other.age() < task.age() && other.may_run();
        if Slot::of(task)
            .tasks(store)
            .iter()
            .any(|other| is_predecessor(other))
        {
            Self::ExitedEarly
        } else {
            Self::Finished
        }
    }

    pub fn is_failure(self) -> bool {
        matches!(self, Self::ExitedEarly | Self::Failed)
    }
}

/// Returns whether clients outside the cluster expect `service` to run.
pub fn is_published(service: &Service) -> bool {
    !service.endpoint.ports.is_empty() || !service.spec.routing().routes.is_empty()
}

/// Returns whether the node of `task` is about to report the task's end.
fn is_given_up_by_node(task: &Task) -> bool {
    task.status.container.as_ref().is_some_and(|it| match it.health {
        Health::Unhealthy | Health::Stopping => true,
        Health::Failing => it.pid == 0,
        Health::None | Health::Starting | Health::Healthy => false,
    })
}
