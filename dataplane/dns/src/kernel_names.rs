//! Converts a DNS table into entries for the maps of the eBPF DNS responder.
//!
//! The responder must resolve names exactly as [`Index::lookup`](crate::index::Index::lookup) does. The tests in
//! `tests/packet` compare the responses of both byte for byte.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr};

use imbl::OrdMap;
use imbl::ordmap::DiffItem::{Add, Remove, Update};
use mesh_abi::Be32;
use mesh_abi::dns::{CONTESTED, DnsAddresses, DnsName, DnsNetworks, SERVER_ONLY};
use mesh_abi::map::DNS_NAMES_LEN;
use sha2::{Digest, Sha256};

use crate::name_key::NameKey;
use crate::table::{Client, NODE_ZONE, NameTarget, Table, Zone, ZoneId};

/// An update for the maps of the eBPF DNS responder.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KernelNames {
    /// The networks whose names each DNS client can resolve, keyed by the client's source address. Queries from other
    /// clients go to the DNS server.
    pub networks: HashMap<Be32, DnsNetworks>,
    /// Whether `names` is the complete set of names. If `false`, it holds only the changes.
    pub all: bool,
    /// DNS names with their IP addresses. A name that is paired with `None` is to be removed.
    pub names: Vec<(DnsName, Option<DnsAddresses>)>,
}

impl KernelNames {
    /// Computes the map entries for `table`. `before` is the table that the maps currently hold, if any.
    ///
    /// The result lists only the names that changed since `before`. It lists all names if `before` is `None`, or if a
    /// network must be added to or removed from the maps.
    pub fn new(table: &Table, before: Option<&Table>) -> Self {
        Self::with_capacity(table, before, DNS_NAMES_LEN as usize)
    }

    fn with_capacity(table: &Table, before: Option<&Table>, capacity: usize) -> Self {
        let known = zones_that_fit(table, capacity);
        let before = before.filter(|before| zones_that_fit(before, capacity) == known);
        let (mut names, none) = (Vec::new(), OrdMap::new());
        for id in known.keys() {
            let zone = ZoneNames::new(*id, &table.zones[id]);
            let former = ZoneNames {
                names: before.map_or(&none, |before| &before.zones[id].names),
                ..zone.clone()
            };
            for Add(name, _) | Remove(name, _) | Update { new: (name, _), .. } in
                former.names.diff(zone.names)
            {
                for name in zone.forms(name) {
                    let entries = zone.entries(&name);
                    let mut gone = former.entries(&name);
                    gone.retain(|(old, _)| entries.iter().all(|(key, _)| key != old));
                    names.extend(entries.into_iter().map(|(key, value)| (key, Some(value))));
                    names.extend(gone.into_iter().map(|(key, _)| (key, None)));
                }
            }
        }
        let seen = |(source, client): (&Ipv4Addr, &Client)| {
            let zones: Vec<_> = client
                .zones
                .iter()
                .filter(|id| table.zones.contains_key(id))
                .copied()
                .collect();
            let is_known = zones.iter().all(|id| known.contains_key(id));
            let networks = networks(&zones).filter(|_| is_known)?;
            Some((
                Be32::from(*source),
                DnsNetworks {
                    stack: stack_tag(&client.stack),
                    ..networks
                },
            ))
        };
        Self {
            networks: table.clients.iter().filter_map(seen).collect(),
            all: before.is_none(),
            names,
        }
    }
}

/// Selects the DNS zones that fit into an eBPF map with `capacity` entries, and returns their IDs and network names.
/// Each DNS name takes two entries, for `NAME` and `NAME.NETWORK`.
///
/// A zone is included completely or not at all, because the eBPF responder searches a client's networks in order. If a
/// name were missing from one network, the responder could wrongly answer with the same name from a later network.
fn zones_that_fit(table: &Table, mut capacity: usize) -> BTreeMap<ZoneId, &str> {
    let mut fits = |zone: &Zone| {
        let rest = capacity.checked_sub(2 * zone.names.len());
        capacity = rest.unwrap_or(capacity);
        rest.is_some()
    };
    // Do not put `NODE_ZONE` into the eBPF maps. That DNS zone is for processes on the host, whose queries never pass
    // through the eBPF programs.
    let networks = table
        .zones
        .iter()
        .filter(|(id, zone)| **id != NODE_ZONE && fits(zone));
    networks.map(|(id, zone)| (*id, zone.network.as_str())).collect()
}

/// Converts the IDs of the DNS zones that a client may query into a `DnsNetworks` map value. Returns `None` if `zones`
/// is empty or has more IDs than the value can hold.
fn networks(zones: &[ZoneId]) -> Option<DnsNetworks> {
    let mut networks = DnsNetworks {
        count: u32::try_from(zones.len()).ok()?,
        ..DnsNetworks::default()
    };
    networks.vnis.get_mut(..zones.len())?.copy_from_slice(zones);
    (networks.count > 0).then_some(networks)
}

/// Returns the number by which the maps identify a stack. It is 0 for an empty name, and otherwise unlike any VNI.
fn stack_tag(stack: &str) -> u32 {
    if stack.is_empty() {
        0
    } else {
        u32::from_be_bytes(Sha256::digest(stack).as_chunks().0[0]) | 1 << 31
    }
}

/// The DNS names that are defined in one network. Clients can query each name in two forms: `NAME` and `NAME.NETWORK`.
#[derive(Clone)]
struct ZoneNames<'a> {
    id: ZoneId,
    names: &'a OrdMap<String, NameTarget>,
    /// The suffix `.NETWORK`. `None` if the network's name is not a single DNS label.
    suffix: Option<String>,
}

impl<'a> ZoneNames<'a> {
    fn new(id: ZoneId, zone: &'a Zone) -> Self {
        let is_label = NameKey::parse(&zone.network).is_some_and(|key| key.labels().count() == 1);
        Self {
            id,
            names: &zone.names,
            suffix: is_label.then(|| format!(".{}", zone.network.to_ascii_lowercase())),
        }
    }

    fn forms(&self, name: &str) -> impl Iterator<Item = String> {
        let long = self.suffix.as_ref().map(|suffix| format!("{name}{suffix}"));
        std::iter::once(name.to_owned()).chain(long)
    }

    /// Returns the BPF map key for `name`, or `None` if the name is invalid or too long. Queries for a name without a
    /// key are answered by the DNS server instead of the eBPF responder.
    fn key(&self, name: &str) -> Option<DnsName> {
        DnsName::new(self.id, NameKey::parse(name)?.as_bytes())
    }

    /// Returns the map entries of `name`, which may end in `.NETWORK`. Those of single stacks come first, so that they
    /// exist when a client learns that the name is [`CONTESTED`].
    ///
    /// An alias can itself end in that suffix, so `name` is looked up both with and without the suffix. If both lookups
    /// succeed, the order of the `NameKind` variants decides. For example, a service name takes precedence over an
    /// alias.
    fn entries(&self, name: &str) -> Vec<(DnsName, DnsAddresses)> {
        let before = self
            .suffix
            .as_ref()
            .and_then(|suffix| name.strip_suffix(suffix.as_str()));
        let mut targets: Vec<_> = std::iter::once(name)
            .chain(before)
            .filter_map(|name| self.names.get(name))
            .collect();
        targets.sort_by_key(|target| target.kind);
        let (Some(key), Some(common)) = (self.key(name), targets.first().copied().map(addresses)) else {
            return Vec::new();
        };
        let mut by_stack = BTreeMap::<_, DnsAddresses>::new();
        for (stack, own) in targets.iter().flat_map(|target| &target.stacks) {
            let own = DnsAddresses {
                stack: stack_tag(stack),
                ..addresses(own)
            };
            let best = by_stack.entry(own.stack).or_insert(own);
            *best = std::cmp::min_by_key(*best, own, |it| it.rank);
        }
        match by_stack.into_values().collect::<Vec<_>>()[..] {
            [] => vec![(key, common)],
            [own] if common == (DnsAddresses { stack: 0, ..own }) => vec![(key, own)],
            ref all => {
                let own = all.iter().map(|own| {
                    (
                        DnsName {
                            vni: key.vni ^ own.stack,
                            ..key
                        },
                        *own,
                    )
                });
                own.chain([(
                    key,
                    DnsAddresses {
                        flags: common.flags | CONTESTED,
                        ..common
                    },
                )])
                .collect()
            }
        }
    }
}

fn addresses(target: &NameTarget) -> DnsAddresses {
    let v4 = |address: &IpAddr| match address {
        IpAddr::V4(address) => Some(Be32::from(*address)),
        IpAddr::V6(_) => None,
    };
    let all_v4: Option<Vec<Be32>> = target.addresses.iter().map(v4).collect();
    let rank = target.kind as u16;
    match all_v4.and_then(DnsAddresses::new) {
        Some(addresses) => DnsAddresses { rank, ..addresses },
        None => DnsAddresses {
            rank,
            flags: SERVER_ONLY,
            ..DnsAddresses::default()
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::NameKind;

    fn target(kind: NameKind, count: u8) -> NameTarget {
        NameTarget::new(
            kind,
            (0..count).map(|last| IpAddr::from([10, 0, 0, last])).collect(),
        )
    }

    fn zone(network: &str, names: &[(&str, NameKind, u8)]) -> Zone {
        let names = names
            .iter()
            .map(|(name, kind, count)| ((*name).to_owned(), target(*kind, *count)));
        Zone {
            network: network.to_owned(),
            names: names.collect(),
            ..Zone::default()
        }
    }

    fn table() -> Table {
        let front = zone(
            "front",
            &[
                ("web", NameKind::Service, 1),
                ("many", NameKind::Service, 25),
                ("web.front", NameKind::Alias, 2),
            ],
        );
        let clients = [&[1][..], &[2, 1], &[9, 2], &[], &[1, 2, 1, 2, 1, 2, 1, 2]];
        let client = |zones: &[ZoneId]| Client {
            zones: zones.to_vec(),
            ..Client::default()
        };
        Table {
            clients: (1..)
                .zip(clients)
                .map(|(last, zones)| (source(last), client(zones)))
                .collect(),
            zones: BTreeMap::from([(1, front), (2, zone("back", &[("db", NameKind::Task, 0)]))]),
            ..Table::default()
        }
    }

    fn source(last: u8) -> Ipv4Addr {
        Ipv4Addr::new(198, 18, 0, last)
    }

    /// Looks up `name`, a DNS name in wire format, in the network `vni`. Returns three fields of the entry: the number
    /// of addresses, the rank and the flags. The rank is the numeric value of the name's `NameKind`.
    fn found(names: &KernelNames, vni: u32, name: &[u8]) -> Option<(u32, u16, u16)> {
        let key = DnsName::new(vni, name)?;
        let found = names.names.iter().find(|(name, _)| *name == key)?.1?;
        Some((found.count, found.rank, found.flags))
    }

    #[test]
    fn service_names_are_stored_both_with_and_without_network_suffix() {
        let names = KernelNames::new(&table(), None);
        assert!(names.all);
        assert_eq!(found(&names, 1, b"\x03web"), Some((1, 0, 0)));
        assert_eq!(
            found(&names, 1, b"\x03web\x05front"),
            Some((1, 0, 0)),
            "the service outranks the alias"
        );
        assert_eq!(found(&names, 1, b"\x03web\x05front\x05front"), Some((2, 1, 0)));
        assert_eq!(
            found(&names, 1, b"\x04many"),
            Some((0, 0, SERVER_ONLY)),
            "too many addresses"
        );
        assert_eq!(found(&names, 2, b"\x02db\x04back"), Some((0, 2, 0)));
        assert_eq!(found(&names, 2, b"\x03web"), None);
    }

    #[test]
    fn networks_of_each_dns_client_are_stored_in_search_order() {
        let networks = KernelNames::new(&table(), None).networks;
        let seen = |last| {
            networks
                .get(&source(last).into())
                .map(|seen| &seen.vnis[..seen.count as usize])
        };
        assert_eq!(
            (seen(1), seen(2), seen(3)),
            (Some(&[1][..]), Some(&[2, 1][..]), Some(&[2][..]))
        );
        assert_eq!(
            (seen(4), seen(5)),
            (None, None),
            "clients with no or too many networks are omitted"
        );
    }

    #[test]
    fn network_is_omitted_from_kernel_dns_table_if_its_names_do_not_fit() {
        let names = KernelNames::with_capacity(&table(), None, 4);
        assert_eq!(
            (found(&names, 1, b"\x03web"), found(&names, 2, b"\x02db")),
            (None, Some((0, 2, 0)))
        );
        assert_eq!(names.networks.keys().collect::<Vec<_>>(), [&source(3).into()]);
        let grown = KernelNames::with_capacity(&table(), Some(&Table::default()), 4);
        assert!(grown.all, "a changed set of networks requires a full update");
    }

    #[test]
    fn update_of_kernel_dns_table_contains_only_changed_names() {
        let before = table();
        assert_eq!(KernelNames::new(&before, Some(&before)).names, []);
        let mut after = table();
        let names = &mut after.zones.get_mut(&1).unwrap().names;
        names.remove("web");
        names.insert("new".to_owned(), target(NameKind::Service, 3));
        let change = KernelNames::new(&after, Some(&before));
        let mut changed = HashMap::new();
        for (name, addresses) in &change.names {
            changed.insert(*name, addresses.map(|addresses| addresses.count));
        }
        let name = |bytes: &[u8]| DnsName::new(1, bytes).unwrap();
        let expected = [
            (name(b"\x03web"), None),
            (name(b"\x03web\x05front"), Some(2)),
            (name(b"\x03new"), Some(3)),
            (name(b"\x03new\x05front"), Some(3)),
        ];
        assert_eq!(
            (change.all, changed),
            (false, HashMap::from(expected)),
            "the alias replaces the removed service"
        );
    }
}
