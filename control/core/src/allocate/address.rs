//! Addresses in rotation: the one after the address given last, so that one that was just given up rests
//! for as long as possible. An address is free when no task holds it (`store/index.rs`) and no service keeps it
//! (`store/kept_addresses.rs`).

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use crate::id::{NetworkId, ServiceId};
use crate::object::Network;
use crate::refusal::Refusal;
use crate::spec::{EndpointMode, ServiceSpec};
use crate::store::Store;

/// The next address of a network for a service or one of its tasks: a free one, else the one that this service has kept
/// longest, else the one that any has. `None` when every address has an owner.
pub(crate) fn next_address(store: &Store, network: &Network, service: ServiceId) -> Option<IpAddr> {
    let kept = store.kept_addresses();
    next_free(store, network)
        .or_else(|| kept.oldest_of(network.id, service))
        .or_else(|| kept.oldest(network.id))
}

/// The next address of a network that nobody has or keeps.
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

/// How many addresses a network has, with that of its gateway.
pub(crate) fn address_count(network: &Network) -> usize {
    let count = hosts(network).map_or(0, |(first, last)| (u64::from(last) + 1).saturating_sub(first.into()));
    usize::try_from(count).unwrap_or(usize::MAX)
}

/// The first and the last address that tasks can have.
fn hosts(network: &Network) -> Option<(u32, u32)> {
    match network.subnet {
        ipnet::IpNet::V4(subnet) => Some((subnet.network().to_bits() + 1, subnet.broadcast().to_bits() - 1)),
        ipnet::IpNet::V6(_) => None,
    }
}

/// The first address of `first..=last` that nobody has or keeps.
fn first_gap(store: &Store, network: NetworkId, first: u32, last: u32) -> Option<u32> {
    let from = Ipv4Addr::from_bits(first).into();
    let mut owned = store.network_addresses_from(network, from).map(|(address, _)| address).peekable();
    (first..=last).find(|bits| {
        let address = Ipv4Addr::from_bits(*bits).into();
        owned.next_if_eq(&address).is_none() && !store.kept_addresses().contains(network, address)
    })
}

/// A virtual address in each network that the service joins by itself; those it has already stay.
pub(crate) fn vips(
    store: &Store,
    id: ServiceId,
    spec: &ServiceSpec,
    have: &BTreeMap<NetworkId, IpAddr>,
) -> Result<BTreeMap<NetworkId, IpAddr>, Refusal> {
    if spec.endpoint.mode == EndpointMode::Dnsrr {
        return Ok(BTreeMap::new());
    }
    let networks = spec.task.networks.iter().filter_map(|attachment| store.network(attachment.network));
    networks
        .map(|network| {
            let kept = have.get(&network.id).copied();
            let address = kept.or_else(|| next_address(store, network, id));
            address.map(|address| (network.id, address)).ok_or_else(|| Refusal::AddressesExhausted {
                network: network.spec.name.to_string(),
                subnet: network.subnet,
            })
        })
        .collect()
}
