//! Creates the [`GATEWAY_NETWORK`], and gives each gateway node an address in it.
//!
//! The network is never deleted, so the range from which tasks see requests does not change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use super::{next_vni, overlap, specific_routes};
use crate::draft::Draft;
use crate::id::NodeId;
use crate::object::{GATEWAY_NETWORK, Meta, Network};
use crate::refusal::Refusal;
use crate::spec::{Labels, NetworkSpec};
use crate::store::{Change, Store};

/// Prefix length of the network. A routed task cannot reach outside hosts in the subnet, so it is no larger than needed.
const PREFIX_LEN: u8 = 18;
/// Number of addresses at the start of the network that only gateways use. They form a /22.
pub(super) const GATEWAY_ADDRESSES: u16 = 1024;
/// The ranges of RFC 1918. Many applications trust the forwarding headers of proxies in these ranges by default.
const PRIVATE: [Ipv4Net; 3] = [
    Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16),
];

/// Returns whether [`plan`] may have work after `change`.
pub(super) fn is_affected(store: &Store, change: &Change) -> bool {
    let has_gateways = store.gateway_network().is_some_and(|network| !network.gateways.is_empty());
    match change {
        Change::Cluster(_) | Change::Node(_) | Change::Network(_) => has_gateways || store.has_gateway(),
        Change::Service(_) | Change::Task(_) => has_gateways != store.has_gateway(),
        _ => false,
    }
}

/// Creates the network if a route needs it, and updates its gateways.
pub(super) fn plan(draft: &mut Draft<'_>) {
    let store = draft.store();
    let is_needed = store.gateway_network().is_some() || store.has_gateway();
    if is_needed && let Ok(network) = existing_or_new(store) {
        let gateways = gateways(store, &network);
        draft.put_network(Network { gateways, ..network });
    }
}

/// Returns the network, or the network that the leader would create. Fails if no subnet or VNI is free.
pub(super) fn existing_or_new(store: &Store) -> Result<Network, Refusal> {
    if let Some(network) = store.gateway_network() {
        return Ok(Network::clone(network));
    }
    let invalid = |reason: String| Refusal::invalid("routes", reason);
    let subnet = choose_subnet(store).ok_or_else(|| {
        invalid(format!(
            "the gateway needs a private /{PREFIX_LEN} that no network uses; remove a large network"
        ))
    })?;
    let spec = NetworkSpec {
        name: "mesh-gateway".parse().map_err(|error| invalid(format!("{error}")))?,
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

/// Returns the last free subnet of the cluster's large private pools, or else of the private ranges. The nodes' routes
/// are avoided if possible.
fn choose_subnet(store: &Store) -> Option<IpNet> {
    let private = PRIVATE.map(IpNet::V4);
    let pools = store.cluster()?.spec.default_address_pool.iter();
    let pools = pools.filter(|pool| pool.prefix_len() <= 16 && private.iter().any(|it| it.contains(*pool)));
    let unused: Vec<IpNet> = pools
        .chain(&private)
        .filter_map(|pool| pool.subnets(PREFIX_LEN).ok())
        .flat_map(|subnets| subnets.collect::<Vec<_>>().into_iter().rev())
        .filter(|subnet| !store.subnets().any(|taken| overlap(&taken, subnet)))
        .collect();
    let routes = || store.nodes().flat_map(|node| specific_routes(&node.description));
    unused.iter().find(|subnet| !routes().any(|route| overlap(route, subnet))).or(unused.first()).copied()
}

/// Returns the address of each gateway node. A node keeps the address that it has.
fn gateways(store: &Store, network: &Network) -> BTreeMap<NodeId, IpAddr> {
    // The gateways finish their requests to the last routed service after it has been removed.
    let mut tasks = store.network_tasks(network.id);
    if !store.has_gateway()
        && tasks.any(|task| store.service(task.service).is_none() && store.is_stopping(task))
    {
        return network.gateways.clone();
    }
    let used: BTreeSet<_> = network.gateways.values().chain([&network.gateway]).collect();
    let mut free =
        network.subnet.hosts().take((GATEWAY_ADDRESSES - 1).into()).filter(|it| !used.contains(it));
    store
        .nodes()
        .filter(|node| store.is_gateway_node(node.id))
        .filter_map(|node| Some((node.id, network.gateways.get(&node.id).copied().or_else(|| free.next())?)))
        .collect()
}
