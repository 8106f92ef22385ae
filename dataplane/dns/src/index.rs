//! A [`Table`] indexed for lookups, and the lookup logic. Lookups perform no I/O and take no locks.
//!
//! Invariants:
//!
//! - A client can resolve only the names in its own zones.
//! - A query for a name in those zones is answered locally, for every record type.
//! - A query for a name that can exist only in the cluster is not forwarded, even if the name is unknown. See
//!   [`NxDomainReason`].

mod zone;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::rr::{Name, RecordType};
use ipnet::IpNet;
use mesh_abi::addressing::dns_client;

use crate::name_key::{NameKey, labels, split_last};
use crate::table::{Client, NODE_ZONE, NameKind, ServicePort, Table, TableUpdate, ZoneId, service_digest};
use crate::top_level::is_top_level_domain;
use zone::{Entry, ZoneIndex, absolute};
pub use zone::{Listener, Rotation};

/// Time for which the name of a removed service gets NXDOMAIN instead of being forwarded upstream. The name is kept
/// local because the service's clients keep querying it, and because the service may be created again.
const REMOVED_SERVICE_RETENTION: Duration = Duration::from_mins(10);

/// The result of looking up a name in the DNS table.
#[derive(Debug)]
pub enum Answer<'a> {
    /// A or AAAA records, in round-robin order.
    Addresses(Rotation<'a>),
    /// The target of a PTR record.
    Pointer(&'a Name),
    /// SRV records for published ports.
    Listeners(Vec<Listener<'a>>),
    /// The name exists in the cluster, but has no record of the queried type (NODATA).
    Empty,
    /// The name is not a cluster name, so the query goes to the upstream resolvers.
    Forward,
    /// The name does not exist (NXDOMAIN), and the query is not forwarded.
    Absent(NxDomainReason),
}

/// The reason why an unknown name is answered with NXDOMAIN instead of being forwarded upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NxDomainReason {
    /// The querying task is attached only to internal networks, which have no access to external hosts.
    Internal,
    /// The name has the form `tasks.NAME`, and `NAME` is not a service or alias in the client's networks.
    Tasks,
    /// The name ends in `.NETWORK`, where `NETWORK` is the name of a cluster network.
    Network,
    /// The name is in the reverse zone of a cluster subnet.
    Subnet,
    /// The name has the form `_PORT._PROTOCOL.SERVICE`, and the service does not publish that port.
    Port,
    /// The name contains no dots, and the client's resolver has already tried the name with each of its search domains.
    /// A resolver does so if its `ndots` option is above 0.
    SearchesFirst,
    /// The name belongs to a service that shares no network with the client.
    OtherNetwork,
    /// The name belonged to a recently removed service. The value is the time after which queries for the name may be
    /// forwarded upstream again.
    FormerService(Instant),
}

impl fmt::Display for NxDomainReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Internal => {
                "name not found; the query was not forwarded upstream because the task has only internal \
                 networks"
            }
            Self::Tasks => "no such service or alias in the networks of the querying task",
            Self::Network => {
                "name not found in the network that its suffix specifies, or the task is not attached to \
                 that network"
            }
            Self::Subnet => "the address is not in use in any of the task's networks",
            Self::Port => "the service does not publish the queried port",
            Self::SearchesFirst => {
                "name not found; single-label names are not forwarded upstream because the task's ndots \
                 option is above 0"
            }
            Self::OtherNetwork => "the service exists, but shares no network with the task",
            Self::FormerService(_) => "the service with this name was removed",
        })
    }
}

/// A table entry that was skipped because it is not a valid DNS name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnusableName {
    /// The zone that contains the unusable name.
    pub zone: ZoneId,
    pub name: String,
}

/// The upstream resolvers and search domains to use for one forwarded query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upstreams {
    /// The resolvers' addresses, in order of preference.
    pub servers: Arc<[SocketAddr]>,
    /// Whether `servers` are the node's resolvers, whose answers are cached for all clients. `false` if the task
    /// specifies its own resolvers, or if network policy has removed some of the search domains.
    pub shared: bool,
    /// Whether to query the name as given, before trying the search domains.
    pub query_bare_name: bool,
    /// Search domains to append to the name, in order.
    pub search: Arc<[Name]>,
}

/// A DNS table indexed by wire-format names for fast lookups.
#[derive(Debug, Default)]
pub struct Index {
    table: Table,
    zones: HashMap<ZoneId, ZoneIndex>,
    /// Names of the networks for which the cluster is authoritative (see
    /// [`Zone::exclusive`](crate::table::Zone::exclusive)), in DNS wire format.
    ///
    /// A query for an unknown `NAME.NETWORK` gets NXDOMAIN instead of being forwarded upstream. This does not apply to
    /// a client with a search domain that ends in `NETWORK`.
    exclusive: HashSet<Box<[u8]>>,
    /// Hashed names (`service_digest`) of recently removed services, each with its expiry time. Queries for these names
    /// are not forwarded upstream.
    removed_services: HashMap<String, Instant>,
    upstreams: Arc<[SocketAddr]>,
    search: Arc<[Name]>,
}

impl Index {
    /// Builds an index of `table`. Newly added names that are not valid DNS names are skipped, and are returned along
    /// with the index.
    ///
    /// `former` is the index of the previous table. If it is given, only the changed names are indexed. If a service
    /// was removed since the previous table, queries for its name are not forwarded upstream for ten minutes.
    pub fn build(table: &Table, former: Option<&Self>, now: Instant) -> (Self, Vec<UnusableName>) {
        let (empty, mut unusable) = (Self::default(), Vec::new());
        let former = former.unwrap_or(&empty);
        let TableUpdate { added, removed } = former.table.diff(table);
        let mut zones = HashMap::<_, ZoneIndex>::new();
        for (id, added) in &added.zones {
            let zone = zones
                .entry(*id)
                .or_insert(former.zones.get(id).cloned().unwrap_or_default());
            zone.update(*id, added, removed.zones.get(id), &mut unusable);
            zone.ports = table.zones[id].ports.clone();
        }
        let exclusive = table
            .zones
            .iter()
            .filter(|(_, zone)| zone.exclusive)
            .map(|(id, _)| &zones[id]);
        let mut removed_services = former.removed_services.clone();
        removed_services.retain(|digest, ends| *ends > now && !added.services.contains(digest));
        removed_services.extend(
            removed
                .services
                .into_iter()
                .map(|digest| (digest, now + REMOVED_SERVICE_RETENTION)),
        );
        let index = Self {
            table: table.clone(),
            exclusive: exclusive.map(|zone| zone.network.clone()).collect(),
            zones,
            removed_services,
            upstreams: table.upstreams.as_slice().into(),
            search: table
                .search
                .iter()
                .filter_map(|domain| absolute(&NameKey::parse(domain)?))
                .collect(),
        };
        (index, unusable)
    }

    /// Returns the hashed names (`service_digest`) of recently removed services. Queries for these names are not
    /// forwarded upstream.
    pub fn former_services(&self) -> impl Iterator<Item = String> {
        self.removed_services.keys().cloned()
    }

    pub fn version(&self) -> u64 {
        self.table.version
    }

    /// Returns whether `self` and `former` have the same upstream resolvers and search domains.
    pub fn has_same_upstreams(&self, former: &Self) -> bool {
        (&self.upstreams, &self.search) == (&former.upstreams, &former.search)
    }

    /// Returns the upstream resolvers and search domains for a query that must be forwarded.
    ///
    /// The node's search domains are used only if the client has none of its own, and only for these queries:
    ///
    /// - A and AAAA queries for names with one or two labels.
    /// - SRV queries for names with two labels.
    ///
    /// Other record types are excluded because DNSSEC validators request them for top-level domains, which must not be
    /// expanded. Longer names are excluded because DNS blocklists use them: a wildcard record in a search domain would
    /// make every address appear to be listed.
    pub fn upstreams_for(&self, client: &Client, name: &NameKey, kind: RecordType) -> Upstreams {
        let shared = client.upstreams.is_empty();
        let servers = if shared {
            Arc::clone(&self.upstreams)
        } else {
            client.upstreams.as_slice().into()
        };
        let is_address = matches!(kind, RecordType::A | RecordType::AAAA);
        let labels = name.labels().count();
        let is_host = labels == 1 && is_address;
        let is_short = is_host || labels == 2 && (is_address || kind == RecordType::SRV);
        let search = if is_short && client.search.is_empty() {
            Arc::clone(&self.search)
        } else {
            Arc::default()
        };
        Upstreams {
            servers,
            shared,
            query_bare_name: !(is_host && client.searches_first),
            search,
        }
    }

    /// Returns the number of DNS clients and the number of names in the index.
    pub fn size(&self) -> (usize, usize) {
        (
            self.table.clients.len(),
            self.zones.values().map(|zone| zone.names.len()).sum(),
        )
    }

    /// Returns the client that sends queries from `source`, or `None` if the address is unknown.
    pub fn client(&self, source: IpAddr) -> Option<&Client> {
        match source.to_canonical() {
            IpAddr::V4(source) => self.table.clients.get(&dns_client(source.into()).into()),
            IpAddr::V6(_) => None,
        }
    }

    /// Returns all clients, by the source address of their queries.
    pub(crate) fn clients(&self) -> &BTreeMap<Ipv4Addr, Client> {
        &self.table.clients
    }

    /// Returns the client entry of the task with this ID.
    pub fn client_of_task(&self, task: &str) -> Option<&Client> {
        self.table.clients.values().find(|client| client.task == task)
    }

    /// Returns a synthetic client that is attached to every network in the table.
    pub fn client_in_all_networks(&self) -> Client {
        let networks = self.zones.keys().copied().filter(|id| *id != NODE_ZONE);
        Client {
            zones: networks.collect(),
            ..Client::default()
        }
    }

    /// Looks up a name of class IN on behalf of `client`.
    pub fn lookup(&self, client: &Client, name: &NameKey, kind: RecordType) -> Answer<'_> {
        let host = name.host();
        if let Some((zone, entry)) = self.find(client, host) {
            let is_host = host.len() == name.as_bytes().len();
            return if is_host {
                zone.answer(entry, kind)
            } else {
                port_answer(zone, entry, name, kind)
            };
        }
        if let Some((range, is_own)) = name.reverse_range()
            && self.table.subnets.iter().any(|subnet| subnet.contains(&range))
        {
            return if is_own {
                self.pointer(client, range, kind)
            } else {
                Answer::Absent(NxDomainReason::Subnet)
            };
        }
        match self.nxdomain_reason(client, host) {
            Some(nxdomain_reason) => Answer::Absent(nxdomain_reason),
            None if kind == RecordType::AAAA && self.is_search_expansion(client, name) => Answer::Empty,
            None => Answer::Forward,
        }
    }

    /// Returns the kind of `name` (service, alias, task or host name) and the network in which `client` finds it.
    /// Returns `None` if none of the client's networks has the name.
    pub fn owner(&self, client: &Client, name: &NameKey) -> Option<(NameKind, &str)> {
        self.find(client, name.host())
            .map(|(zone, entry)| (entry.kind, zone.text.as_str()))
    }

    /// Finds a wire-format name in the client's zones, with or without a `.NETWORK` suffix. If several entries match,
    /// those of the client's own stack come first. Then the order of [`NameKind`] decides, and then that of the zones.
    fn find(&self, client: &Client, name: &[u8]) -> Option<(&ZoneIndex, &Entry)> {
        let qualified = split_last(name);
        let found = self.visible_zones(client).flat_map(|zone| {
            let before = qualified
                .filter(|(_, network)| **network == *zone.network)
                .map(|(before, _)| before);
            let names = std::iter::once(name).chain(before);
            names.filter_map(move |name| Some((zone, &**zone.names.get(name)?)))
        });
        let ranked = found.map(|(zone, entry)| match entry.stacks.get(&client.stack) {
            Some(own) => ((false, own.kind), (zone, own)),
            None => ((true, entry.kind), (zone, entry)),
        });
        Some(ranked.min_by_key(|(rank, _)| *rank)?.1)
    }

    fn pointer(&self, client: &Client, range: IpNet, kind: RecordType) -> Answer<'_> {
        if range.prefix_len() < range.max_prefix_len() {
            return Answer::Empty;
        }
        match self
            .visible_zones(client)
            .find_map(|zone| zone.pointers.get(&range.addr()))
        {
            Some(name) if matches!(kind, RecordType::PTR | RecordType::ANY) => Answer::Pointer(name),
            Some(_) => Answer::Empty,
            None => Answer::Absent(NxDomainReason::Subnet),
        }
    }

    /// Decides how to handle a query for a `name` that is not in the DNS table. Returns a reason if the server must
    /// answer NXDOMAIN, or `None` if it should forward the query to the upstream resolvers.
    fn nxdomain_reason(&self, client: &Client, name: &[u8]) -> Option<NxDomainReason> {
        match split_last(name) {
            _ if client.internal => Some(NxDomainReason::Internal),
            Some((b"\x05tasks", service))
                if !is_top_level_label(service) || self.service(service).is_some() =>
            {
                Some(NxDomainReason::Tasks)
            }
            Some((_, network)) => (self.exclusive.contains(network)
                && !has_search_domain_under(client, network))
            .then_some(NxDomainReason::Network),
            None if name.is_empty() => None,
            None if client.searches_first && (self.search.is_empty() || !client.search.is_empty()) => {
                Some(NxDomainReason::SearchesFirst)
            }
            None => self.service(name),
        }
    }

    /// Returns `OtherNetwork` if the wire-format `label` is the name of an existing service, `FormerService` if it is
    /// the name of a recently removed service, and `None` otherwise.
    fn service(&self, label: &[u8]) -> Option<NxDomainReason> {
        let digest = service_digest(&label[1..]);
        let removed = self
            .removed_services
            .get(&digest)
            .copied()
            .map(NxDomainReason::FormerService);
        self.table
            .services
            .contains(&digest)
            .then_some(NxDomainReason::OtherNetwork)
            .or(removed)
    }

    /// Returns whether `name` is a cluster name followed by one of the client's search domains.
    ///
    /// A resolver that gets no AAAA record for a cluster name retries in its search domains. Answering those queries
    /// locally avoids waiting for an upstream resolver.
    fn is_search_expansion(&self, client: &Client, name: &NameKey) -> bool {
        let domains = client.search.iter().filter_map(|domain| NameKey::parse(domain));
        let mut before = domains.filter_map(|domain| name.strip_domain(domain.as_bytes()));
        before.any(|own| self.find(client, own).is_some())
    }

    fn visible_zones(&self, client: &Client) -> impl Iterator<Item = &ZoneIndex> {
        client.zones.iter().filter_map(|id| self.zones.get(id))
    }
}

/// Returns whether one of the client's search domains ends in the wire-format `label`. If so, names that end in `label`
/// may exist outside the cluster.
fn has_search_domain_under(client: &Client, label: &[u8]) -> bool {
    let mut endings = client
        .search
        .iter()
        .filter_map(|domain| domain.trim_end_matches('.').rsplit('.').next());
    endings.any(|ending| ending.as_bytes().eq_ignore_ascii_case(&label[1..]))
}

/// Returns whether a wire-format label is a top-level domain, such as `org`. This distinguishes the public name
/// `tasks.org` from the cluster name `tasks.web`.
fn is_top_level_label(label: &[u8]) -> bool {
    str::from_utf8(&label[1..]).is_ok_and(is_top_level_domain)
}

/// Answers a query for an SRV-style name, `_PORT._PROTOCOL.NAME`, which refers to a port that a service publishes.
fn port_answer<'a>(zone: &'a ZoneIndex, entry: &Entry, name: &NameKey, kind: RecordType) -> Answer<'a> {
    let listeners = service_port(name).map(|(published, udp)| {
        zone.listeners(entry, |port: &ServicePort| {
            (port.published, port.udp) == (published, udp)
        })
    });
    match listeners.filter(|listeners| !listeners.is_empty()) {
        None => Answer::Absent(NxDomainReason::Port),
        Some(found) if matches!(kind, RecordType::SRV | RecordType::ANY) => Answer::Listeners(found),
        Some(_) => Answer::Empty,
    }
}

/// Parses `_PORT._PROTOCOL.NAME` into the published port and whether the protocol is UDP.
fn service_port(name: &NameKey) -> Option<(u16, bool)> {
    let before = name.as_bytes().len() - name.host().len();
    let mut labels = labels(&name.as_bytes()[..before]);
    let (port, protocol, None) = (labels.next()?, labels.next()?, labels.next()) else {
        return None;
    };
    let udp = match protocol {
        b"_tcp" => false,
        b"_udp" => true,
        _ => return None,
    };
    let port = std::str::from_utf8(port).ok()?.strip_prefix('_')?.parse().ok()?;
    Some((port, udp))
}

#[cfg(test)]
pub mod tests;
