//! Creates the replacement for a task that has ended or must move to another node, and decides when the replacement
//! starts.
//!
//! [`restart_policy`] decides whether the task is replaced. [`successor_version`](super::successor_version) decides
//! which version of the service spec the replacement uses.

use std::sync::Arc;
use std::time::Duration;

use mesh_model::object::{Service, Task, TaskState};

use super::restart_policy::{self, carried_restarts};
use super::slot::Slot;
use super::slot_operations::new_task;
use super::successor_version::successor;
use super::task_facts::{ended_by_itself, is_active_on_live_node, is_being_vacated, is_held_up};
use super::update_status::stops_first;
use super::work_queue::WorkQueue;
use crate::features::data::task_obstacle;
use crate::leader::draft::Draft;

/// Interval at which the leader checks whether the volumes that a task is waiting for have become available.
pub(super) const VOLUME_RETRY: Duration = Duration::from_millis(200);

/// Creates the replacement for `last` if the restart policy allows it. `last` is the newest task of the replica `slot`.
/// The new task then goes to the address allocator and the scheduler (`scheduler.rs`).
pub(super) fn restart(
    queue: &mut WorkQueue,
    draft: &mut Draft<'_>,
    service: &Service,
    slot: Slot,
    last: &Task,
) {
    if !restart_policy::allows(draft, service, slot, last) {
        return;
    }
    // A task can fail before it is due to start, for example if its image is missing. In that case, wait until the
    // task's start time before replacing it. This limits restarts to one per restart delay.
    if ended_by_itself(last) && last.start_at > draft.now() {
        queue.wait_until(last.start_at, slot);
        return;
    }
    let fresh = new_task(draft, service, slot);
    let mut task = successor(draft.store(), service, last, fresh);
    task.restarts = carried_restarts(draft.store(), &task, last, draft.now());
    if ended_by_itself(last) {
        task.start_at = draft.now() + last.spec.restart.delay;
    }
    let has_rival = stops_first(service)
        && slot
            .tasks(draft.store())
            .iter()
            .any(|other| other.may_be_running() && is_active_on_live_node(draft.store(), other));
    let waits = has_rival
        || is_active_on_live_node(draft.store(), last)
        || is_being_vacated(draft.store(), slot, task.node);
    if task.start_at > draft.now() || waits {
        task.desired_state = TaskState::Ready;
        queue.wait_until(task.start_at, slot);
    }
    draft.put_task(task);
}

/// Raises a task's desired state from `Ready` to `Running` once its restart delay has passed and its volumes are
/// available. The task also waits for the tasks that it replaces to stop, unless `start_first` is set.
pub(super) fn start_when_due(
    queue: &mut WorkQueue,
    draft: &mut Draft<'_>,
    slot: Slot,
    task: &Arc<Task>,
    start_first: bool,
) {
    if task.desired_state != TaskState::Ready {
        return;
    }
    if task.start_at > draft.now() {
        queue.wait_until(task.start_at, slot);
        return;
    }
    if is_held_up(draft.store(), task) || task_obstacle(draft.store(), task).is_some() {
        queue.wait_until(draft.now().next_multiple_of(VOLUME_RETRY), slot);
    } else if start_first || !is_being_vacated(draft.store(), slot, task.node) {
        draft.put_task(Task {
            desired_state: TaskState::Running,
            ..Task::clone(task)
        });
    }
}
