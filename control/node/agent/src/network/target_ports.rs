//! Chooses the target of a published port while the service's tasks have different
//! [targets](mesh_model::object::FormerTargets).
//!
//! The backend's node translates the port, and has one target for all its tasks. Every node therefore works out which
//! target each other node uses, and balances only across the tasks that have it.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::assignment::{AssignmentSet, EndpointView, PublishedView, ServiceView};
use mesh_model::object::{EndpointId, Expectation};
use mesh_model::port::Port;

use crate::network::facts::LocalFacts;
use crate::network::reachability::is_usable;

/// Returns this node's target of `port`, and those of the service's `endpoints` that their own node does not lead to.
pub(super) fn choose<'a>(
    set: &AssignmentSet,
    facts: &LocalFacts,
    service: &ServiceView,
    port: PublishedView,
    endpoints: impl Iterator<Item = &'a u32>,
) -> (Port, BTreeSet<u32>) {
    if service.former_targets.0.is_empty() {
        return (port.target, BTreeSet::new());
    }
    let target = |view: &EndpointView| {
        service
            .former_targets
            .port(view.spec_version, port.protocol, port.target.get())
    };
    // The first four criteria are those by which the backends are chosen. A canary must not get a node's whole traffic.
    let rank = |view: &EndpointView| {
        (
            is_usable(view, facts),
            !set.is_withdrawn(view.service, view.spec_version),
            view.active,
            view.expectation != Expectation::Awaited,
            service
                .canary
                .is_none_or(|it| it.spec_version != view.spec_version),
            target(view) == port.target.get(),
            view.spec_version,
        )
    };
    let mut views: Vec<_> = endpoints
        .filter_map(|id| Some((*id, set.endpoints.get(&EndpointId(*id))?)))
        .collect();
    views.sort_by_key(|(_, view)| rank(view));
    let mut by_node = BTreeMap::new();
    for (_, view) in &views {
        by_node.insert(view.node, target(view));
    }
    let others = views
        .iter()
        .filter(|(_, view)| by_node.get(&view.node) != Some(&target(view)));
    let own = by_node.get(&facts.node.id).copied().and_then(Port::new);
    (own.unwrap_or(port.target), others.map(|(id, _)| *id).collect())
}

#[cfg(test)]
mod tests {
    use mesh_model::balancing::Canary;
    use mesh_model::id::{ServiceId, TaskId};
    use mesh_model::object::TaskEndpoint;
    use mesh_model::port::Protocol;

    use super::*;
    use crate::network::desired_network::desired_state;
    use crate::samples::{self, HERE, INGRESS, THERE, WEB};

    /// Returns this node's target and backends after `web` has moved from port 80 to 81. The old tasks are 2 on this
    /// node and 3 on the other node. The new task is 4.
    fn published(node: u128, is_ready: bool, canary: Option<Canary>) -> (u16, Vec<u32>) {
        let (mut set, mut facts) = (samples::set(), samples::facts());
        let web = &mut set.services[&ServiceId::from_bits(WEB)];
        (web.published[0].target, web.canary) = (Port::new(81).unwrap(), canary);
        web.former_targets.0.insert((1, Protocol::Tcp, 81), 80);
        let (id, view) = samples::endpoint(0, INGRESS, 4, node);
        if node == HERE {
            let mut local = samples::local();
            local.endpoints = vec![TaskEndpoint {
                id,
                network: view.network,
                address: view.address,
                is_late: false,
                is_primary: false,
            }];
            facts.tasks.insert(TaskId::from_bits(4), local);
        }
        set.endpoints.insert(
            id,
            EndpointView {
                spec_version: 2,
                active: is_ready,
                is_failing: !is_ready,
                ..view
            },
        );
        let port = desired_state(&set, &facts).published.remove(0);
        assert_eq!(&port.backends ^ &port.inactive, [2, 3, 4].into());
        (port.target.get(), port.backends.into_iter().collect())
    }

    #[test]
    fn node_keeps_former_target_until_its_new_task_is_ready() {
        assert_eq!(published(HERE, false, None), (80, vec![2, 3]));
        assert_eq!(published(HERE, true, None), (81, vec![3, 4]));
        assert_eq!(published(THERE, true, None), (80, vec![2, 4]));
    }

    #[test]
    fn canary_does_not_take_over_target_of_its_node() {
        assert_eq!(
            published(
                HERE,
                true,
                Some(Canary {
                    spec_version: 2,
                    percent: 10
                })
            ),
            (80, vec![2, 3])
        );
    }
}
