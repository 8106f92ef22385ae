//! Sends each node the network policy of the services that have tasks on the node.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::{NodeId, ServiceId};
use mesh_model::object::Task;
use mesh_policy::{Label, Policy};

use super::node_view::is_assigned;
use crate::features::policy::{default_mode, of_endpoints};
use crate::features::rehearsal;
use crate::store::{Change, Store};

fn policy(store: &Store, service: ServiceId) -> Option<Policy> {
    let service = store.service(service)?;
    rehearsal::confine(
        store,
        service,
        of_endpoints(service, default_mode(store), &Label::ALL),
    )
}

fn services_on(store: &Store, node: NodeId) -> BTreeSet<ServiceId> {
    store
        .node_tasks(node)
        .filter(|task| is_assigned(task))
        .map(|task| task.service)
        .collect()
}

/// Returns the network policies of the services that have a task on `node`.
pub(super) fn of_node(store: &Store, node: NodeId) -> BTreeMap<ServiceId, Policy> {
    services_on(store, node)
        .into_iter()
        .filter_map(|id| Some((id, policy(store, id)?)))
        .collect()
}

/// Returns the network policy updates that a Raft log entry causes, by node and service. A policy of `None` means that
/// the node must remove the service's policy.
pub(super) fn changes(
    before: &Store,
    after: &Store,
    changes: &[Change],
) -> Vec<(NodeId, ServiceId, Option<Policy>)> {
    let mut affected = BTreeMap::<ServiceId, BTreeSet<NodeId>>::new();
    let mut add = |task: &Task| {
        if is_assigned(task) {
            affected.entry(task.service).or_default().extend(task.node);
        }
    };
    if default_mode(before) != default_mode(after)
        || rehearsal::destinations(before) != rehearsal::destinations(after)
    {
        after.tasks().for_each(|task| add(task));
    }
    for change in changes {
        match change {
            Change::Task(delta) => {
                let [old, new] =
                    [&delta.old, &delta.new].map(|side| side.as_deref().filter(|task| is_assigned(task)));
                if old.map(|task| task.node) != new.map(|task| task.node) {
                    old.into_iter().chain(new).for_each(&mut add);
                }
            }
            Change::Service(delta) => {
                let Some(old) = &delta.old else { continue };
                if policy(before, old.id) != policy(after, old.id) {
                    after.service_tasks(old.id).for_each(|task| add(task));
                }
            }
            _ => {}
        }
    }
    let mut result = Vec::new();
    for (service, nodes) in affected {
        let versions = [before, after].map(|store| (store, policy(store, service)));
        for node in nodes {
            let runs = |store: &Store| {
                store
                    .node_tasks(node)
                    .any(|task| task.service == service && is_assigned(task))
            };
            let [old, new] = versions
                .each_ref()
                .map(|(store, policy)| policy.as_ref().filter(|_| runs(store)));
            if old != new {
                result.push((node, service, new.cloned()));
            }
        }
    }
    result
}
