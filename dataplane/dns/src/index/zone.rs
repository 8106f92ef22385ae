//! The index in which the DNS server looks up the names of one network.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hickory_proto::rr::{Name, RecordType};
use imbl::OrdMap;

use super::{Answer, UnusableName};
use crate::name_key::NameKey;
use crate::table::{NameKind, NameTarget, ServicePort, Zone, ZoneId};

/// The addresses of a DNS name, and the index of the address to return first. The index advances with each query, which
/// implements round-robin DNS.
#[derive(Debug, Clone, Copy)]
pub struct Rotation<'a> {
    addresses: &'a [IpAddr],
    first: usize,
}

impl<'a> Rotation<'a> {
    /// Returns all addresses, starting at the round-robin offset and wrapping around.
    pub fn iter(self) -> impl Iterator<Item = IpAddr> + 'a {
        let (before, from) = self.addresses.split_at(self.first);
        from.iter().chain(before).copied()
    }
}

/// The host and port that an SRV record points to. The port is the task's target port, not the service's published
/// port.
#[derive(Debug, Clone, Copy)]
pub struct Listener<'a> {
    /// The target port, on which the tasks listen.
    pub port: u16,
    /// The host name of the SRV target. A reverse lookup of `address` returns this name.
    pub host: &'a Name,
    pub address: IpAddr,
}

/// The names, PTR records and published ports of one network, indexed for lookups.
#[derive(Debug, Clone, Default)]
pub struct ZoneIndex {
    /// The network's name as text.
    pub text: String,
    /// The network's name in wire format. Empty if the name is not a single valid DNS label.
    pub network: Box<[u8]>,
    /// The addresses of each DNS name in the network, keyed by the name in wire format.
    pub names: OrdMap<Box<[u8]>, Arc<Entry>>,
    /// The PTR target of each address.
    pub pointers: OrdMap<IpAddr, Name>,
    /// The published ports of the service or task at each address.
    pub ports: OrdMap<IpAddr, Vec<ServicePort>>,
}

impl ZoneIndex {
    /// Deletes the names and PTR records in `removed` and inserts those in `added`. Does not update `ports`. Names that
    /// are not valid DNS names are skipped and appended to `unusable`.
    pub fn update(
        &mut self,
        id: ZoneId,
        added: &Zone,
        removed: Option<&Zone>,
        unusable: &mut Vec<UnusableName>,
    ) {
        let mut refuse = |name: &str| {
            unusable.push(UnusableName {
                zone: id,
                name: name.to_owned(),
            });
        };
        (self.text, self.network) = (added.network.clone(), Box::default());
        match NameKey::parse(&added.network).filter(|key| key.labels().count() == 1) {
            Some(key) => self.network = key.as_bytes().into(),
            None => refuse(&added.network),
        }
        for key in removed
            .iter()
            .flat_map(|zone| zone.names.keys())
            .filter_map(|name| NameKey::parse(name))
        {
            self.names.remove(key.as_bytes());
        }
        for address in removed.iter().flat_map(|zone| zone.pointers.keys()) {
            self.pointers.remove(address);
        }
        for (name, target) in &added.names {
            match NameKey::parse(name) {
                Some(key) => drop(
                    self.names
                        .insert(key.as_bytes().into(), Arc::new(Entry::new(target))),
                ),
                None => refuse(name),
            }
        }
        for (address, name) in &added.pointers {
            match NameKey::parse(name).and_then(|key| absolute(&key)) {
                Some(name) => drop(self.pointers.insert(*address, name)),
                None => refuse(name),
            }
        }
    }

    /// Returns the DNS records of type `kind` for `entry`, which holds the addresses of one name in this zone. If there
    /// are several addresses, each call rotates their order.
    pub fn answer<'a>(&'a self, entry: &'a Entry, kind: RecordType) -> Answer<'a> {
        let addresses = match kind {
            RecordType::AAAA => &entry.v6,
            // RFC 8482 allows answering an ANY query with a single record set.
            RecordType::ANY if entry.v4.is_empty() => &entry.v6,
            RecordType::A | RecordType::ANY => &entry.v4,
            RecordType::SRV => {
                let listeners = self.listeners(entry, |_| true);
                return if listeners.is_empty() {
                    Answer::Empty
                } else {
                    Answer::Listeners(listeners)
                };
            }
            _ => return Answer::Empty,
        };
        match addresses.len() {
            0 => Answer::Empty,
            1 => Answer::Addresses(Rotation { addresses, first: 0 }),
            count => {
                let first = entry.next_offset.fetch_add(1, Ordering::Relaxed) % count;
                Answer::Addresses(Rotation { addresses, first })
            }
        }
    }

    /// Returns the SRV record targets for the addresses in `entry`. Includes only the published ports for which
    /// `is_selected` returns `true`.
    pub fn listeners(&self, entry: &Entry, is_selected: impl Fn(&ServicePort) -> bool) -> Vec<Listener<'_>> {
        let of_address = |address: &IpAddr| {
            let (ports, host) = (self.ports.get(address)?, self.pointers.get(address)?);
            let address = *address;
            let selected = ports.iter().filter(|port| is_selected(port));
            Some(
                selected
                    .map(|port| Listener {
                        port: port.target,
                        host,
                        address,
                    })
                    .collect::<Vec<_>>(),
            )
        };
        entry
            .v4
            .iter()
            .chain(&entry.v6)
            .filter_map(of_address)
            .flatten()
            .collect()
    }
}

/// Converts `key`, a DNS name in the form used for index lookups, into a fully qualified `Name`.
pub fn absolute(key: &NameKey) -> Option<Name> {
    let mut name = Name::from_labels(key.labels()).ok()?;
    name.set_fqdn(true);
    Some(name)
}

/// The addresses that a name resolves to, and its round-robin state.
#[derive(Debug)]
pub struct Entry {
    pub kind: NameKind,
    v4: Box<[IpAddr]>,
    v6: Box<[IpAddr]>,
    next_offset: AtomicUsize,
    /// The entries for the clients of the stacks that own the name.
    pub stacks: BTreeMap<String, Entry>,
}

impl Entry {
    fn new(target: &NameTarget) -> Self {
        let (v4, v6): (Vec<_>, Vec<_>) = target.addresses.iter().copied().partition(IpAddr::is_ipv4);
        let stacks = target
            .stacks
            .iter()
            .map(|(stack, own)| (stack.clone(), Self::new(own)))
            .collect();
        Self {
            kind: target.kind,
            v4: v4.into(),
            v6: v6.into(),
            next_offset: AtomicUsize::new(0),
            stacks,
        }
    }
}
