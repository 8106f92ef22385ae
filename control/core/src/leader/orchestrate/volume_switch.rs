//! Replaces the tasks that must stop together, because their volumes switch to another node.

use std::sync::Arc;

use mesh_model::object::{Service, Task, TaskState, VolumeSet};

use super::slot::Slot;
use super::slot_operations::{new_task, retire};
use super::successor_version::successor;
use super::task_facts::{is_lost, is_unknown, serving_rank};
use crate::features::data::lookup::unprepared_tasks;
use crate::leader::draft::Draft;
use crate::status::condition::is_published;
use crate::store::Store;

/// Reconciles a slot whose volumes in `set` are switching to another node (see `data/moves.rs`). Prepares a
/// replacement task on that node. The running task stops only when all tasks that mount the volumes have a prepared
/// replacement, so that pulling images causes no downtime. A running job is not interrupted.
///
/// The tasks that serve nobody stop first, so that a site stays up while a worker finishes its job.
pub(super) fn follow_volumes(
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
    let store = draft.store();
    let has_workers = || {
        store.volume_users(set).any(|user| {
            user.status.state == TaskState::Running
                && user.node != Some(node)
                && !may_have_callers(store, user)
        })
    };
    let must_stop = |task: &Task| {
        let is_idle = serving_rank(task) == 0 && !task.is_job_in_progress();
        is_idle || (is_prepared && !(may_have_callers(store, task) && has_workers()))
    };
    let stopping: Vec<_> = elsewhere.into_iter().filter(|task| must_stop(task)).collect();
    lost.into_iter()
        .chain(stopping)
        .for_each(|task| retire(draft, task, TaskState::Shutdown));
}

/// Returns whether clients or other services may call `task`. A port alone does not count for a service that depends on
/// others while none depends on it, because workers often listen for health checks and metrics.
fn may_have_callers(store: &Store, task: &Task) -> bool {
    let Some(service) = store.service(task.service) else {
        return false;
    };
    let listens = task
        .status
        .container
        .as_ref()
        .is_some_and(|it| !it.listening.is_empty());
    let has_dependent = || {
        let mut dependencies = store
            .services()
            .flat_map(|it| &it.spec.labels.parsed().depends_on);
        dependencies.any(|it| it.service == service.spec.name.as_str())
    };
    is_published(service)
        || (listens && service.spec.labels.parsed().depends_on.is_empty())
        || has_dependent()
}
