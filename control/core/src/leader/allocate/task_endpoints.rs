//! Allocation of a task's endpoints: one IP address and endpoint ID in each of its networks.

use ipnet::IpNet;
use mesh_model::id::NetworkId;
use mesh_model::object::{EndpointId, GATEWAY_NETWORK, Network, Task, TaskEndpoint, TaskState};
use mesh_model::version::ClusterVersion;

use super::next_address;
use crate::leader::orchestrate::outdated;
use crate::store::Store;

/// The cluster version from which a new task has a [primary](TaskEndpoint::is_primary) endpoint.
const PRIMARY_SINCE: ClusterVersion = 5;

/// The reason why a task's endpoints cannot be allocated. The message becomes the task's error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AddressError {
    /// Every address in the network's subnet is in use.
    #[error("no available addresses on network {network} ({subnet})")]
    Full {
        id: NetworkId,
        network: String,
        subnet: IpNet,
    },
    /// One of the task's networks has been deleted.
    #[error("one of the service's networks no longer exists")]
    Missing,
    /// The 32-bit endpoint ID space is exhausted.
    #[error("the cluster has run out of endpoint IDs")]
    IdsExhausted,
}

/// Returns the task's endpoints, followed by a new address and endpoint ID in each of its other [`task_networks`].
///
/// Fails without allocating anything if a network is full or missing, or if the endpoint IDs are exhausted.
pub(crate) fn task_endpoints(store: &Store, task: &Task) -> Result<Vec<TaskEndpoint>, AddressError> {
    let mut id = store.next_endpoint();
    let (mut endpoints, is_late) = (task.endpoints.clone(), task.status.state > TaskState::New);
    let is_missing = |network: &NetworkId| task.endpoints.iter().all(|it| it.network != *network);
    let is_open = |id: &NetworkId| store.network(*id).is_some_and(|it| !it.spec.internal);
    let primary = task.spec.networks.iter().map(|it| it.network).find(is_open);
    let primary = primary.filter(|_| !is_late && store.cluster_version() >= PRIMARY_SINCE);
    for network in task_networks(store, task).into_iter().filter(is_missing) {
        let network = store.network(network).ok_or(AddressError::Missing)?;
        let address = next_address(store, network, task.service).ok_or_else(|| full(network))?;
        let is_late = is_late || network.id == GATEWAY_NETWORK;
        endpoints.push(TaskEndpoint {
            id,
            network: network.id,
            address,
            is_late,
            is_primary: primary == Some(network.id),
        });
        id = EndpointId(id.0.checked_add(1).ok_or(AddressError::IdsExhausted)?);
    }
    Ok(endpoints)
}

/// Returns the networks that a task joins: the ingress network if its service publishes a port, then those in its spec,
/// and then the gateway network if its service has a route. A task on the host network joins none.
pub(crate) fn task_networks(store: &Store, task: &Task) -> Vec<NetworkId> {
    if task.spec.container.options.host_network {
        return Vec::new();
    }
    let publishes = store
        .service(task.service)
        .is_some_and(|service| service.joins_ingress());
    let ingress = store
        .ingress_network()
        .filter(|_| publishes)
        .map(|network| network.id);
    let own = task.spec.networks.iter().map(|attachment| attachment.network);
    let gateway = store
        .gateway_network()
        .filter(|_| outdated::is_routed(store, task))
        .map(|_| GATEWAY_NETWORK);
    ingress.into_iter().chain(own).chain(gateway).collect()
}

fn full(network: &Network) -> AddressError {
    AddressError::Full {
        id: network.id,
        network: network.spec.name.to_string(),
        subnet: network.subnet,
    }
}
