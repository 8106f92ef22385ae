//! Chooses the spec version of a replacement task while an update or rollback is unfinished.

use mesh_model::object::{Service, Task, UpdateState};

use super::dependencies;
use super::outdated::is_outdated;
use super::task_facts::{bind_to_volumes, ended_by_itself};
use super::update_status::state;
use crate::store::Store;

/// Returns whether a slot's most recent task (`last`) must wait for a rollback instead of being restarted.
///
/// This is the case if the task ended on its own and has the spec version that is being rolled back. The task is
/// replaced when the rollback reaches its slot.
pub(super) fn awaits_update(store: &Store, service: &Service, last: &Task) -> bool {
    let back = state(service) == Some(UpdateState::RollbackStarted);
    back && ended_by_itself(last) && is_outdated(store, service, last)
}

/// Returns whether the replacement for the task `last` must keep that task's old spec version.
///
/// This is the case if a rolling update is running or paused and has not reached the task's slot. Without this rule,
/// restarts would spread the untested new version faster than the update allows. The task also keeps its
/// version while the new version waits for a dependency.
pub(super) fn keeps_version(store: &Store, service: &Service, last: &Task) -> bool {
    let unfinished = matches!(state(service), Some(UpdateState::Updating | UpdateState::Paused));
    is_outdated(store, service, last) && (unfinished || !dependencies::are_ready(store, service))
}

/// Builds the replacement for the task `last`. The replacement is based on `fresh`, a new task with the service's
/// current spec. If an unfinished rolling update has not reached this replica yet, the replacement gets the spec of
/// `last` instead (see `keeps_version`).
///
/// A rolling update monitors its new tasks for failures. The replacement is monitored only if `last` was monitored, had
/// the current spec, and is not in the state `Complete`, `Failed` or `Rejected`.
pub(super) fn successor(store: &Store, service: &Service, last: &Task, fresh: Task) -> Task {
    if keeps_version(store, service, last) {
        let (spec, host_ports) = (last.spec.clone(), last.host_ports.clone());
        let task = Task {
            spec,
            host_ports,
            spec_version: last.spec_version,
            ..fresh
        };
        return bind_to_volumes(
            store,
            Task {
                volumes: service.volumes_for(&task),
                ..task
            },
        );
    }
    let same = last.spec_version == service.spec_version;
    Task {
        monitored: same && last.monitored && !ended_by_itself(last),
        ..fresh
    }
}
