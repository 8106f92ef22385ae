//! Finds the overlay subnet that hides an outside address from a task.

use std::net::IpAddr;

use mesh_core::object::{GATEWAY_NETWORK, Network, Task};
use mesh_core::store::Store;

use super::target::Obstacle;

/// Returns the network into which `task` routes `address`. This can be the ingress or the gateway's network.
pub fn attached_network<'a>(store: &'a Store, task: &Task, address: IpAddr) -> Option<&'a Network> {
    let mut networks = task.endpoints.iter().filter_map(|endpoint| store.network(endpoint.network));
    networks.find(|network| network.subnet.contains(&address)).map(AsRef::as_ref)
}

/// Reports that `address` is in the subnet of `network`. `effect` completes the sentence.
pub fn obstacle(network: &Network, address: IpAddr, effect: &str) -> Obstacle {
    let (name, subnet) = (&network.spec.name, network.subnet);
    let (owner, remedy) = if network.id == GATEWAY_NETWORK {
        (
            "the gateway".to_owned(),
            "use a service without routes, or a cluster with another --gateway-subnet".to_owned(),
        )
    } else {
        (format!("network {name}"), format!("recreate network {name} with another --subnet"))
    };
    Obstacle {
        check: "network",
        detail: format!("{address} overlaps the subnet {subnet} of {owner}, {effect}"),
        fix: format!("if {address} is a host outside the cluster, {remedy}"),
    }
}
