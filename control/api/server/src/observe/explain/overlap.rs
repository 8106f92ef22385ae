//! Finds the overlay subnet that hides an outside address from a task.

use std::net::IpAddr;

use mesh_api::policy::ConnectionCheck;
use mesh_core::store::Store;
use mesh_model::id::NetworkId;
use mesh_model::object::{GATEWAY_NETWORK, Network};

/// Returns the first of `networks` whose subnet contains `address`.
pub fn containing(
    store: &Store,
    networks: impl Iterator<Item = NetworkId>,
    address: IpAddr,
) -> Option<&Network> {
    networks
        .filter_map(|id| store.network(id))
        .find(|it| it.subnet.contains(&address))
        .map(AsRef::as_ref)
}

/// Reports that `address` is in the subnet of `network`. `effect` completes the sentence.
pub fn obstacle(network: &Network, address: IpAddr, effect: &str) -> ConnectionCheck {
    let (name, subnet) = (&network.spec.name, network.subnet);
    let (owner, remedy) = if network.id == GATEWAY_NETWORK {
        (
            "the gateway".to_owned(),
            "use a service without routes, or a cluster with another --gateway-subnet".to_owned(),
        )
    } else {
        (
            format!("network {name}"),
            format!("recreate network {name} with another --subnet"),
        )
    };
    let detail = format!("{address} overlaps the subnet {subnet} of {owner}, {effect}");
    super::obstacle(
        "network",
        detail,
        format!("if {address} is a host outside the cluster, {remedy}"),
    )
}
