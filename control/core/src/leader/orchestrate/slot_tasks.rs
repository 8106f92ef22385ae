//! Selects the tasks that a slot keeps, and stops its other tasks.
//!
//! Silence is not death. A task on a silent node gets a replacement, but is stopped only once another task of its slot
//! is known to be ready. If the node returns before then, the slot keeps the task and gives up the replacement.

use std::sync::Arc;

use mesh_model::object::{Service, Silence, StampAction, Task, TaskState};
use mesh_model::spec::{Availability, ServiceMode, UpdateOrder};

use super::outdated::is_outdated;
use super::slot::Slot;
use super::slot_operations::retire;
use super::stale_nodes::stale_backend;
use super::task_facts::{
    bound_node, ended_by_itself, has_leaving_task, is_confirmed, is_lost, is_moving, is_unknown,
    is_unschedulable, serving_rank,
};
use super::update_status::order;
use crate::features::data;
use crate::features::data::{directory_pin, task_obstacle};
use crate::leader::draft::Draft;
use crate::leader::scheduler::needs_place_of;
use crate::store::Store;

/// The tasks that fill one slot (a replica of a service).
#[derive(Debug, Default)]
pub(super) struct SlotTasks {
    /// The running task, if any.
    pub serving: Option<Arc<Task>>,
    /// The task that is still starting. It will replace the running task (`serving`), if there is one.
    pub successor: Option<Arc<Task>>,
    /// A task that is starting with the slot's last proven spec, because the successor is not ready.
    pub stand_in: Option<Arc<Task>>,
    /// Whether the successor must not start yet, because `serving` has to stop first.
    pub awaits_stop: bool,
}

impl SlotTasks {
    /// Selects among a slot's `tasks`, which are sorted oldest first. Retires the tasks that are lost or no longer needed.
    pub(super) fn select(draft: &mut Draft<'_>, service: &Service, tasks: &[Arc<Task>]) -> Self {
        let (mut unneeded, live): (Vec<_>, Vec<_>) = tasks
            .iter()
            .filter(|task| task.should_run())
            .partition(|task| is_lost(draft, task));
        let mut known: Vec<_> = live
            .iter()
            .copied()
            .filter(|task| !is_unknown(draft, task))
            .collect();
        let store = draft.store();
        let is_attempt = |task: &Task| serving_rank(task) == 0 && !is_outdated(store, service, task);
        let attempt = known.iter().copied().rfind(|task| is_attempt(task));
        let stand_in = known
            .pop_if(|task| attempt.is_some() && serving_rank(task) == 0 && !is_attempt(task))
            .filter(|task| !has_to_move(store, service, task))
            .filter(|_| {
                order(service) == UpdateOrder::StartFirst || attempt.is_some_and(|it| !is_prepared(it))
            });
        let mut serving = best_running(store, service, &known);
        let newest = known.last().copied();
        let mut successor = newest
            .filter(|task| serving.is_none_or(|it| task.age() > it.age()))
            .or(attempt.filter(|_| serving.is_some_and(|it| is_outdated(store, service, it))));
        let others = live.into_iter().filter(|task| {
            ![serving, successor, stand_in]
                .iter()
                .flatten()
                .any(|it| it.id == task.id)
        });
        unneeded.extend(others.filter(|task| !is_fallback(draft, service, task, serving.map(|it| &**it))));
        let mut withdrawn = None;
        let mut awaits_stop = false;
        if let (Some(old), Some(next)) = (serving, successor) {
            let leaves = has_to_move(store, service, old) || is_outdated(store, service, old);
            if leaves && must_stop(store, service, old, next) {
                unneeded.extend(serving.take());
            } else if leaves {
                awaits_stop = stops_before(store, service, old, next);
            } else if !is_moving(service, old) {
                withdrawn = successor
                    .take()
                    .map(|next| (next, next.spec_version == old.spec_version));
            }
        }
        for task in unneeded {
            retire(draft, task, TaskState::Shutdown);
        }
        // A needless copy leaves no history. Otherwise the slot's next task would follow it instead of the running task.
        if let Some((task, is_copy)) = withdrawn {
            retire(
                draft,
                task,
                if is_copy {
                    TaskState::Remove
                } else {
                    TaskState::Shutdown
                },
            );
        }
        Self {
            serving: serving.cloned(),
            successor: successor.cloned(),
            stand_in: stand_in.cloned(),
            awaits_stop,
        }
    }
}

/// Returns whether the node of `task` has its image, and has created its container.
fn is_prepared(task: &Task) -> bool {
    task.status.state >= TaskState::Ready
}

/// Returns whether the running task `old` has to stop before its successor `next` starts.
fn stops_before(store: &Store, service: &Service, old: &Task, next: &Task) -> bool {
    order(service) == UpdateOrder::StopFirst
        || (next.desired_state == TaskState::Ready && needs_place_of(store, next, old))
}

/// Returns whether the time has come to stop `old`, a running task that has to leave, although `next` does not run yet.
fn must_stop(store: &Store, service: &Service, old: &Task, next: &Task) -> bool {
    if stale_backend(store, old).is_some() {
        return false;
    }
    if blocks_successor(store, old, next) {
        return true;
    }
    if !stops_before(store, service, old, next) {
        return false;
    }
    // In a full subnet, the successor needs the address of the old task.
    let lacks_address = next.status.state == TaskState::New && next.status.has_error();
    if !has_to_move(store, service, old) {
        return is_prepared(next) || lacks_address;
    }
    // A task must not write to an obsolete copy of its data. A drain ends even if no other node has a place.
    let has_obsolete_data = store.has_cluster_volumes(old) || directory_pin(store, old).is_some();
    let has_waited = is_prepared(next) || lacks_address || is_unschedulable(next);
    has_obsolete_data || (has_waited && !serves_for_others(store, service, old))
}

/// Returns whether `task` is the last running replica of its service, while another replica is starting. A replica that
/// has already failed or cannot be placed does not count, so that a drain ends. A task with data follows that data.
fn serves_for_others(store: &Store, service: &Service, task: &Task) -> bool {
    let others = || {
        store
            .service_tasks(service.id)
            .filter(|it| it.slot != task.slot && it.may_run())
    };
    let is_starting = |other: &Arc<Task>| {
        !other.status.has_error()
            && Slot::of(other)
                .tasks(store)
                .iter()
                .nth_back(1)
                .is_none_or(|it| !ended_by_itself(it))
    };
    matches!(service.spec.mode, ServiceMode::Replicated { .. })
        && task.volumes.is_empty()
        && directory_pin(store, task).is_none()
        && others().all(|it| serving_rank(it) == 0)
        && others().any(is_starting)
}

/// Returns the running task that the slot should keep. Among equally healthy tasks, that is the oldest one that may stay,
/// so that an outage leaves the placement as it was. If all of them have to leave, it is the newest one.
fn best_running<'t>(store: &Store, service: &Service, tasks: &[&'t Arc<Task>]) -> Option<&'t Arc<Task>> {
    let rank = |task: &Task| (is_confirmed(store, task), serving_rank(task));
    let running = || tasks.iter().copied().filter(|task| serving_rank(task) > 0);
    let newest = running().max_by_key(|task| (rank(task), task.age()))?;
    running().find(|task| {
        task.id == newest.id || (rank(task) == rank(newest) && needs_no_replacement(store, service, task))
    })
}

fn needs_no_replacement(store: &Store, service: &Service, task: &Task) -> bool {
    !has_to_move(store, service, task) && !is_outdated(store, service, task) && !is_moving(service, task)
}

/// Returns whether `task` must not be stopped yet, although the slot prefers the task `serving` or has a newer one.
fn is_fallback(draft: &Draft<'_>, service: &Service, task: &Task, serving: Option<&Task>) -> bool {
    let store = draft.store();
    let down = store.down_node(task);
    let Some(ready) = serving.filter(|it| it.accepts_connections() && is_confirmed(store, it)) else {
        return task.may_be_running() && (down.is_some() || needs_no_replacement(store, service, task));
    };
    // The nodes on the other side of the leader's own fault still use the task, and have never heard of `ready`.
    let may_return = down.is_some_and(|node| {
        node.status.silence == Silence::Widespread || !node.status.has_lost_tasks(draft.now())
    });
    task.may_be_running()
        && task.age() < ready.age()
        && ((may_return && needs_no_replacement(store, service, task))
            || stale_backend(store, task).is_some())
}

/// Returns whether the running task `serving` must stop before its replacement, `next`, can be scheduled. That is so only
/// if `next` fits on the node of `serving` once that task is gone, and no other task of the service is stopping.
fn blocks_successor(store: &Store, serving: &Task, next: &Task) -> bool {
    is_unschedulable(next)
        && task_obstacle(store, next).is_none()
        && needs_place_of(store, next, serving)
        && !has_leaving_task(store, next.service)
}

/// Returns whether a task must move because its node is draining or no longer satisfies the placement constraints. A
/// drain does not move the task of a standalone container, or of a job that must not run twice.
///
/// An up-to-date task is checked against the service's current constraints, because those can change without making the
/// task outdated. An outdated task is checked against its own constraints, because the rolling update applies the new
/// ones.
///
/// A task can have a node before the scheduler has assigned it, for example the node that holds its volume data. Such a
/// task must move if `bound_node` no longer returns that node.
///
/// Returns `false` for a running task with movable volumes. `volume_switch.rs` replaces such a task once its data has
/// been copied. Returns `true` for a task on a copy that is no longer the volume's current copy.
pub(super) fn has_to_move(store: &Store, service: &Service, task: &Task) -> bool {
    if task.status.state < TaskState::Assigned {
        return task.node != bound_node(store, task);
    }
    if store.has_cluster_volumes(task) {
        return task
            .volumes
            .iter()
            .filter_map(|name| store.cluster_volume(name))
            .any(|volume| {
                volume.pending == Some(StampAction::Create)
                    || store
                        .volume_location(&volume.name)
                        .is_some_and(|set| Some(set.node) != task.node)
            });
    }
    if task.runs_at_most_once() {
        return false;
    }
    if let Some(pin) = directory_pin(store, task) {
        return task.node != Some(pin.node);
    }
    if let Some(set) = data::volumes_of(store, task).filter(|set| set.is_portable()) {
        return task.status.state < TaskState::Running && task.node != Some(set.node);
    }
    let Some(node) = task.node.and_then(|node| store.node(node)) else {
        return false;
    };
    let spec = if is_outdated(store, service, task) {
        &task.spec
    } else {
        &service.spec.task
    };
    let is_drained = node.spec.availability == Availability::Drain && !service.spec.is_attachment();
    is_drained || !spec.placement.admits(node)
}
