//! The DNS table, from which the server answers queries for cluster names.
//!
//! The node's agent builds the table from the state that the managers send it. The agent sends the first table to the
//! DNS server in full, and later versions as a [`TableUpdate`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use imbl::{OrdMap, OrdSet, ordmap, ordset};
use ipnet::IpNet;
use minicbor::{Decode, Encode};
use sha2::{Digest, Sha256};

/// The ID of a zone, which holds the DNS records of one network. The agent uses the network's VNI as the ID.
pub type ZoneId = u32;

/// The loopback address at which processes on the host query the DNS server. In [`Table::clients`], the DNS settings
/// for all host processes are stored under this address.
pub const NODE: Ipv4Addr = Ipv4Addr::new(127, 53, 53, 53);
/// The ID of the zone that host processes see. No network has this ID.
pub const NODE_ZONE: ZoneId = 0;

/// A node's DNS table: the cluster names, the clients that may query them, and the upstream resolvers.
///
/// Names are in lower case and have no trailing dot.
///
/// # Examples
///
/// ```
/// use mesh_dns::table::{NameKind, NameTarget, Table, Zone};
///
/// let mut zone = Zone { network: "front".to_owned(), ..Zone::default() };
/// let vip = std::net::IpAddr::from([10, 0, 1, 2]);
/// zone.names.insert("web".to_owned(), NameTarget::new(NameKind::Service, vec![vip]));
/// let mut new = Table { version: 1, ..Table::default() };
/// new.zones.insert(4097, zone);
///
/// let mut table = Table::default();
/// let update = table.diff(&new);
/// table.apply(update);
/// assert_eq!(table, new);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Table {
    /// A version number that increases with each table. The DNS server returns this number to acknowledge the table.
    #[n(0)]
    pub version: u64,
    /// The DNS settings of each client. A task's key is the source address that the dataplane assigns to its queries
    /// (in 198.18.0.0/15). The key for host processes is `NODE`.
    #[n(1)]
    pub clients: BTreeMap<Ipv4Addr, Client>,
    /// The DNS records of each network.
    #[n(2)]
    pub zones: BTreeMap<ZoneId, Zone>,
    /// The cluster's subnets and the node-local address ranges. Reverse lookups in these ranges are never forwarded
    /// upstream.
    #[cbor(n(3), with = "mesh_encoding::foreign")]
    pub subnets: BTreeSet<IpNet>,
    /// The hashed name ([`service_digest`]) of every service in the cluster, including services in networks that this
    /// node is not part of. Queries for these names are not forwarded upstream.
    #[cbor(n(4), with = "mesh_encoding::foreign")]
    pub services: OrdSet<String>,
    /// The node's upstream resolvers for external names, in order of preference.
    #[n(5)]
    pub upstreams: Vec<SocketAddr>,
    /// The node's search domains, which the server appends to short external names.
    #[n(6)]
    pub search: Vec<String>,
}

/// The difference between two DNS tables.
///
/// For the large collections (names, PTR records, ports and services), the update holds only the changed entries. All
/// other fields are small and are included in full. The large collections are `imbl` collections, which share memory
/// between clones, so computing the difference skips the unchanged parts.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TableUpdate {
    /// A partial copy of the new DNS table. It includes only those DNS records, ports and services that were added or
    /// changed.
    #[n(0)]
    pub added: Table,
    /// A partial copy of the old DNS table. It includes only those DNS records, ports and services that were removed or
    /// changed.
    #[n(1)]
    pub removed: Table,
}

impl Table {
    /// Returns the update that turns this table into `new`.
    pub fn diff(&self, new: &Self) -> TableUpdate {
        TableUpdate {
            added: new.without(self),
            removed: self.without(new),
        }
    }

    /// Applies an update to this table. Entries that the update does not mention are kept, except in zones that the
    /// update removes.
    pub fn apply(&mut self, TableUpdate { added, removed }: TableUpdate) {
        let mut old = std::mem::replace(self, added);
        for (id, zone) in &mut self.zones {
            let (Some(old), Some(removed)) = (old.zones.remove(id), removed.zones.get(id)) else {
                continue;
            };
            zone.names = patched(old.names, &removed.names, &zone.names);
            zone.pointers = patched(old.pointers, &removed.pointers, &zone.pointers);
            zone.ports = patched(old.ports, &removed.ports, &zone.ports);
        }
        self.services = old
            .services
            .relative_complement(removed.services)
            .union(self.services.clone());
    }

    fn without(&self, other: &Self) -> Self {
        let mut rest = self.clone();
        for (zone, other) in rest
            .zones
            .iter_mut()
            .filter_map(|(id, zone)| Some((zone, other.zones.get(id)?)))
        {
            zone.names = added_or_changed(&other.names, &zone.names);
            zone.pointers = added_or_changed(&other.pointers, &zone.pointers);
            zone.ports = added_or_changed(&other.ports, &zone.ports);
        }
        let added = |item| {
            if let ordset::DiffItem::Add(digest) = item {
                Some(String::clone(digest))
            } else {
                None
            }
        };
        Self {
            services: other.services.diff(&self.services).filter_map(added).collect(),
            ..rest
        }
    }
}

fn added_or_changed<K: Ord + Clone, V: PartialEq + Clone>(
    old: &OrdMap<K, V>,
    new: &OrdMap<K, V>,
) -> OrdMap<K, V> {
    use ordmap::DiffItem::{Add, Remove, Update};
    let entries = old.diff(new).filter_map(|item| match item {
        Add(key, value)
        | Update {
            new: (key, value), ..
        } => Some((key.clone(), value.clone())),
        Remove(..) => None,
    });
    entries.collect()
}

fn patched<K: Ord + Clone, V: Clone>(
    map: OrdMap<K, V>,
    removed: &OrdMap<K, V>,
    added: &OrdMap<K, V>,
) -> OrdMap<K, V> {
    map.relative_complement(removed.clone()).union(added.clone())
}

/// Returns the first 16 hexadecimal digits of the SHA-256 hash of a lower-case service name.
///
/// A node receives plain names only for the services in its own networks, and hashes for all services. It can therefore
/// recognize a query for any service without being sent every name. Hashing does not keep the other names secret,
/// because the node can guess a name and compare the hash.
pub fn service_digest(name: impl AsRef<[u8]>) -> String {
    format!(
        "{:016x}",
        u64::from_be_bytes(Sha256::digest(name).as_chunks().0[0])
    )
}

/// The DNS settings of one client: a task, or all host processes together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Client {
    /// The task's ID. Empty for host processes.
    #[n(0)]
    pub task: String,
    /// The zones that the client can resolve, in search order.
    #[n(1)]
    pub zones: Vec<ZoneId>,
    /// Whether the client is attached only to internal networks, which have no access to external hosts. If so,
    /// external names get NXDOMAIN instead of being forwarded.
    #[n(2)]
    pub internal: bool,
    /// Whether the client's `ndots` resolver option is above 0. If `true`, an A or AAAA query for an unknown name
    /// without dots is forwarded upstream only with a search domain appended. If the server applies no search domains
    /// for this client, a query of any type for such a name gets NXDOMAIN.
    #[n(3)]
    pub searches_first: bool,
    /// The search domains that the client's resolver applies itself. If empty, the server applies [`Table::search`].
    #[n(4)]
    pub search: Vec<String>,
    /// The client's own upstream resolvers. If empty, [`Table::upstreams`] is used.
    #[n(5)]
    pub upstreams: Vec<SocketAddr>,
    /// The network policy ID of the task's service, or 0 if the service has no `mesh.egress` label.
    #[cbor(n(6), skip_if = "mesh_encoding::is_default")]
    pub egress_policy: u64,
    /// Name of the task's service. Empty for standalone containers and host processes.
    #[cbor(n(7), skip_if = "mesh_encoding::is_default")]
    pub service: String,
    /// Name of the task's stack, whose names it finds first. Empty if it has none.
    #[cbor(n(8), skip_if = "mesh_encoding::is_default")]
    pub stack: String,
}

/// The DNS records of one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Zone {
    /// The network's name. It is used to resolve names of the form `SERVICE.NETWORK`.
    #[n(0)]
    pub network: String,
    /// Whether the cluster is authoritative for all names of the form `NAME.NETWORK`, where `NETWORK` is this zone's
    /// network name. If so, an unknown name of that form gets NXDOMAIN instead of being forwarded upstream.
    ///
    /// The setting is ignored for a client that has a search domain ending in `NETWORK`.
    #[n(1)]
    pub exclusive: bool,
    /// The names in the network: services, aliases, `tasks.SERVICE`, task names and host names. A name without
    /// addresses, such as a service with no VIP and no healthy task, gets an empty answer.
    #[cbor(n(2), with = "mesh_encoding::foreign")]
    pub names: OrdMap<String, NameTarget>,
    /// The name of each address, used for PTR records and as the target of SRV records.
    #[cbor(n(3), with = "mesh_encoding::foreign")]
    pub pointers: OrdMap<IpAddr, String>,
    /// The published ports of the service or task at each address, used for SRV records.
    #[cbor(n(4), with = "mesh_encoding::foreign")]
    pub ports: OrdMap<IpAddr, Vec<ServicePort>>,
}

/// The addresses that a name resolves to.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NameTarget {
    /// The kind of DNS name, such as a service name or an alias. If the same name exists in several of a client's
    /// networks, the kind decides which entry is used.
    #[n(0)]
    pub kind: NameKind,
    #[n(1)]
    pub addresses: Vec<IpAddr>,
    /// The meaning of the name for the clients of each stack whose services have it. These entries have no stacks themselves.
    #[cbor(n(2), skip_if = "mesh_encoding::is_default")]
    pub stacks: BTreeMap<String, NameTarget>,
}

impl NameTarget {
    /// Creates a target that belongs to no stack.
    pub fn new(kind: NameKind, addresses: Vec<IpAddr>) -> Self {
        Self {
            kind,
            addresses,
            stacks: BTreeMap::new(),
        }
    }
}

/// The kind of a DNS name.
///
/// If several entries have the same name, the kind that is declared first in this enum takes precedence. An alias or
/// host name therefore cannot hijack a service's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum NameKind {
    /// The name of a service.
    #[n(0)]
    Service,
    /// A network alias. Several services can share one alias.
    #[n(1)]
    Alias,
    /// The name of a task.
    #[n(2)]
    Task,
    /// The host name that a service specifies for its tasks.
    #[n(3)]
    Hostname,
}

impl fmt::Display for NameKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Service => "service",
            Self::Alias => "alias",
            Self::Task => "task",
            Self::Hostname => "host name",
        })
    }
}

/// A published port of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct ServicePort {
    /// The published port number, which SRV queries specify, as in `_8080._tcp.web`.
    #[n(0)]
    pub published: u16,
    /// The port on which the tasks listen.
    #[n(1)]
    pub target: u16,
    /// `true` for UDP and `false` for TCP.
    #[n(2)]
    pub udp: bool,
}
