//! Reconciles a single slot (one replica of a service). A slot normally has one task that is meant to run. It has two
//! during a replacement, because the old task stops only when the new one is prepared, or with start-first when the new
//! one runs. A task that ends is replaced if the restart policy allows it.
//!
//! The reconciler keeps no state between calls. In a start-first replacement, it shuts down the old task once the new
//! task is running. If the replacement becomes unnecessary before then, the reconciler shuts down the new task instead.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::object::{RestartLabels, Service, Task, TaskState};
use mesh_model::spec::UpdateOrder;

use super::outdated::is_outdated;
use super::restart::{VOLUME_RETRY, restart, start_when_due};
use super::slot::Slot;
use super::slot_operations::{clean_up, new_task, replace, retire};
use super::slot_tasks::{SlotTasks, has_to_move};
use super::stale_nodes::stale_backend;
use super::successor_version::{awaits_update, keeps_version, successor};
use super::task_facts::{ended_by_itself, is_unschedulable, lost_at};
use super::update_status::{is_paused, order};
use super::volume_switch::follow_volumes;
use super::work_queue::WorkQueue;
use super::{proven, restart_policy, succession};
use crate::features::data;
use crate::leader::draft::Draft;
use crate::leader::scheduler::needs_place_of;

/// Interval between checks of a replica whose old task may stop only in a certain state of other replicas or nodes.
/// A change to those does not trigger a check of this replica, so the reconciler polls.
pub(super) const REPLICA_RETRY: Duration = Duration::from_secs(1);

/// Calls `visit` for each replica of `service` that has at least one task. Returns `false` if the loop stopped early
/// because `draft`, the transaction being built, reached its size limit.
pub(super) fn each_slot(
    draft: &mut Draft<'_>,
    service: &Service,
    mut visit: impl FnMut(&mut Draft<'_>, Slot),
) -> bool {
    let numbers: BTreeSet<u32> = draft
        .store()
        .service_tasks(service.id)
        .map(|task| task.slot)
        .collect();
    for number in numbers {
        if draft.is_full() {
            return false;
        }
        visit(draft, Slot::numbered(service.id, number));
    }
    true
}

/// Keeps one task running in the slot (one replica of the service), as far as the restart policy allows.
///
/// If a task's node is down, this function sets a timer for the node's `replace_at` deadline (see
/// `leader/liveness.rs`). If the node is still down at the deadline, the task gets a replacement.
pub(super) fn reconcile(queue: &mut WorkQueue, draft: &mut Draft<'_>, service: &Service, slot: Slot) {
    let restart_labels = RestartLabels::of(service);
    let mut tasks = slot.tasks(draft.store());
    for task in tasks
        .iter_mut()
        .filter(|task| task.may_run() && task.restart_labels != restart_labels)
    {
        Arc::make_mut(task).restart_labels = restart_labels;
        draft.put_task(Task::clone(task));
    }
    for at in tasks
        .iter()
        .filter_map(|task| lost_at(draft.store(), task))
        .filter(|at| *at > draft.now())
    {
        queue.wait_until(at, slot);
    }
    if tasks
        .iter()
        .any(|task| stale_backend(draft.store(), task).is_some())
    {
        queue.wait_until(draft.now().next_multiple_of(REPLICA_RETRY), slot);
    }
    let live = tasks.iter().filter(|task| task.should_run());
    if let Some(set) = live
        .filter_map(|task| data::volumes_of(draft.store(), task))
        .find(|set| set.is_switching())
    {
        let set = set.clone();
        follow_volumes(draft, service, slot, &tasks, &set);
        // The slot also waits for the other slots that mount the volumes.
        queue.wait_until(draft.now().next_multiple_of(VOLUME_RETRY), slot);
        return clean_up(draft, slot);
    }
    let selected = SlotTasks::select(draft, service, &tasks);
    match (
        selected.serving,
        selected.successor,
        proven::last(service, &tasks),
    ) {
        (serving, Some(next), _) if !has_to_move(draft.store(), service, &next) => {
            let has_stand_in =
                serving.is_none() && keep_proven_spec(queue, draft, service, &next, selected.stand_in);
            let awaits_stop =
                selected.awaits_stop || (has_stand_in && order(service) == UpdateOrder::StopFirst);
            if !awaits_stop {
                start_when_due(queue, draft, slot, &next, serving.is_some());
            }
            succession::refresh(draft, service, next.id);
            let is_prepared = awaits_stop && next.status.state == TaskState::Ready;
            if serving.is_some() && (is_unschedulable(&next) || is_prepared) {
                queue.wait_until(draft.now().next_multiple_of(REPLICA_RETRY), slot);
            }
        }
        (_, Some(next), _) => {
            retire(draft, &next, TaskState::Shutdown);
            restart(queue, draft, service, slot, &next);
        }
        (Some(serving), None, Some(last)) => {
            reconcile_serving(queue, draft, service, slot, (&serving, last));
        }
        (None, None, Some(last)) if awaits_update(draft.store(), service, last) => {}
        (None, None, Some(last)) => {
            let proven = proven::last_of_proven_spec(draft.store(), service, &tasks)
                .filter(|old| is_paused(service) && restart_policy::allows(draft, service, slot, old));
            restart(queue, draft, service, slot, proven.unwrap_or(last));
        }
        _ => {}
    }
    clean_up(draft, slot);
}

/// Runs the slot's last proven spec while no task serves, and the update's task `next` is not ready. `stand_in` is the
/// task that is already starting with that spec. Returns whether the slot has such a task, or is about to get one.
///
/// In a stop-first update, the proven spec runs only while `next` has no node.
fn keep_proven_spec(
    queue: &mut WorkQueue,
    draft: &mut Draft<'_>,
    service: &Service,
    next: &Task,
    stand_in: Option<Arc<Task>>,
) -> bool {
    let slot = Slot::of(next);
    if let Some(task) = stand_in {
        start_when_due(queue, draft, slot, &task, false);
        return true;
    }
    let may_overlap = order(service) == UpdateOrder::StartFirst
        || (next.desired_state == TaskState::Ready && is_unschedulable(next));
    if !may_overlap || is_outdated(draft.store(), service, next) {
        return false;
    }
    let tasks = slot.tasks(draft.store());
    let Some(old) = proven::last_of_proven_spec(draft.store(), service, &tasks) else {
        return false;
    };
    if needs_place_of(draft.store(), next, old) || !restart_policy::allows(draft, service, slot, old) {
        return false;
    }
    restart(queue, draft, service, slot, old);
    true
}

/// Reconciles a slot (one replica of a service) that has a running task and no starting task. `serving` is the running
/// task, and `last` is the slot's newest task.
///
/// Moves `serving` to another node if necessary. If an earlier attempt to replace `serving` has failed, retries the
/// replacement.
fn reconcile_serving(
    queue: &mut WorkQueue,
    draft: &mut Draft<'_>,
    service: &Service,
    slot: Slot,
    (serving, last): (&Arc<Task>, &Arc<Task>),
) {
    let moves = has_to_move(draft.store(), service, serving);
    // Check whether the slot's newest task was meant to replace the running task but failed. If so, create another
    // replacement, subject to the service's restart policy. A paused rolling update does not get such a retry.
    let (store, changes) = (draft.store(), is_outdated(draft.store(), service, serving));
    let updates = changes && !is_paused(service) && !is_outdated(store, service, last);
    let stays = keeps_version(store, service, serving);
    let version = if stays {
        serving.spec_version
    } else {
        service.spec_version
    };
    let tried = last.id != serving.id && ended_by_itself(last);
    if tried && (updates || (moves && last.spec_version == version)) {
        restart(queue, draft, service, slot, last);
    } else if moves && stale_backend(store, serving).is_some() {
        queue.wait_until(draft.now().next_multiple_of(REPLICA_RETRY), slot);
    } else if moves && restart_policy::allows(draft, service, slot, serving) {
        let fresh = new_task(draft, service, slot);
        let task = successor(draft.store(), service, serving, fresh);
        replace(draft, slot, order(service), task);
    } else if moves {
        retire(draft, serving, TaskState::Shutdown);
    }
}
