//! Decides which tasks wait for their node to come back, instead of being replaced.

use std::sync::Arc;

use mesh_model::object::{Node, Service, Task, TaskState};

use crate::features::data;
use crate::features::data::directory::pinned_node;
use crate::store::Store;

/// Returns whether `task` must wait for its node to come back up instead of being replaced.
///
/// A task on a down node waits if it has local volumes there, if it represents a standalone container there, or if
/// it must not run a second time.
pub fn waits_for_node_recovery(store: &Store, task: &Task) -> bool {
    if store.down_node(task).is_none() {
        return false;
    }
    let Some(service) = store.service(task.service) else {
        return false;
    };
    let must_not_repeat = task.runs_at_most_once() || service.spec.labels.parsed().at_most_once;
    let is_bound = service.spec.is_attachment()
        || (must_not_repeat && task.status.state >= TaskState::Assigned)
        || has_volumes_on_its_node(store, service, task)
        || pinned_node(store, task) == task.node;
    task.may_run() && is_bound
}

fn has_volumes_on_its_node(store: &Store, service: &Service, task: &Task) -> bool {
    match task.slot {
        0 => service.spec.is_pinned_by_volumes(&task.spec),
        _ => data::volumes_of(store, task).is_some_and(|set| Some(set.node) == task.node),
    }
}

/// Returns the other tasks that may be running as the replica of `task`, or `None` unless the service has the label
/// [`AT_MOST_ONCE`](mesh_model::label::AT_MOST_ONCE). That includes the tasks of a removed service that it succeeds.
pub(crate) fn possible_twins<'s>(
    store: &'s Store,
    task: &Task,
) -> Option<impl Iterator<Item = &'s Arc<Task>>> {
    let service = store
        .service(task.service)
        .filter(|it| task.slot > 0 && it.spec.labels.parsed().at_most_once)?;
    let id = task.id;
    let slot = task.slot;
    let services = store.removed_services().iter().copied().chain([service.id]);
    Some(
        services
            .flat_map(move |it| store.slot_tasks(it, slot))
            .filter(move |other| {
                other.id != id
                    && other.is_on_node()
                    && (other.service == service.id
                        || other.service_name == service.spec.name
                        || service.release.predecessors.contains(&other.service))
            }),
    )
}

/// Returns a silent node that may run another task of the replica of `task`, if the service has the label
/// [`AT_MOST_ONCE`](mesh_model::label::AT_MOST_ONCE). After a cluster restore, that is any node that has not reported.
pub fn possible_twin_node<'s>(store: &'s Store, task: &Task) -> Option<&'s Arc<Node>> {
    let down = possible_twins(store, task)?.find_map(|other| store.down_node(other));
    down.or_else(|| {
        store
            .nodes()
            .find(|node| node.status.awaits_adoption && store.member(node.id).is_some())
    })
}
