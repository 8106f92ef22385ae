//! Decides which nodes run the gateway, and which secret holds the certificate of a host.

use std::sync::Arc;

use mesh_model::content::Secret;
use mesh_model::id::NodeId;
use mesh_model::object::Node;
use mesh_route::Host;

use crate::store::Store;

/// Returns whether `node` runs the gateway, and therefore receives private keys. An invalid constraint matches no node.
pub fn is_gateway_node(store: &Store, node: NodeId) -> bool {
    store.has_gateway() && store.node(node).is_some_and(|node| may_run_gateway(store, node))
}

/// Returns whether `node` runs the gateway whenever a route exists.
pub fn may_run_gateway(store: &Store, node: &Node) -> bool {
    let constraint = store
        .cluster()
        .and_then(|it| it.spec.labels.parsed().gateway.constraint.as_deref());
    node.suits_gateway(constraint)
}

/// Returns the nodes that run the gateway. There are none while no service has a route or is the fallback.
pub fn gateway_nodes(store: &Store) -> impl Iterator<Item = &Arc<Node>> {
    store
        .nodes()
        .filter(|node| store.has_gateway() && may_run_gateway(store, node))
}

/// The reason why no route serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum GatewayFault {
    #[error("no node matches the gateway's constraint; see `meshctl swarm update --gateway-constraint`")]
    NoNode,
    #[error("every node that runs the gateway is down")]
    NodesDown,
}

impl GatewayFault {
    /// Returns `None` if a gateway can serve, or if no service needs one.
    pub fn of(store: &Store) -> Option<Self> {
        if !store.has_gateway() || gateway_nodes(store).any(|it| !it.status.state.is_down_or_left()) {
            return None;
        }
        Some(
            gateway_nodes(store)
                .next()
                .map_or(Self::NoNode, |_| Self::NodesDown),
        )
    }
}

/// Returns the secret that `mesh.route.certificate` names for `host`. If several services name one, the newest
/// secret wins, so that they can move to a new certificate one by one.
pub fn host_certificate_secret<'s>(store: &'s Store, host: &Host) -> Option<&'s Arc<Secret>> {
    let names = store
        .host_routes(host)
        .filter_map(|(it, _)| it.spec.labels.parsed().routes.certificates.get(host));
    names
        .filter_map(|name| store.secrets().by_name(name))
        .max_by_key(|secret| secret.meta.created_version)
}
