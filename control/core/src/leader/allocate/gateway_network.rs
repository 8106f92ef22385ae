//! Creates the [`GATEWAY_NETWORK`], and gives each gateway node an address in it.
//!
//! The network is never deleted, so the range from which tasks see requests does not change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use mesh_model::id::NodeId;
use mesh_model::object::{GATEWAY_NETWORK, Meta, Network, Node};
use mesh_model::spec::{Labels, NetworkSpec};
use mesh_model::time::Timestamp;
use mesh_route::{DRAIN_LIMIT, READINESS_NOTICE};

use super::{check_gateway_overlaps, next_vni, present_nodes};
use crate::command::refusal::Refusal;
use crate::features::gateway::is_gateway_node;
use crate::leader::draft::Draft;
use crate::store::{Change, Store};

/// Number of addresses at the start of the network that only gateways use. They form a /22.
pub(super) const GATEWAY_ADDRESSES: u16 = 1024;
/// Maximum time for which a former gateway node keeps its address, whatever the node reports.
const LEAVE_LIMIT: Duration = READINESS_NOTICE.saturating_add(DRAIN_LIMIT);

/// The time at which each former gateway node loses its address. A new leader starts these timers again.
pub(super) type Leaving = BTreeMap<NodeId, Timestamp>;

/// Returns whether [`plan`] may have work after `change`.
pub(super) fn is_affected(store: &Store, change: &Change, leaving: &Leaving) -> bool {
    let has_gateways = store
        .gateway_network()
        .is_some_and(|network| !network.gateways.is_empty());
    match change {
        Change::Cluster(_) | Change::Node(_) | Change::Network(_) => has_gateways || store.has_gateway(),
        Change::Service(_) => has_gateways != store.has_gateway() || !leaving.is_empty(),
        _ => false,
    }
}

/// Creates the network if a route needs it, and updates its gateways.
pub(super) fn plan(draft: &mut Draft<'_>, leaving: &mut Leaving) {
    let store = draft.store();
    let is_needed = store.gateway_network().is_some() || store.has_gateway();
    if is_needed && let Ok(network) = existing_or_new(store) {
        let draining = network
            .gateways
            .keys()
            .filter(|id| store.node(**id).is_some_and(|it| is_draining(store, it)));
        *leaving = draining
            .map(|id| (*id, leaving.get(id).copied().unwrap_or(draft.now() + LEAVE_LIMIT)))
            .filter(|(_, deadline)| draft.now() < *deadline)
            .collect();
        let gateways = gateways(store, &network, leaving);
        draft.put_network(Network { gateways, ..network });
    }
}

/// Returns whether `node` still reports a gateway that it should no longer run.
fn is_draining(store: &Store, node: &Node) -> bool {
    node.description.engine.gateway.is_some()
        && !node.status.state.is_down_or_left()
        && !is_gateway_node(store, node.id)
}

/// Returns the network, or the network that the leader would create. Fails without a usable subnet or a free VNI.
pub(super) fn existing_or_new(store: &Store) -> Result<Network, Refusal> {
    if let Some(network) = store.gateway_network() {
        return Ok(Network::clone(network));
    }
    let invalid = |reason: String| Refusal::invalid("routes", reason);
    let subnet = store
        .cluster()
        .and_then(|cluster| cluster.spec.labels.parsed().gateway.subnet);
    let subnet = subnet.ok_or_else(|| {
        invalid("the gateway has no subnet; run `meshctl swarm update --gateway-subnet CIDR`".to_owned())
    })?;
    // The first route fixes the subnet, and nodes or networks may have been added since it was reserved.
    if !store.has_gateway() {
        check_gateway_overlaps(store, present_nodes(store), subnet)?;
    }
    let spec = NetworkSpec {
        name: "mesh-gateway"
            .parse()
            .map_err(|error| invalid(format!("{error}")))?,
        labels: [].into(),
        subnet: None,
        gateway: None,
        internal: true,
        attachable: false,
        ingress: false,
        mtu: None,
        ip_range: None,
        other_options: Labels::new(),
    };
    Ok(Network {
        id: GATEWAY_NETWORK,
        meta: Meta::default(),
        spec,
        vni: next_vni(store)?,
        subnet,
        gateway: subnet.hosts().next().unwrap_or(subnet.addr()),
        is_removed: false,
        gateways: BTreeMap::new(),
    })
}

/// Returns the address of each gateway node. A node keeps the address that it has.
fn gateways(store: &Store, network: &Network, leaving: &Leaving) -> BTreeMap<NodeId, IpAddr> {
    let used: BTreeSet<_> = network.gateways.values().chain([&network.gateway]).collect();
    let mut free = network
        .subnet
        .hosts()
        .take((GATEWAY_ADDRESSES - 1).into())
        .filter(|it| !used.contains(it));
    store
        .nodes()
        .filter(|node| is_gateway_node(store, node.id) || leaving.contains_key(&node.id))
        .filter_map(|node| {
            Some((
                node.id,
                network.gateways.get(&node.id).copied().or_else(|| free.next())?,
            ))
        })
        .collect()
}
