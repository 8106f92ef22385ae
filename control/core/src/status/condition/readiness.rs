//! Decides whether a task serves. This takes constant time and does not depend on any [`Wait`](super::Wait), so the
//! orchestrator can use it too.

use mesh_model::object::{NodeState, Silence, Task};

use crate::store::Store;

/// The trust in a task's last report that it is ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Readiness {
    Confirmed,
    Unconfirmed(Doubt),
}

/// The reason why nobody can confirm that a task still serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    /// The node has only lost its meshd, and still responds to other nodes. The task probably serves.
    DaemonLost,
    /// The node is down or has left, and nothing shows that the task still runs.
    NodeLost,
}

impl Readiness {
    /// Returns `None` unless `task` has last reported itself as ready, and is meant to keep running.
    pub(super) fn of(store: &Store, task: &Task) -> Option<Self> {
        if !task.accepts_connections() {
            return None;
        }
        Some(match task.node.and_then(|node| store.member(node)) {
            Some(node) if node.status.state != NodeState::Down => Self::Confirmed,
            Some(node) if node.status.silence == Silence::DaemonOnly => Self::Unconfirmed(Doubt::DaemonLost),
            _ => Self::Unconfirmed(Doubt::NodeLost),
        })
    }
}

/// Returns whether `task` is [`Serving`](super::Condition::Serving).
pub fn serves(store: &Store, task: &Task) -> bool {
    Readiness::of(store, task) == Some(Readiness::Confirmed)
}

/// Returns whether `task` serves, or is unconfirmed only because of [`Doubt::DaemonLost`].
pub fn probably_serves(store: &Store, task: &Task) -> bool {
    matches!(
        Readiness::of(store, task),
        Some(Readiness::Confirmed | Readiness::Unconfirmed(Doubt::DaemonLost))
    )
}
