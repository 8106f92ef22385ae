//! Reconciles a single slot (one replica of a service). A slot normally has one task that is meant to run. It has two
//! during a start-first replacement, in which the new task starts before the old task stops. A task that ends is
//! replaced if the restart policy allows it.
//!
//! The reconciler keeps no state between calls. In a start-first replacement, it shuts down the old task once the new
//! task is running. If the replacement becomes unnecessary before then, the reconciler shuts down the new task instead.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::object::{RestartLabels, Service, Task, TaskState, VolumeSet};
use mesh_model::spec::{ServiceMode, UpdateOrder};

use super::outdated::is_outdated;
use super::restart::{VOLUME_RETRY, restart, start_when_due};
use super::restart_policy;
use super::slot::Slot;
use super::slot_operations::{clean_up, new_task, replace, retire};
use super::slot_tasks::{SlotTasks, has_to_move};
use super::stale_nodes::stale_backend;
use super::succession;
use super::successor_version::{awaits_update, keeps_version, successor};
use super::task_facts::{ended_by_itself, is_lost, is_unknown, is_unschedulable, lost_at, serving_rank};
use super::update_status::{is_paused, order};
use super::work_queue::WorkQueue;
use crate::features::data::lookup::unprepared_tasks;
use crate::features::data::{self, directory_pin};
use crate::leader::draft::Draft;
use crate::store::Store;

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
    let SlotTasks { serving, successor } = SlotTasks::select(draft, service, &tasks);
    match (
        serving,
        successor,
        tasks.iter().rfind(|task| task.desired_state != TaskState::Remove),
    ) {
        (serving, Some(next), _) if !has_to_move(draft.store(), service, &next) => {
            start_when_due(queue, draft, slot, &next, serving.is_some());
            succession::refresh(draft, service, next.id);
            if serving.is_some() && is_unschedulable(&next) {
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
        (None, None, Some(last)) => restart(queue, draft, service, slot, last),
        _ => {}
    }
    clean_up(draft, slot);
}

/// Reconciles a slot whose volumes in `set` are switching to another node (see `data/moves.rs`). Prepares a
/// replacement task on that node. The running task stops only when all tasks that mount the volumes have a prepared
/// replacement, so that pulling images causes no downtime. A running job is not interrupted.
fn follow_volumes(
    draft: &mut Draft<'_>,
    service: &Service,
    slot: Slot,
    tasks: &[Arc<Task>],
    set: &VolumeSet,
) {
    let node = set.next_node();
    let (lost, live): (Vec<_>, Vec<_>) = tasks
        .iter()
        .filter(|task| task.should_run())
        .partition(|task| is_lost(draft, task) || is_unknown(draft, task));
    let (there, elsewhere): (Vec<_>, Vec<_>) = live.into_iter().partition(|task| task.node == Some(node));
    let is_running_job = elsewhere.iter().any(|task| task.is_job_in_progress());
    // The replacement of a global service's task belongs to the other node's slot.
    if let (None, Some(last), None, false) = (there.first(), elsewhere.last(), slot.node, is_running_job) {
        let fresh = new_task(draft, service, slot);
        let same = successor(draft.store(), service, last, fresh.clone());
        // During an update, the replacement normally keeps the old spec. Use the new spec if the old constraints
        // exclude the target node, as happens when a constraint change caused the move.
        let is_admitted = draft
            .store()
            .node(node)
            .is_some_and(|node| same.spec.placement.admits(node));
        let task = if is_admitted { same } else { fresh };
        draft.put_task(Task {
            node: Some(node),
            desired_state: TaskState::Ready,
            ..task
        });
    }
    let is_prepared =
        !is_running_job && (node == set.node || unprepared_tasks(draft.store(), set).next().is_none());
    let stopping = elsewhere
        .into_iter()
        .filter(|task| is_prepared || (serving_rank(task) == 0 && !task.is_job_in_progress()));
    lost.into_iter()
        .chain(stopping)
        .for_each(|task| retire(draft, task, TaskState::Shutdown));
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
    } else if moves && must_keep_serving(store, service, serving) {
        queue.wait_until(draft.now().next_multiple_of(REPLICA_RETRY), slot);
    } else if moves && restart_policy::allows(draft, service, slot, serving) {
        let fresh = new_task(draft, service, slot);
        let task = successor(draft.store(), service, serving, fresh);
        replace(draft, slot, order(service), task);
    } else if moves {
        retire(draft, serving, TaskState::Shutdown);
    }
}

/// Returns whether the move of `task` to another node has to wait for a stale node or for another replica.
fn must_keep_serving(store: &Store, service: &Service, task: &Task) -> bool {
    stale_backend(store, task).is_some()
        || (order(service) == UpdateOrder::StopFirst && serves_for_others(store, service, task))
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
