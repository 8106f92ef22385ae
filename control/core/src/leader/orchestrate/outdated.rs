//! Determines which tasks and slots no longer match their service's spec.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::object::{AllocatedPort, Service, Task, TaskState};
use mesh_model::spec::ServiceMode;

use super::slot::Slot;
use super::task_facts::{is_active_on_live_node, live_tasks};
use crate::features::data::lookup::may_stay;
use crate::store::Store;

/// Returns whether the task's service publishes ports but the task is not attached to the ingress network. Returns
/// `false` for a task in state `New`, because the allocator has not attached it to any network yet.
pub fn misses_ingress(store: &Store, task: &Task) -> bool {
    let joined = |network| task.endpoints.iter().any(|endpoint| endpoint.network == network);
    task.status.state > TaskState::New
        && !task.spec.container.options.host_network
        && store
            .service(task.service)
            .is_some_and(|service| service.joins_ingress())
        && store.ingress_network().is_some_and(|network| !joined(network.id))
}

/// Returns whether the task needs an endpoint in the gateway network, even if that network does not exist yet.
pub(crate) fn is_routed(store: &Store, task: &Task) -> bool {
    !task.spec.container.options.host_network
        && store
            .service(task.service)
            .is_some_and(|service| service.spec.uses_gateway())
}

/// Returns [`misses_ingress`] for routes and the gateway network.
pub fn misses_gateway(store: &Store, task: &Task) -> bool {
    task.status.state > TaskState::New && task.gateway_endpoint().is_none() && is_routed(store, task)
}

/// Returns whether the task has been asked to stop, but may still serve its open connections on a node that is up.
pub fn is_stopping(store: &Store, task: &Task) -> bool {
    !task.should_run() && task.status.state == TaskState::Running && is_active_on_live_node(store, task)
}

/// Returns whether the task no longer matches its service's spec, so that an update has to replace it. Also returns
/// `true` if the service was removed.
pub fn is_task_outdated(store: &Store, task: &Task) -> bool {
    store
        .service(task.service)
        .is_none_or(|service| is_outdated(store, service, task))
}

/// Returns whether `task` belongs to a global service and only waits for its node to return. The service does not
/// count that node among those that need a task.
pub fn is_absent_global_task(store: &Store, task: &Task) -> bool {
    let service = store
        .service(task.service)
        .filter(|it| it.spec.mode == ServiceMode::Global);
    service.is_some_and(|service| awaits_return(store, service, task) && !store.has_cluster_volumes(task))
}

/// Returns whether the task is outdated but cannot be updated yet. This happens when the replacement must run on
/// the same node, and that node is unavailable or no longer satisfies the constraints.
pub fn is_held_back(store: &Store, task: &Task) -> bool {
    if !task.should_run() {
        return false;
    }
    let Some(service) = store.service(task.service) else {
        return false;
    };
    let is_updated = !service.spec.mode.is_job() && !task.status.state.is_final();
    is_updated && is_outdated(store, service, task) && !Slot::of(task).may_get_task(store, service)
}

/// Returns whether an update must replace the task. A task is replaced if its spec or host ports differ from the
/// service's.
pub(crate) fn is_outdated(store: &Store, service: &Service, task: &Task) -> bool {
    task.spec_version != service.spec_version
        && (has_other_spec(store, service, task) || service.endpoint.host_ports() != sorted(&task.host_ports))
}

/// Returns whether the task of a global service or job stays assigned to its node, which is down. The task may still be
/// running, and no other node can replace it. An update does not wait for that node.
pub(super) fn awaits_return(store: &Store, service: &Service, task: &Task) -> bool {
    let delays_update = is_outdated(store, service, task) || (task.monitored && task.running_at.is_none());
    task.may_be_running()
        && store
            .down_node(task)
            .is_some_and(|node| may_stay(node, &service.spec.task))
        && (service.spec.mode.is_job() || !delays_update)
}

/// Returns whether the task's spec differs from the service's. A difference in placement is ignored if the task's node
/// also satisfies the new constraints.
fn has_other_spec(store: &Store, service: &Service, task: &Task) -> bool {
    if *task.spec == service.spec.task {
        return false;
    }
    if task.spec.force_update != service.spec.task.force_update {
        return true;
    }
    let mut own = task.spec.canonical();
    let wanted = service.spec.task.canonical();
    let node = task.node.and_then(|node| store.node(node));
    // The scheduler applies the task's own constraints to a task that is only bound to its node.
    let is_placed = |node| task.status.state >= TaskState::Assigned || task.spec.placement.admits(node);
    if node.is_some_and(|node| wanted.placement.admits(node) && is_placed(node)) {
        own.placement.clone_from(&wanted.placement);
    }
    own != wanted
}

fn sorted(ports: &[AllocatedPort]) -> Vec<AllocatedPort> {
    let mut ports = ports.to_vec();
    ports.sort_unstable();
    ports
}

/// Returns whether an update has to replace the task in a replica slot. `tasks` are the slot's tasks, sorted oldest
/// first.
///
/// - If some tasks are meant to be running, the result is `true` when all of those tasks are outdated.
/// - Otherwise the result is `true` when the newest task is outdated and is not marked for removal.
///
/// The result is always `false` while the slot is bound to a node that cannot accept a new task.
pub(super) fn is_slot_outdated(store: &Store, service: &Service, slot: Slot, tasks: &[Arc<Task>]) -> bool {
    let old = |task: &Task| is_outdated(store, service, task);
    let live: Vec<_> = live_tasks(store, tasks).collect();
    let last = tasks
        .last()
        .filter(|last| last.desired_state != TaskState::Remove && old(last));
    let outdated = if live.is_empty() {
        last.is_some()
    } else {
        live.into_iter().all(|task| old(task))
    };
    outdated && slot.may_get_task(store, service)
}

/// Returns whether `tasks`, the tasks of `slot`, include a live task with an old spec that cannot be replaced yet.
pub(super) fn is_slot_held_back(store: &Store, service: &Service, slot: Slot, tasks: &[Arc<Task>]) -> bool {
    let mut live = tasks.iter().filter(|task| task.may_run());
    live.any(|task| is_outdated(store, service, task)) && !slot.may_get_task(store, service)
}

/// Returns the number of the service's slots that an update has to replace, now or when their nodes allow it.
pub(super) fn count_outdated_slots(store: &Store, service: &Service) -> u32 {
    let mut slots: BTreeMap<Slot, Vec<Arc<Task>>> = BTreeMap::new();
    for task in store.service_tasks(service.id) {
        slots.entry(Slot::of(task)).or_default().push(task.clone());
    }
    let outdated = slots.into_iter().filter_map(|(slot, mut tasks)| {
        tasks.sort_by_key(|task| task.age());
        (is_slot_outdated(store, service, slot, &tasks) || is_slot_held_back(store, service, slot, &tasks))
            .then_some(())
    });
    u32::try_from(outdated.count()).unwrap_or(u32::MAX)
}
