//! Computes the map entries with which a node refuses its tasks at the published ports of other nodes.
//!
//! If the exact entries do not fit, the services that need the most get fewer and broader entries. A full map therefore
//! refuses too much instead of too little.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use mesh_abi::map::{GUARDED_BLOCK_LEN, GUARDED_PORTS_LEN, PEER_ADDRESSES_LEN};
use mesh_policy::{Label, Policy};

use super::maps::{MapKey, MapValue};
use crate::desired::{DesiredState, GuardedPort};

/// Maximum number of known addresses of other nodes. Half of each map stays free, because a plan adds entries before it
/// removes the old ones.
pub const ADDRESSES_MAX: usize = PEER_ADDRESSES_LEN as usize / 2;
/// Maximum number of entries for single ports. The rest of the capacity suffices for all blocks of TCP and UDP ports.
const PORTS_MAX: usize = GUARDED_PORTS_LEN as usize / 2 - 2 * (1 << 16) / GUARDED_BLOCK_LEN as usize;

/// The destinations that the entries for one port cover.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    /// The port, on the nodes that publish it.
    Exact,
    /// The port, on all other nodes.
    AllNodes,
    /// The port's block, on all other nodes.
    Block,
}

fn is_audit(policy: &Policy) -> bool {
    policy.list(Label::Allow).is_some_and(|list| list.audit)
}

/// Returns the ports of each service with the narrowest extent that fits. Enforced policies come before audited ones.
/// The ports of one service must be adjacent in `ports`.
fn fit(ports: &[GuardedPort]) -> impl Iterator<Item = (&[GuardedPort], Extent)> {
    let exact = |ports: &[GuardedPort]| -> usize {
        ports
            .iter()
            .map(|port| port.addresses.as_ref().map_or(1, |all| all.len().max(1)))
            .sum()
    };
    let mut services: Vec<_> = ports.chunk_by(|a, b| a.policy.id == b.policy.id).collect();
    services.sort_by_cached_key(|ports| (is_audit(&ports[0].policy), exact(ports)));
    let mut free = PORTS_MAX;
    services.into_iter().map(move |ports| {
        let choices = [(Extent::Exact, exact(ports)), (Extent::AllNodes, ports.len())];
        let (extent, used) = choices
            .into_iter()
            .find(|(_, used)| *used <= free)
            .unwrap_or((Extent::Block, 0));
        free -= used;
        (ports, extent)
    })
}

/// Returns the names of the services whose exact entries do not fit.
pub fn broadened(ports: &[GuardedPort]) -> impl Iterator<Item = &str> {
    fit(ports)
        .filter(|(_, extent)| *extent != Extent::Exact)
        .map(|(ports, _)| &*ports[0].policy.service)
}

/// Returns the entries of the maps `PEER_ADDRESSES` and `GUARDED_PORTS`.
pub(super) fn entries(state: &DesiredState) -> impl Iterator<Item = (MapKey, MapValue)> {
    let short_form = |address| state.node.short_form(address);
    let reported = state
        .peer_addresses
        .iter()
        .copied()
        .filter_map(short_form)
        .take(ADDRESSES_MAX);
    reported
        .map(|it| (MapKey::PeerAddress(it), MapValue::Present))
        .chain(port_entries(&state.guarded, short_form))
}

fn port_entries(
    ports: &[GuardedPort],
    short_form: impl Fn(IpAddr) -> Option<Ipv4Addr>,
) -> BTreeMap<MapKey, MapValue> {
    let mut entries = BTreeMap::new();
    for (port, extent) in fit(ports).flat_map(|(ports, extent)| ports.iter().map(move |it| (it, extent))) {
        let key = |address| MapKey::GuardedPort(address, port.published.get(), port.protocol);
        let first = port.published.get() & !(GUARDED_BLOCK_LEN - 1);
        let block = MapKey::GuardedPort(Ipv4Addr::BROADCAST, first, port.protocol);
        let all_nodes = key(Ipv4Addr::UNSPECIFIED);
        // The programs use the narrowest entry, so an audited port would be a hole in an enforced one.
        if is_audit(&port.policy) && (entries.contains_key(&block) || entries.contains_key(&all_nodes)) {
            continue;
        }
        let keys = match (extent, &port.addresses) {
            // A worker could report one of the two addresses that have a special meaning in the map.
            (Extent::Exact, Some(all)) => all
                .iter()
                .copied()
                .filter_map(&short_form)
                .filter(|it| !it.is_unspecified() && !it.is_broadcast())
                .map(key)
                .collect(),
            (Extent::Exact | Extent::AllNodes, _) => vec![all_nodes],
            (Extent::Block, _) => vec![block],
        };
        for key in keys {
            entries.entry(key).or_insert(MapValue::Policy(port.policy.id));
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use mesh_policy::RuleList;

    use super::*;
    use crate::desired::Protocol;

    /// Returns the ports of a service. They are in host mode unless the number of `addresses` is 0.
    fn service(id: u64, ports: RangeInclusive<u16>, addresses: u32, audit: bool) -> Vec<GuardedPort> {
        let lists = vec![RuleList {
            label: Label::Allow,
            rules: Vec::new().into(),
            audit,
        }];
        let port = |number: u16| GuardedPort {
            published: number.try_into().unwrap(),
            protocol: Protocol::Tcp,
            addresses: (addresses > 0).then(|| (1..=addresses).map(|it| IpAddr::V4(it.into())).collect()),
            policy: Policy {
                id,
                service: format!("s{id}"),
                lists: lists.clone(),
            },
        };
        ports.map(port).collect()
    }

    fn short_form(address: IpAddr) -> Option<Ipv4Addr> {
        if let IpAddr::V4(address) = address {
            Some(address)
        } else {
            None
        }
    }

    /// Looks up a destination in the same order as the eBPF programs.
    fn lookup(entries: &BTreeMap<MapKey, MapValue>, address: u32, port: u16) -> Option<&MapValue> {
        let mut keys = [(address, port), (0, port), (u32::MAX, port & 0xff00)].into_iter();
        keys.find_map(|(address, port)| {
            entries.get(&MapKey::GuardedPort(address.into(), port, Protocol::Tcp))
        })
    }

    #[test]
    fn full_map_broadens_largest_services_and_omits_no_port() {
        let services = [(1, 1000..=1999, 64), (2, 10_000..=65_535, 0), (3, 80..=80, 2)];
        let ports = services
            .map(|(id, ports, addresses)| service(id, ports, addresses, false))
            .concat();
        let entries = port_entries(&ports, short_form);
        assert!(entries.len() <= GUARDED_PORTS_LEN as usize / 2);
        for port in &ports {
            assert_eq!(
                lookup(&entries, 2, port.published.get()),
                Some(&MapValue::Policy(port.policy.id))
            );
        }
        assert_eq!(
            [(3, 80), (2, 81), (2, 999)].map(|(at, port)| lookup(&entries, at, port)),
            [None; 3]
        );
        assert_eq!(broadened(&ports).collect::<Vec<_>>(), ["s2", "s1"]);
    }

    #[test]
    fn audited_port_at_claimed_address_does_not_override_enforced_port() {
        for last in [80, 1000, 10_000] {
            let ports = [service(1, 80..=last, 10, false), service(2, 80..=80, 1, true)].concat();
            assert_eq!(
                lookup(&port_entries(&ports, short_form), 1, 80),
                Some(&MapValue::Policy(1))
            );
        }
    }
}
