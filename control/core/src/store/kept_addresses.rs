//! Addresses of tasks that have ended, which their services keep until somebody needs them.
//!
//! No transaction writes them and none is refused for them: they follow from the changes of tasks and services, so an
//! address is kept by the very commit that frees it. Invariants: a kept address has no owner; its service exists, joins its
//! network by itself (so that is never the ingress network), and keeps addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::Store;
use crate::id::{NetworkId, ServiceId};
use crate::object::{Service, TaskEndpoint};

/// Most addresses that one service keeps in one network; its oldest makes room. In a huge subnet a task that fails again
/// and again would otherwise fill the memory of every node.
const KEPT_MAX: usize = 4096;

/// An address that a service keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptAddress {
    pub(crate) network: NetworkId,
    pub(crate) address: IpAddr,
    pub(crate) service: ServiceId,
    /// Index of the log entry that freed it.
    since: u64,
}

/// All kept addresses.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeptAddresses {
    all: OrdMap<(NetworkId, IpAddr), KeptAddress>,
    by_age: OrdMap<(NetworkId, ServiceId), OrdSet<(u64, IpAddr)>>,
}

impl KeptAddresses {
    /// All of them, by network and address.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &KeptAddress> {
        self.all.values()
    }

    /// Those of one network, by address.
    pub(crate) fn in_network(&self, network: NetworkId) -> impl Iterator<Item = &KeptAddress> {
        let (first, last) = (IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::from_bits(u128::MAX)));
        self.all.range((network, first)..=(network, last)).map(|(_, kept)| kept)
    }

    pub(crate) fn contains(&self, network: NetworkId, address: IpAddr) -> bool {
        self.all.contains_key(&(network, address))
    }

    /// The address that a service has kept longest in a network.
    pub(crate) fn oldest_of(&self, network: NetworkId, service: ServiceId) -> Option<IpAddr> {
        self.by_age.get(&(network, service))?.get_min().map(|(_, address)| *address)
    }

    /// The address that any service has kept longest in a network.
    pub(crate) fn oldest(&self, network: NetworkId) -> Option<IpAddr> {
        let services = (network, ServiceId::from_bits(0))..=(network, ServiceId::from_bits(u128::MAX));
        self.by_age.range(services).filter_map(|(_, kept)| kept.get_min()).min().map(|(_, address)| *address)
    }

    /// The addresses that differ in `new`, each with the service that keeps it there. What both share is not looked at.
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
        // Removing copies what is shared with earlier states of the store, even when it finds nothing.
        let Some(kept) = self.all.get(&(network, address)).copied() else { return };
        self.all.remove(&(network, address));
        if let Some(of_service) = self.by_age.get_mut(&(network, kept.service)) {
            of_service.remove(&(kept.since, address));
        }
    }

    /// Frees what a service kept in the networks where it keeps nothing after this change.
    pub(super) fn release(&mut self, old: &Service, new: Option<&Service>) {
        let networks = old.spec.task.networks.iter().map(|attachment| attachment.network);
        for network in networks.filter(|network| !new.is_some_and(|new| keeps_in(new, *network))) {
            for (_, address) in self.by_age.remove(&(network, old.id)).unwrap_or_default() {
                self.all.remove(&(network, address));
            }
        }
    }
}

impl Store {
    /// The addresses that services keep.
    pub(crate) fn kept_addresses(&self) -> &KeptAddresses {
        &self.kept
    }

    /// Leaves the address of a task that has ended to its service, if that keeps it.
    pub(super) fn keep_address(&mut self, service: ServiceId, endpoint: &TaskEndpoint) {
        let TaskEndpoint { network, address, .. } = *endpoint;
        if self.services.get(&service).is_some_and(|service| keeps_in(service, network)) {
            self.kept.insert(KeptAddress { network, address, service, since: self.index });
        }
    }
}

fn keeps_in(service: &Service, network: NetworkId) -> bool {
    service.spec.keeps_addresses()
        && service.spec.task.networks.iter().any(|joined| joined.network == network)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_keeps_too_many_addresses_loses_its_own_oldest() {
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
