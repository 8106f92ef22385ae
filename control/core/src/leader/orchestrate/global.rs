//! Orchestrates global services and global jobs, which run one task on each available node that satisfies the
//! constraints.

use std::collections::BTreeSet;

use mesh_model::object::{Service, TaskState};

use super::outdated::awaits_return;
use super::slot::Slot;
use super::slot_operations::{clean_up, empty, fill, retire};
use super::slot_reconciler::reconcile;
use super::work_queue::WorkQueue;
use super::{dependencies, job};
use crate::leader::draft::Draft;

/// Creates, replaces and stops the tasks of a global service or job as needed on every node. The changes are collected
/// in `draft`. Returns `false` if `draft` became full before all nodes were handled.
pub(super) fn plan(queue: &mut WorkQueue, draft: &mut Draft<'_>, service: &Service) -> bool {
    // Include removed nodes, so that their remaining tasks are cleaned up.
    let hosts = draft
        .store()
        .service_tasks(service.id)
        .filter_map(|task| task.node);
    let nodes: BTreeSet<_> = draft.store().nodes().map(|node| node.id).chain(hosts).collect();
    let may_start = dependencies::are_ready(draft.store(), service);
    for node in nodes {
        if draft.is_full() {
            return false;
        }
        plan_slot(queue, draft, service, Slot::on_node(service.id, node), may_start);
    }
    true
}

/// Creates, replaces or stops the task of a global service or job as needed on the node that `slot` refers to. Pass
/// `true` for `may_start` if the service's dependencies are ready.
pub(super) fn plan_slot(
    queue: &mut WorkQueue,
    draft: &mut Draft<'_>,
    service: &Service,
    slot: Slot,
    may_start: bool,
) {
    if service.spec.mode.is_job() {
        return job::plan_on_node(queue, draft, service, slot, may_start);
    }
    let tasks = slot.tasks(draft.store());
    if slot.is_gone(draft.store()) {
        empty(draft, slot);
    } else if !slot.may_keep_task(draft, service) {
        for task in tasks.iter().filter(|task| task.should_run()) {
            if !awaits_return(draft.store(), service, task) {
                retire(draft, task, TaskState::Shutdown);
            }
        }
        clean_up(draft, slot);
    } else if tasks.iter().all(|task| task.desired_state == TaskState::Remove) {
        if slot.may_get_task(draft.store(), service) && may_start {
            fill(draft, service, slot);
        }
    } else {
        reconcile(queue, draft, service, slot);
    }
}
