//! Finds the tasks that must not be replaced while a node is [stale](mesh_model::object::NodeStatus::is_stale).
//!
//! A stale node drops the packets of every task that it has not learned of. If the node has the only backends of a
//! service, a working task in the same network would therefore be replaced by one that cannot reach that service.

use std::sync::Arc;

use mesh_model::label::IGNORE_IF_STALE;
use mesh_model::name::is_sandbox;
use mesh_model::object::Task;

use crate::status::condition::probably_serves;
use crate::store::Store;

/// Returns a backend on a stale node that the serving `task` can reach, but that its replacement could not.
pub(crate) fn stale_backend<'s>(store: &'s Store, task: &Task) -> Option<&'s Arc<Task>> {
    if store.stale_nodes().is_empty() || !probably_serves(store, task) {
        return None;
    }
    let is_neighbour = |other: &Task| {
        let joins = |network| other.spec.networks.iter().any(|it| it.network == network);
        other.service != task.service && task.spec.networks.iter().any(|it| joins(it.network))
    };
    let is_backend = |other: &Task| {
        probably_serves(store, other)
            && other.job_iteration.is_none()
            && !is_sandbox(other.service_name.as_str())
    };
    let has_substitute = |other: &Task| {
        let is_current = |it: &Task| it.node.is_some_and(|node| !store.stale_nodes().contains(&node));
        store
            .service_tasks(other.service)
            .any(|it| probably_serves(store, it) && is_current(it))
    };
    let mut stale = store
        .stale_nodes()
        .iter()
        .flat_map(|node| store.node_tasks(*node));
    stale.find(|other| is_neighbour(other) && is_backend(other) && !has_substitute(other))
}

/// Explains why a task that depends on the [stale `backend`](stale_backend) is not replaced, and what the user can do.
pub fn describe_stale_backend(store: &Store, backend: &Task) -> String {
    let node = backend.node.map_or_default(|node| store.hostname(node));
    let service = &backend.service_name;
    format!(
        "waiting for meshd on node {node}, because a new task could not reach service {service} there; restart \
         meshd on {node}, or accept that outage with `meshctl node update --label-add {IGNORE_IF_STALE}=on {node}`"
    )
}
