//! Orchestrates replicated services. Scaling up fills the lowest free slot numbers. Scaling down removes tasks from the
//! nodes with the most replicas first. If the replicas have data, it removes the highest slot numbers instead.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::id::NodeId;
use mesh_model::object::{Service, Task, TaskState};

use super::dependencies;
use super::slot::Slot;
use super::slot_operations::{empty, fill};
use super::slot_reconciler::{each_slot, reconcile};
use super::work_queue::WorkQueue;
use crate::features::data::directory_pin;
use crate::leader::draft::Draft;
use crate::store::Store;

/// Reconciles every replica slot of a replicated service and scales the service to `replicas`. Collects the resulting
/// store changes in `draft`. Stops early and returns `false` if `draft` reaches its size limit.
pub(super) fn plan(queue: &mut WorkQueue, draft: &mut Draft<'_>, service: &Service, replicas: u32) -> bool {
    if !each_slot(draft, service, |draft, slot| {
        reconcile(queue, draft, service, slot);
    }) {
        return false;
    }
    let slots = occupied(draft, service);
    let wanted = usize::try_from(replicas).unwrap_or(usize::MAX);
    if slots.len() > wanted {
        return scale_down(draft, service, slots, wanted);
    }
    if !dependencies::are_ready(draft.store(), service) {
        return true;
    }
    let free = (1..=u32::MAX).filter(|number| !slots.contains_key(number));
    for number in free.take(wanted - slots.len()) {
        if draft.is_full() {
            return false;
        }
        fill(draft, service, Slot::numbered(service.id, number));
    }
    true
}

/// Returns the slots that count towards the service's replica count, each with one of its tasks. A running task is
/// preferred, then a task that is meant to run, then the newest task.
fn occupied(draft: &Draft<'_>, service: &Service) -> BTreeMap<u32, Arc<Task>> {
    let mut slots: BTreeMap<u32, Arc<Task>> = BTreeMap::new();
    for task in draft
        .store()
        .service_tasks(service.id)
        .filter(|task| task.desired_state != TaskState::Remove)
    {
        let runs = |task: &Task| task.should_run() && task.status.state == TaskState::Running;
        let rank = |task: &Task| (task.should_run(), runs(task), task.age());
        let better = |have: &Arc<Task>| rank(task) > rank(have);
        if slots.get(&task.slot).is_none_or(better) {
            slots.insert(task.slot, task.clone());
        }
    }
    slots
}

/// Removes replicas until their number is `wanted`. Collects the resulting store changes in `draft`. Returns `false` if
/// it stopped early because the changes reached their size limit.
fn scale_down(
    draft: &mut Draft<'_>,
    service: &Service,
    slots: BTreeMap<u32, Arc<Task>>,
    wanted: usize,
) -> bool {
    let store = draft.store();
    let has_data = store.service_tasks(service.id).any(|task| {
        !task.volumes.is_empty() || task.bequest().is_some() || directory_pin(store, task).is_some()
    });
    let ranked = if has_data {
        slots.into_keys().collect()
    } else {
        rank(store, service, slots)
    };
    for slot in ranked.into_iter().skip(wanted) {
        empty(draft, Slot::numbered(service.id, slot));
        if draft.is_full() {
            return false;
        }
    }
    true
}

/// Sorts the slots of a service without data, so that those to keep come first.
fn rank(store: &Store, service: &Service, slots: BTreeMap<u32, Arc<Task>>) -> Vec<u32> {
    let mut slots: Vec<_> = slots.into_iter().collect();
    // Sort the replicas so that those to keep come first: running tasks before others, then lower slot numbers.
    slots.sort_by_key(|(slot, task)| {
        (
            task.status.state != TaskState::Running || !task.should_run(),
            *slot,
        )
    });
    let is_placed = |task: &Task| {
        let waits = task.status.state < TaskState::Assigned || store.down_node(task).is_some();
        task.should_run() && !waits
    };
    // Keep one replica of the old version during a canary analysis. Otherwise scaling down could complete the update
    // before the analysis reaches a verdict.
    let is_old = |(_, task): &&(u32, Arc<Task>)| task.spec_version != service.spec_version;
    let baseline = service
        .running_analysis()
        .and_then(|_| slots.iter().find(is_old))
        .map(|(slot, _)| *slot);
    let mut copies: BTreeMap<NodeId, u32> = BTreeMap::new();
    let mut ranked: Vec<_> = slots
        .into_iter()
        .map(|(slot, task)| {
            // Rank the replicas on each node as 1, 2, 3 and so on. Scaling down removes the highest ranks first, so it
            // starts with the nodes that have the most replicas. A task that is shut down or is waiting for a node gets
            // the rank `u32::MAX` and is removed first.
            let nth = task.node.filter(|_| is_placed(&task)).map_or(u32::MAX, |node| {
                let count = copies.entry(node).or_default();
                *count += 1;
                *count
            });
            (nth, slot, task.node)
        })
        .collect();
    ranked.sort_by_key(|(nth, ..)| *nth);
    // Rank the replicas again within their zones, so that no zone loses its last replica while another has several.
    let mut in_zone = BTreeMap::new();
    for (nth, _, node) in ranked.iter_mut().filter(|(nth, ..)| *nth != u32::MAX) {
        let zone = node.and_then(|node| store.node(node)?.spread_zone(&service.spec.task));
        *nth = *in_zone.entry(zone).and_modify(|count| *count += 1).or_insert(1);
    }
    ranked.sort_by_key(|(nth, slot, _)| (baseline != Some(*slot), *nth));
    ranked.into_iter().map(|(_, slot, _)| slot).collect()
}
