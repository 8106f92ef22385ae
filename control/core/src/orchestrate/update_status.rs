//! What the store says of a service's update, in Swarm's words.

use std::collections::BTreeSet;
use std::time::Duration;

use super::outdated::count_outdated_slots;
use crate::draft::Draft;
use crate::object::{Service, Task, UpdateState, UpdateStatus};
use crate::spec::{UpdateConfig, UpdateOrder};
use crate::store::Store;
use crate::time::Timestamp;

/// Message of an update that is under way.
pub(super) const IN_PROGRESS: &str = "update in progress";

/// The status of an update that begins, for a service that was given another spec; `None` when its tasks are what it
/// wants.
pub(super) fn begin(store: &Store, service: &Service, now: Timestamp) -> Option<UpdateStatus> {
    let update = status(store, service, UpdateState::Updating, IN_PROGRESS, now)?;
    (update.slots > 0).then_some(update)
}

/// The same for a service that was given its previous spec.
pub(super) fn begin_rollback(
    store: &Store,
    service: &Service,
    message: &str,
    now: Timestamp,
) -> Option<UpdateStatus> {
    status(store, service, UpdateState::RollbackStarted, message, now)
}

/// Jobs have none: they are not updated, they run again.
fn status(
    store: &Store,
    service: &Service,
    state: UpdateState,
    message: &str,
    now: Timestamp,
) -> Option<UpdateStatus> {
    (!service.spec.mode.is_job()).then(|| UpdateStatus {
        state,
        started_at: now,
        completed_at: None,
        message: message.to_owned(),
        slots: count_outdated_slots(store, service),
        failed: BTreeSet::new(),
    })
}

/// How far the service's last update is.
pub(super) fn state(service: &Service) -> Option<UpdateState> {
    service.update.as_ref().map(|update| update.state)
}

/// Whether an update of the service, or a rollback, is neither at its end nor paused.
pub(super) fn is_updating(service: &Service) -> bool {
    matches!(state(service), Some(UpdateState::Updating | UpdateState::RollbackStarted))
}

/// Whether the service's update stopped after failures.
pub(super) fn is_paused(service: &Service) -> bool {
    matches!(state(service), Some(UpdateState::Paused | UpdateState::RollbackPaused))
}

/// Whether the service is being taken back to its previous spec.
pub(super) fn is_rollback(service: &Service) -> bool {
    matches!(state(service), Some(UpdateState::RollbackStarted | UpdateState::RollbackPaused))
}

/// Whether the service was never changed in a way that its tasks would have to follow.
pub(super) fn was_never_updated(service: &Service) -> bool {
    service.spec_version == 1 && service.update.is_none()
}

/// Whether an update that is under way made the task, and reads from it how far the task's slot is.
pub(super) fn is_of_update(service: &Service, task: &Task) -> bool {
    is_updating(service) && task.monitored && task.spec_version == service.spec_version
}

/// How the service's tasks are replaced now.
pub(super) fn config(service: &Service) -> &UpdateConfig {
    if is_rollback(service) { &service.spec.rollback } else { &service.spec.update }
}

/// Which of the old and the new task goes first now.
pub(super) fn order(service: &Service) -> UpdateOrder {
    config(service).order
}

/// How long a new task is monitored: no shorter than what lies between two of them, so that the one is judged
/// before the other is touched.
pub(super) fn monitor_period(config: &UpdateConfig) -> Duration {
    config.monitor.max(config.delay)
}

/// Ends an update, or a rollback, as done.
pub(super) fn complete(draft: &mut Draft<'_>, service: &Service) {
    let (state, message) = if is_rollback(service) {
        (UpdateState::RollbackCompleted, "rollback completed")
    } else {
        (UpdateState::Completed, "update completed")
    };
    let (message, completed_at) = (message.to_owned(), Some(draft.now()));
    let update = service.update.clone().map(|update| UpdateStatus { state, completed_at, message, ..update });
    draft.put_service(Service { update, ..service.clone() });
}
