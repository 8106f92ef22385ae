//! Checks that the services of a stack fit into their networks.

use std::collections::BTreeMap;

use mesh_model::id::NetworkId;
use mesh_model::object::Service;
use mesh_model::spec::ServiceMode;

use crate::command::refusal::Refusal;
use crate::leader::allocate::usable_addresses;
use crate::status::eligible_nodes;
use crate::store::Store;

/// Fails if a network needs more addresses in `after` than it has. A network that was already too small in `before`
/// fails only if it needs even more, so that its services can still be updated and scaled down.
pub(super) fn check(before: &Store, after: &Store) -> Result<(), Refusal> {
    for (id, needed) in demand(after) {
        let Some(network) = after.network(id) else {
            continue;
        };
        let usable = usable_addresses(network);
        if needed > usable && demand(before).get(&id).is_none_or(|old| needed > *old) {
            return Err(Refusal::NetworkTooSmall {
                network: network.spec.name.to_string(),
                subnet: network.subnet,
                needed,
                usable,
            });
        }
    }
    Ok(())
}

/// Returns the number of addresses that the VIPs and replicas of all services need in each network.
fn demand(store: &Store) -> BTreeMap<NetworkId, usize> {
    let mut demand = BTreeMap::<NetworkId, usize>::new();
    for service in store.services() {
        for network in service.endpoint.vips.keys() {
            *demand.entry(*network).or_default() += 1;
        }
        if service.spec.task.container.options.host_network {
            continue;
        }
        let tasks = lasting_tasks(store, service);
        let ingress = store.ingress_network().filter(|_| service.joins_ingress());
        let own = service.spec.task.networks.iter().map(|it| it.network);
        for network in own.chain(ingress.map(|it| it.id)) {
            *demand.entry(network).or_default() += tasks;
        }
    }
    demand
}

/// Returns the number of tasks that keep their addresses. The tasks of jobs can take turns.
fn lasting_tasks(store: &Store, service: &Service) -> usize {
    match service.spec.mode {
        ServiceMode::Replicated { replicas } => replicas as usize,
        ServiceMode::Global => eligible_nodes(store, service).len(),
        ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => 0,
    }
}
