//! Decides the condition of a task. Every command that shows whether a task serves, waits or has failed reads it.
//!
//! A condition is computed from the store when it is needed. `mesh_status::task` words it for users.

mod end;
mod readiness;
#[cfg(test)]
mod tests;
mod wait;

use mesh_model::object::{Task, TaskState};

pub use self::end::{End, is_published};
use self::readiness::Readiness;
pub use self::readiness::{Doubt, probably_serves, serves};
pub use self::wait::{Binding, Wait};
use crate::store::Store;

/// The condition of one task.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Condition<'a> {
    /// The task runs, is meant to keep running and is healthy, and its node is not down.
    Serving,
    /// The task served when its node last reported.
    Unconfirmed(Doubt),
    /// The task is on its way to serving, and nothing holds it up.
    Starting,
    /// The task is meant to serve, but does not. The value is the first of its [reasons](Wait::all).
    Waiting(Wait<'a>),
    /// The task will never serve again.
    Ended(End),
}

impl<'a> Condition<'a> {
    pub fn of(store: &'a Store, task: &'a Task) -> Self {
        Self::of_ready(store, task).unwrap_or_else(|| Assessment::of(store, task).condition)
    }

    /// Returns the condition of a task that has last reported itself as ready, or `None` for any other task.
    fn of_ready(store: &Store, task: &Task) -> Option<Self> {
        Some(match Readiness::of(store, task)? {
            Readiness::Confirmed => Self::Serving,
            Readiness::Unconfirmed(doubt) => Self::Unconfirmed(doubt),
        })
    }

    /// Returns whether the task serves, or its node has only lost its meshd and still responds to other nodes.
    pub fn probably_serves(self) -> bool {
        matches!(self, Self::Serving | Self::Unconfirmed(Doubt::DaemonLost))
    }

    /// Returns whether the task has ended although it should have kept running.
    pub fn has_failed(self) -> bool {
        matches!(self, Self::Ended(end) if end.is_failure())
    }
}

/// A task with its condition, and with everything that it waits for.
#[derive(Debug, Clone, PartialEq)]
pub struct Assessment<'a> {
    pub task: &'a Task,
    pub condition: Condition<'a>,
    /// The result of [`Wait::all`]. A task that serves can wait too, for example for its replacement.
    pub waits: Vec<Wait<'a>>,
}

impl<'a> Assessment<'a> {
    pub fn of(store: &'a Store, task: &'a Task) -> Self {
        let waits = Wait::all(store, task);
        let condition = Condition::of_ready(store, task)
            .or_else(|| End::of(store, task).map(Condition::Ended))
            .or_else(|| waits.first().copied().map(Condition::Waiting))
            .unwrap_or(Condition::Starting);
        Self {
            task,
            condition,
            waits,
        }
    }

    /// Returns whether the task's process has yet to become ready for the first time.
    pub fn is_before_start(&self) -> bool {
        matches!(self.condition, Condition::Starting | Condition::Waiting(_))
            && self.task.status.state < TaskState::Running
    }
}

/// Returns [`Condition::has_failed`] for `task`.
pub fn has_failed(store: &Store, task: &Task) -> bool {
    End::of(store, task).is_some_and(End::is_failure)
}
