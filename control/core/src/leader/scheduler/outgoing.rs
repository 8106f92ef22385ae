//! Finds tasks that are being replaced in start-first order, where the old task runs until the new one is running.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::id::TaskId;
use mesh_model::object::Task;

use crate::store::Store;

/// Returns the outgoing tasks of the service that `task` belongs to. A task is outgoing if it is still live although
/// its replacement has been created. Returns an empty list if `task` does not replace a live task.
///
/// For a replicated service, this scans all tasks of the service. For a global service, it scans only the tasks on
/// `task`'s node.
pub(super) fn outgoing(store: &Store, task: &Task) -> Vec<TaskId> {
    let takes_over = |other: &&Arc<Task>| other.id != task.id && other.may_run();
    if task.slot == 0 {
        let there = task.node.into_iter().flat_map(|node| store.node_tasks(node));
        let others = there
            .filter(|other| other.service == task.service)
            .filter(takes_over);
        return others.map(|other| other.id).collect();
    }
    if !store
        .slot_tasks(task.service, task.slot)
        .any(|other| takes_over(&other))
    {
        return Vec::new();
    }
    let mut slots: BTreeMap<u32, Vec<&Arc<Task>>> = BTreeMap::new();
    for task in store.service_tasks(task.service).filter(|task| task.may_run()) {
        slots.entry(task.slot).or_default().push(task);
    }
    slots
        .into_values()
        .filter(|tasks| tasks.len() > 1)
        .flat_map(|tasks| older(&tasks))
        .collect()
}

fn older(tasks: &[&Arc<Task>]) -> Vec<TaskId> {
    let youngest = tasks.iter().map(|task| task.age()).max();
    tasks
        .iter()
        .filter(|task| Some(task.age()) != youngest)
        .map(|task| task.id)
        .collect()
}
