//! Tracks the IP addresses of ended tasks, called kept addresses. When a task ends, its service keeps the task's
//! address until the address is allocated again. New TCP connections to a kept address go to the service's other tasks.
//!
//! The store records a kept address by itself, in the same commit that frees the address. Transactions never write kept
//! addresses and never conflict with them.
//!
//! Invariants:
//!
//! - No task, service or network owns a kept address.
//! - The service that keeps an address exists and has this feature enabled.
//! - The address is in a network that the service's spec lists. No spec lists the ingress network, so that network has
//!   no kept addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use mesh_model::id::{NetworkId, ServiceId};
use mesh_model::object::{Service, TaskEndpoint};
use minicbor::{Decode, Encode};

use super::Store;

/// Maximum number of IP addresses that one service keeps in one network after their tasks have ended. Beyond this
/// limit, the oldest address is released. Without a limit, a crash-looping task in a large subnet would fill the memory
/// of every node.
const KEPT_MAX: usize = 4096;

/// The IP address of an ended task. Until the address is allocated again, new TCP connections to it go to the task's
/// service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct KeptAddress {
    #[n(0)]
    pub(crate) network: NetworkId,
    #[n(1)]
    pub(crate) address: IpAddr,
    #[n(2)]
    pub(crate) service: ServiceId,
    /// The store's log index at the time when the address was reserved for the service.
    #[n(3)]
    since: u64,
}

/// The former IP addresses of ended tasks, indexed by address and by age. Until an address is allocated again, new
/// TCP connections to it are routed to the ended task's service.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeptAddresses {
    all: OrdMap<(NetworkId, IpAddr), KeptAddress>,
    by_age: OrdMap<(NetworkId, ServiceId), OrdSet<(u64, IpAddr)>>,
}

impl KeptAddresses {
    /// Returns all IP addresses that services keep after their tasks have ended. The result is sorted by network and
    /// address.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &KeptAddress> {
        self.all.values()
    }

    /// Returns the IP addresses that services keep in `network` after their tasks have ended. The result is sorted by
    /// address.
    pub(crate) fn in_network(&self, network: NetworkId) -> impl Iterator<Item = &KeptAddress> {
        let (first, last) = (
            IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            IpAddr::V6(Ipv6Addr::from_bits(u128::MAX)),
        );
        self.all
            .range((network, first)..=(network, last))
            .map(|(_, kept)| kept)
    }

    pub(crate) fn contains(&self, network: NetworkId, address: IpAddr) -> bool {
        self.all.contains_key(&(network, address))
    }

    /// Returns the oldest address that is still reserved for `service` in `network`. A reserved address belonged to a
    /// task that has ended.
    pub(crate) fn oldest_of(&self, network: NetworkId, service: ServiceId) -> Option<IpAddr> {
        self.by_age
            .get(&(network, service))?
            .get_min()
            .map(|(_, address)| *address)
    }

    /// Returns the IP address in `network` that has been reserved the longest, across all services. An address is
    /// reserved for a service after the task that used it has ended.
    pub(crate) fn oldest(&self, network: NetworkId) -> Option<IpAddr> {
        let services = (network, ServiceId::from_bits(0))..=(network, ServiceId::from_bits(u128::MAX));
        self.by_age
            .range(services)
            .filter_map(|(_, kept)| kept.get_min())
            .min()
            .map(|(_, address)| *address)
    }

    /// Returns the reserved IP addresses that differ between `self` and `new`. Each address is paired with the service
    /// for which `new` reserves it, or with `None` if it was released.
    ///
    /// The comparison skips subtrees that the two persistent maps share.
    pub(crate) fn difference(&self, new: &Self) -> Vec<((NetworkId, IpAddr), Option<ServiceId>)> {
        let changes = self.all.diff(&new.all).map(|change| match change {
            DiffItem::Add(key, kept) | DiffItem::Update { new: (key, kept), .. } => {
                (*key, Some(kept.service))
            }
            DiffItem::Remove(key, _) => (*key, None),
        });
        changes.collect()
    }

    pub(super) fn insert(&mut self, kept: KeptAddress) {
        self.remove(kept.network, kept.address);
        self.all.insert((kept.network, kept.address), kept);
        let of_service = self.by_age.entry((kept.network, kept.service)).or_default();
        of_service.insert((kept.since, kept.address));
        if of_service.len() > KEPT_MAX
            && let Some((_, oldest)) = of_service.remove_min()
        {
            self.all.remove(&(kept.network, oldest));
        }
    }

    pub(super) fn remove(&mut self, network: NetworkId, address: IpAddr) {
        // Return early if the address is not in the map. Even for an absent key, `OrdMap::remove` would copy the tree
        // nodes that the map shares with older versions of the store.
        let Some(kept) = self.all.get(&(network, address)).copied() else {
            return;
        };
        self.all.remove(&(network, address));
        if let Some(of_service) = self.by_age.get_mut(&(network, kept.service)) {
            of_service.remove(&(kept.since, address));
        }
    }

    /// Releases the reserved IP addresses that a service loses through a change. These addresses belonged to its ended
    /// tasks. `old` and `new` are the service before and after the change.
    ///
    /// The addresses in a network are released if the service left that network or turned off address reservation. If
    /// `new` is `None`, the service was deleted and all its addresses are released.
    pub(super) fn release(&mut self, old: &Service, new: Option<&Service>) {
        let networks = old.spec.task.networks.iter().map(|attachment| attachment.network);
        for network in networks.filter(|network| !new.is_some_and(|new| keeps_addresses_in(new, *network))) {
            for (_, address) in self.by_age.remove(&(network, old.id)).unwrap_or_default() {
                self.all.remove(&(network, address));
            }
        }
    }
}

impl Store {
    /// Returns the service for which `address` is reserved, if any. An address stays reserved for a service after the
    /// task that used it has ended.
    pub fn address_keeper(&self, network: NetworkId, address: IpAddr) -> Option<ServiceId> {
        self.kept
            .in_network(network)
            .find(|kept| kept.address == address)
            .map(|kept| kept.service)
    }

    pub(crate) fn kept_addresses(&self) -> &KeptAddresses {
        &self.kept
    }

    /// Reserves the IP address of an ended task for the task's `service`. `endpoint` holds the address. New connections
    /// to that address then go to the service's other tasks. Does nothing if the service has turned this feature off or
    /// has left the network.
    pub(super) fn keep_address(&mut self, service: ServiceId, endpoint: &TaskEndpoint) {
        let TaskEndpoint { network, address, .. } = *endpoint;
        if self
            .services
            .get(&service)
            .is_some_and(|service| keeps_addresses_in(service, network))
        {
            self.kept.insert(KeptAddress {
                network,
                address,
                service,
                since: self.index,
            });
        }
    }
}

fn keeps_addresses_in(service: &Service, network: NetworkId) -> bool {
    service.spec.keeps_addresses()
        && service
            .spec
            .task
            .networks
            .iter()
            .any(|joined| joined.network == network)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_that_reserves_too_many_addresses_loses_its_oldest_address() {
        let network = NetworkId::from_bits(1);
        let [quiet, failing] = [1, 2].map(ServiceId::from_bits);
        let address = |number: u32| IpAddr::V4(number.reverse_bits().into());
        let entry = |number, service| KeptAddress {
            network,
            address: address(number),
            service,
            since: number.into(),
        };
        let mut kept = KeptAddresses::default();
        kept.insert(entry(0, quiet));
        let most = u32::try_from(KEPT_MAX).unwrap();
        for number in 1..=2 * most {
            let before = kept.clone();
            kept.insert(entry(number, failing));
            let mut expected = vec![((network, address(number)), Some(failing))];
            expected.extend((number > most).then(|| ((network, address(number - most)), None)));
            expected.sort_unstable();
            assert_eq!(before.difference(&kept), expected);
        }
        assert_eq!(kept.oldest(network), Some(address(0)));
        assert_eq!(kept.oldest_of(network, failing), Some(address(most + 1)));
    }
}
