//! IP address allocation within a network.
//!
//! Allocation is round-robin: the search starts after the most recently allocated address, so that a released address
//! stays unused for as long as possible. An address is free if it has no owner (`store/index.rs`) and is not reserved.
//! After a task has ended, its address can stay reserved for its service (`store/kept_addresses.rs`).

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use mesh_model::id::{NetworkId, ServiceId};
use mesh_model::object::{GATEWAY_NETWORK, Network};
use mesh_model::spec::{EndpointMode, ServiceSpec};

use super::gateway_network::GATEWAY_ADDRESSES;
use crate::command::refusal::Refusal;
use crate::store::Store;

/// Returns the next address in `network` for `service` or one of its tasks, or `None` if every address is in use.
///
/// The address of an ended task can stay reserved for its service. A reserved address is reused only if no address is
/// free. The oldest reservation of `service` is used first, then the oldest reservation of any other service.
pub(crate) fn next_address(store: &Store, network: &Network, service: ServiceId) -> Option<IpAddr> {
    let kept = store.kept_addresses();
    next_free(store, network)
        .or_else(|| kept.oldest_of(network.id, service))
        .or_else(|| kept.oldest(network.id))
}

/// Returns the next free address in `network`. Skips addresses that are in use. Also skips addresses that stay reserved
/// for a service after its tasks have ended.
fn next_free(store: &Store, network: &Network) -> Option<IpAddr> {
    let (first, last) = hosts(network)?;
    let start = match store.address_cursor(network.id) {
        Some(IpAddr::V4(cursor)) if (first..last).contains(&cursor.to_bits()) => cursor.to_bits() + 1,
        _ => first,
    };
    let found = first_gap(store, network.id, start, last)
        .or_else(|| first_gap(store, network.id, first, start.saturating_sub(1)));
    found.map(|bits| Ipv4Addr::from_bits(bits).into())
}

/// Returns the number of host addresses in `network`, or in its IP range if it has one. The gateway's address is not
/// subtracted.
pub(crate) fn address_count(network: &Network) -> usize {
    let count = hosts(network).map_or(0, |(first, last)| {
        (u64::from(last) + 1).saturating_sub(first.into())
    });
    usize::try_from(count).unwrap_or(usize::MAX)
}

/// Returns the number of addresses in `network` that tasks and VIPs can have.
pub(crate) fn usable_addresses(network: &Network) -> usize {
    let has_gateway = match (hosts(network), network.gateway) {
        (Some((first, last)), IpAddr::V4(gateway)) => (first..=last).contains(&gateway.to_bits()),
        _ => false,
    };
    address_count(network) - usize::from(has_gateway)
}

/// Returns the first and last host address of the network's subnet as integers, or `None` for IPv6. If the network has
/// an IP range, only the addresses in that range count.
fn hosts(network: &Network) -> Option<(u32, u32)> {
    let range = network.spec.ip_range.map_or(network.subnet, |range| range.cidr);
    let (ipnet::IpNet::V4(subnet), ipnet::IpNet::V4(range)) = (network.subnet, range) else {
        return None;
    };
    let reserved = if network.id == GATEWAY_NETWORK {
        GATEWAY_ADDRESSES.into()
    } else {
        1
    };
    let first = range
        .network()
        .to_bits()
        .max(subnet.network().to_bits() + reserved);
    Some((
        first,
        range.broadcast().to_bits().min(subnet.broadcast().to_bits() - 1),
    ))
}

/// Returns the first free address in `first..=last`. An address is free if it is neither in use nor reserved. A service
/// can reserve the addresses of its ended tasks.
fn first_gap(store: &Store, network: NetworkId, first: u32, last: u32) -> Option<u32> {
    let from = Ipv4Addr::from_bits(first).into();
    let mut owned = store
        .network_addresses_from(network, from)
        .map(|(address, _)| address)
        .peekable();
    (first..=last).find(|bits| {
        let address = Ipv4Addr::from_bits(*bits).into();
        owned.next_if_eq(&address).is_none() && !store.kept_addresses().contains(network, address)
    })
}

/// Allocates a virtual IP (VIP) in each network that the service spec lists. `current` holds the service's existing
/// VIPs, which are reused.
///
/// A service in `dnsrr` mode gets no VIPs. Fails if a network has no address left.
pub(crate) fn vips(
    store: &Store,
    id: ServiceId,
    spec: &ServiceSpec,
    current: &BTreeMap<NetworkId, IpAddr>,
) -> Result<BTreeMap<NetworkId, IpAddr>, Refusal> {
    if spec.endpoint.mode == EndpointMode::Dnsrr {
        return Ok(BTreeMap::new());
    }
    let networks = spec
        .task
        .networks
        .iter()
        .filter_map(|attachment| store.network(attachment.network));
    networks
        .map(|network| {
            let kept = current.get(&network.id).copied();
            let address = kept.or_else(|| next_address(store, network, id));
            address
                .map(|address| (network.id, address))
                .ok_or_else(|| Refusal::AddressesExhausted {
                    network: network.spec.name.to_string(),
                    subnet: network.subnet,
                })
        })
        .collect()
}
