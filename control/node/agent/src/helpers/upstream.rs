//! Describes a service's tasks to the gateway and the request proxy.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::assignment::{AssignmentSet, EndpointView, ServiceView};
use mesh_model::balancing;
use mesh_model::id::{NetworkId, ServiceId};
use mesh_model::object::{EndpointId, GATEWAY_NETWORK};
use mesh_proxy::forward::{Backend, Canary, Method, Role, Upstream};

use crate::network::desired_network::{keep_best, prefer_near};
use crate::network::facts::{HoldScope, LocalFacts};
use crate::network::holds;
use crate::network::reachability::{has_dead_tunnel, is_lost, is_usable};
use crate::network::weights::weigher;

/// Returns the options of `service`, and those of its `endpoints` that are in `network`.
pub(crate) fn upstream(
    set: &AssignmentSet,
    facts: &LocalFacts,
    id: ServiceId,
    service: &ServiceView,
    network: NetworkId,
    endpoints: Option<&BTreeSet<EndpointId>>,
) -> Upstream {
    let tasks = endpoints
        .into_iter()
        .flatten()
        .filter_map(|id| set.endpoints.get(id));
    Upstream {
        backends: backends(
            set,
            facts,
            service,
            tasks.filter(|view| view.network == network).collect(),
        ),
        method: match service.balancing.method {
            _ if service.balancing.affinity => Method::Affinity,
            Some(balancing::Method::RoundRobin) => Method::RoundRobin,
            Some(balancing::Method::LeastConnections) => Method::LeastRequests,
            Some(balancing::Method::Maglev) | None => Method::Adaptive,
        },
        canary: service.canary.map(|it| Canary {
            version: it.spec_version,
            percent: it.percent,
        }),
        requests: service.requests.clone(),
        hold_until: holds::deadline(set, &facts.holds, id, HoldScope::Cluster),
    }
}

/// Gives each task its role. The preferred tasks are those that a VIP would use.
fn backends(
    set: &AssignmentSet,
    facts: &LocalFacts,
    service: &ServiceView,
    tasks: Vec<&EndpointView>,
) -> Vec<Backend> {
    let mut healthy: Vec<_> = tasks
        .iter()
        .copied()
        .filter(|view| is_usable(view, facts))
        .collect();
    keep_best(&mut healthy, |view| view, set, facts);
    let mut near = healthy.clone();
    prefer_near(&mut near, |view| view, service, set, facts);
    let weight = weigher(set, &healthy);
    let mut roles: BTreeMap<_, _> = healthy.iter().map(|view| (view.task, Role::Reserve)).collect();
    roles.extend(near.iter().map(|view| (view.task, Role::Preferred)));
    let backend = |view: &EndpointView| {
        // Omitting an unreachable task makes a proxy stop waiting for its responses.
        let can_drain = !is_lost(view, facts) && !has_dead_tunnel(view, set, facts);
        Some(Backend {
            role: roles
                .get(&view.task)
                .copied()
                .or(can_drain.then_some(Role::Draining))?,
            task: view.task_name.clone(),
            address: view.address,
            version: view.spec_version,
            weight: weight(view),
            // The callers of a VIP choose the port themselves.
            former_ports: if view.network == GATEWAY_NETWORK {
                service.former_targets.tcp_ports(view.spec_version)
            } else {
                BTreeMap::new()
            },
        })
    };
    tasks.into_iter().filter_map(backend).collect()
}
