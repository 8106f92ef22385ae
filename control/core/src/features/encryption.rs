//! Decides which traffic is encrypted. `leader/encryption.rs` moves the cluster through the
//! [stages](mesh_model::encryption::Stage).

use mesh_model::id::NetworkId;
use mesh_model::label::ENCRYPTED;
use mesh_model::object::{GATEWAY_NETWORK, NodeState, Task};

use crate::store::Store;

/// Returns whether the cluster's spec turns encryption on.
pub fn wants_encryption(store: &Store) -> bool {
    store
        .cluster()
        .is_some_and(|cluster| cluster.spec.labels.parsed().encryption)
}

/// Returns whether traffic to `task` in `network` is encrypted even while cluster-wide encryption is off.
pub fn is_always_encrypted(store: &Store, task: &Task, network: NetworkId) -> bool {
    let is_encrypted = |id| {
        store
            .network(id)
            .is_some_and(|it| it.spec.labels.contains_key(ENCRYPTED))
    };
    // The gateway's traffic is encrypted like that of a published port.
    is_encrypted(network)
        || (network == GATEWAY_NETWORK && store.ingress_network().is_some_and(|it| is_encrypted(it.id)))
        || (store.global_networks().any(|id| id == network)
            && task
                .endpoints
                .iter()
                .any(|endpoint| is_encrypted(endpoint.network)))
}

/// Returns the host names of the members that are reachable only through the tunnel.
pub fn tunnel_only_nodes(store: &Store) -> Vec<String> {
    let members = store
        .nodes()
        .filter(|node| node.status.state != NodeState::Disconnected);
    let numbered = members.filter(|node| node.status.assigned_number.is_some());
    numbered.map(|node| node.description.hostname.clone()).collect()
}
