//! Functions that answer questions about a task, such as whether it has ended or lost its node.

use std::sync::Arc;

use mesh_model::id::{NodeId, ServiceId};
use mesh_model::object::{Health, Service, Task, TaskState};
use mesh_model::time::Timestamp;

use super::recovery::{possible_twin_node, possible_twins, waits_for_node_recovery};
use super::stale_nodes::stale_backend;
use crate::features::data;
use crate::features::data::directory::pinned_node;
use crate::leader::draft::Draft;
use crate::leader::orchestrate::slot::Slot;
use crate::store::Store;

/// Returns whether the task completed, failed or was rejected, as opposed to being shut down. Only then does the
/// restart delay apply.
pub(crate) fn ended_by_itself(task: &Task) -> bool {
    task.status.has_ended_by_itself()
}

/// Returns whether the task never reached `Running` and did not end on its own. For example, its node went down or
/// lacked the resources to start it.
pub(super) fn never_ran(task: &Task) -> bool {
    task.running_at.is_none() && !ended_by_itself(task)
}

/// Returns the time at which the task's final state was committed to the store. Returns the current time if that state
/// is not committed yet.
///
/// The restart policy counts restart attempts in a window that ends at the returned time. After the commit, the window
/// no longer moves, so old attempts never drop out of it. A replica that has used all its attempts therefore stays
/// stopped.
pub(super) fn ended_at(draft: &Draft<'_>, task: &Task) -> Timestamp {
    let known = draft
        .base()
        .task(task.id)
        .filter(|known| known.status.state.is_final());
    known.map_or(draft.now(), |known| known.meta.updated_at)
}

/// Returns whether the task has ended or will never serve again. That includes a task whose node has left the cluster,
/// was removed or is shutting down, and a task that was never started on an [overdue](is_overdue) node.
pub(super) fn is_lost(draft: &Draft<'_>, task: &Task) -> bool {
    let has_no_node = task.node.and_then(|node| draft.store().member(node)).is_none();
    task.status.state.is_final()
        || task
            .status
            .container
            .as_ref()
            .is_some_and(|container| container.health == Health::Stopping)
        || (task.is_on_node() && (has_no_node || (!task.may_be_running() && is_overdue(draft, task))))
}

/// Returns whether the task needs a replacement although it may still be running, because its node is
/// [overdue](is_overdue). Such a task is not stopped until another task of its slot is ready.
///
/// A global service's task has no other node to go to, and a task that a stale node depends on has to stay.
pub(super) fn is_unknown(draft: &Draft<'_>, task: &Task) -> bool {
    task.slot > 0
        && task.may_be_running()
        && is_overdue(draft, task)
        && stale_backend(draft.store(), task).is_none()
}

/// Returns whether the task's node is still down at its `replace_at` deadline, and the task need not wait for that node.
fn is_overdue(draft: &Draft<'_>, task: &Task) -> bool {
    draft
        .store()
        .down_node(task)
        .is_some_and(|node| node.status.has_lost_tasks(draft.now()))
        && !waits_for_node_recovery(draft.store(), task)
}

/// Returns the tasks among a slot's `tasks` that should run, except those that a newer task [stands in for](has_stand_in).
pub(super) fn live_tasks<'t>(store: &Store, tasks: &'t [Arc<Task>]) -> impl Iterator<Item = &'t Arc<Task>> {
    tasks
        .iter()
        .filter(|task| task.should_run() && !has_stand_in(store, task))
}

/// Returns whether the task is on a node that is down, and has been given a replacement. The task then no longer decides
/// whether its slot is up to date or has failed.
pub(crate) fn has_stand_in(store: &Store, task: &Task) -> bool {
    let is_newer = |other: &Arc<Task>| other.age() > task.age() && other.desired_state != TaskState::Remove;
    task.slot > 0
        && store.down_node(task).is_some()
        && !waits_for_node_recovery(store, task)
        && store.slot_tasks(task.service, task.slot).any(is_newer)
}

/// Returns whether the stored status of the task comes from a node that is up, and not from a cluster backup.
pub(super) fn is_confirmed(store: &Store, task: &Task) -> bool {
    let node = task.node.and_then(|node| store.node(node));
    node.is_some_and(|node| !node.status.state.is_down_or_left() && !node.status.awaits_adoption)
}

/// Returns the time at which a task on a down node can be replaced. Returns `None` if the node is
/// not down or the task has ended. Also returns `None` if the task must wait indefinitely for its node to return.
pub(super) fn lost_at(store: &Store, task: &Task) -> Option<Timestamp> {
    store
        .down_node(task)
        .filter(|_| task.may_run() && !waits_for_node_recovery(store, task))?
        .status
        .replace_at
}

/// Returns whether the task has not ended and is assigned to a node that is up. Such a node will report when the task
/// ends, so the replacement task can wait for that report.
pub(super) fn is_active_on_live_node(store: &Store, task: &Task) -> bool {
    let node = task.node.and_then(|node| store.node(node));
    task.is_on_node() && node.is_some_and(|node| !node.status.state.is_down_or_left())
}

/// Returns whether a new task for `slot` (one replica of a service) must wait for the slot's previous task to stop.
///
/// `next` is the node that the new task must run on, if any. If the previous task is on a node that is down, the new
/// task waits only if it must run on that same node.
pub(super) fn is_being_vacated(store: &Store, slot: Slot, next: Option<NodeId>) -> bool {
    let is_next_there = |task: &Task| task.is_on_node() && task.node == next;
    let holds = |task: &Task| is_active_on_live_node(store, task) || is_next_there(task);
    slot.tasks(store)
        .iter()
        .any(|task| !task.should_run() && holds(task))
}

/// Returns the node that the task must run on, if any. For a global service, this is the node that the task was created
/// for. Otherwise, it is the node that holds the volumes or directories of the task's replica.
pub(super) fn bound_node(store: &Store, task: &Task) -> Option<NodeId> {
    match task.slot {
        0 => task.node,
        _ => data::volumes_of(store, task)
            .map(|set| set.next_node())
            .or_else(|| pinned_node(store, task)),
    }
}

/// Pins a new task to the node that stores its volumes. If the task [must wait](is_held_up), sets the desired state to `Ready` so
/// that the task is prepared but not started.
pub(super) fn bind_to_volumes(store: &Store, mut task: Task) -> Task {
    task.node = bound_node(store, &task);
    if is_held_up(store, &task) {
        task.desired_state = TaskState::Ready;
    }
    task
}

/// Returns whether the task must not start yet. It must wait while a volume move is past its `Copying` phase, and while
/// it could run twice against its service's wish. It must also wait while a task of a removed service still mounts the
/// volumes, which happens when a stack is removed and immediately redeployed, or a service is renamed.
pub(super) fn is_held_up(store: &Store, task: &Task) -> bool {
    let predecessors = store
        .service(task.service)
        .into_iter()
        .flat_map(|it| &it.release.predecessors);
    predecessors
        .flat_map(|id| store.service_tasks(*id))
        .any(|it| is_active_on_live_node(store, it))
        || possible_twin_node(store, task).is_some()
        || possible_twins(store, task)
            .into_iter()
            .flatten()
            .any(|twin| twin.service != task.service)
        || data::volumes_of(store, task).is_some_and(|set| {
            set.is_switching()
                || store
                    .volume_users(set)
                    .any(|user| store.service(user.service).is_none())
        })
}

/// Ranks a task by how well it can serve traffic. Returns 0 if the task is not running, 1 if it is running but not
/// healthy, and 2 if it is running and is healthy or has no health check.
pub(super) fn serving_rank(task: &Task) -> u8 {
    match task.status.state {
        TaskState::Running if task.is_healthy() => 2,
        TaskState::Running => 1,
        _ => 0,
    }
}

/// Returns whether a rebalance is moving the task to another node.
pub(super) fn is_moving(service: &Service, task: &Task) -> bool {
    service
        .rebalance
        .as_ref()
        .is_some_and(|rebalance| rebalance.moving.contains(&task.id))
}

/// Returns whether the task belongs to the current run of its job.
pub(crate) fn is_from_current_run(service: &Service, task: &Task) -> bool {
    task.job_iteration == service.job.map(|job| job.iteration)
}

/// Returns whether the task completed successfully in the current run of its job.
pub(super) fn is_completion(service: &Service, task: &Task) -> bool {
    service.job.is_some() && is_from_current_run(service, task) && task.status.state == TaskState::Complete
}

/// Returns whether the scheduler has found no node for the task.
pub(crate) fn is_unschedulable(task: &Task) -> bool {
    task.status.state == TaskState::Pending && task.status.has_error()
}

/// Returns whether a task of `service` is stopping, and still holds its place on a node.
pub(crate) fn has_leaving_task(store: &Store, service: ServiceId) -> bool {
    let mut tasks = store.service_tasks(service);
    tasks.any(|task| !task.should_run() && is_active_on_live_node(store, task))
}
