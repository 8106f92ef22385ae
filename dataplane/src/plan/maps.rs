//! Types that describe the contents of the BPF maps, and the operations that change them.
//!
//! Frontends (VIPs and published ports) have their own types, because their backends are stored in a slice
//! of the shared `BACKEND_SLICES` array.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use mesh_abi::kept::KeptAddress;
use mesh_abi::map::ROUND_ROBIN_LEN;
use mesh_abi::net::{DnsClient, Endpoint, Frontend, NodeAddress, NodeConfig, Peer, TaskInterface};

use super::maglev;
use super::slice_allocator::{Slice, SlicesFull};
use crate::desired::{EndpointId, Protocol, Vni};

/// Identifies a BPF map and a key in it. The variants are in the order in which the maps are written. The IPv6
/// address of a node has its [short form](mesh_abi::ipv6).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MapKey {
    /// The single entry that holds this node's settings.
    Config,
    /// The single entry that holds the interface index of the TAP device for encrypted traffic.
    EncryptionDevice,
    /// The single entry that holds the index of the interface on which the node receives packets from its tasks.
    HostDevice,
    /// A peer node, keyed by the address that it uses for overlay traffic.
    Peer(Ipv4Addr),
    /// An address that a peer node reports as its own.
    PeerAddress(Ipv4Addr),
    /// A published port on another node that local tasks may not use. The address 0.0.0.0 stands for all other nodes.
    GuardedPort(Ipv4Addr, u16, Protocol),
    /// The host end of a task's veth pair, by interface index.
    TaskInterface(u32),
    /// Key of an entry in the `KEPT_ADDRESSES` map. The entry maps a task's network and IP address to the task's
    /// service.
    ///
    /// A stopped task has an entry, so that new connections to its address go to the service's other tasks. Each
    /// running task of the service on this node also has an entry. The dataplane can thus recognize and reject a
    /// connection from a running task to a stopped task of the same service.
    KeptAddress(Vni, Ipv4Addr),
    /// An endpoint, by network and address.
    Endpoint(Vni, Ipv4Addr),
    /// The key of an entry in the `ENDPOINTS_BY_ID` map.
    EndpointById(EndpointId),
    /// An IP address of one of this node's uplinks (external network interfaces).
    NodeAddress(Ipv4Addr),
    /// An uplink (external network interface) used for egress traffic, by interface index.
    EgressSource(u32),
    /// The same for IPv6.
    EgressSource6(u32),
    /// A DNS client, by the source address of its queries.
    DnsClient(Ipv4Addr),
}

/// Value of a BPF map entry. The variant must match the [`MapKey`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MapValue {
    Config(NodeConfig),
    /// Interface index of the TAP device for encrypted traffic.
    EncryptionDevice(u32),
    /// Index of the interface on which the node receives packets from its tasks.
    HostDevice(u32),
    Peer(Peer),
    /// Value for [`MapKey::PeerAddress`], whose map is a set.
    Present,
    /// Policy ID of the service that publishes a [`MapKey::GuardedPort`].
    Policy(u64),
    TaskInterface(TaskInterface),
    KeptAddress(KeptAddress),
    /// Value for both [`MapKey::Endpoint`] and [`MapKey::EndpointById`].
    Endpoint(Endpoint),
    NodeAddress(NodeAddress),
    /// Source address for egress traffic through an uplink.
    EgressSource(Ipv4Addr),
    EgressSource6(Ipv6Addr),
    DnsClient(DnsClient),
}

/// Key of a frontend (a VIP or published port).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FrontendKey {
    /// A VIP, by network and address.
    Vip(Vni, Ipv4Addr),
    /// A published port, keyed by `(address, port, protocol)`. The address is the one that this node uses for overlay
    /// traffic.
    Published(Ipv4Addr, u16, Protocol),
}

/// A frontend (a VIP or published port) and its backends, as stored in the BPF maps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstalledFrontend {
    /// Entry in the `VIPS` or `PUBLISHED_PORTS` map.
    pub entry: Frontend,
    /// The endpoints across which the frontend load-balances. They are stored at the start of the frontend's slice of
    /// the `BACKEND_SLICES` array.
    pub backends: Vec<EndpointId>,
    /// One endpoint for each other node that runs tasks of the service. If this node has no conntrack entry for a
    /// connection, it queries those nodes to find the connection's backend. In the backend array, these endpoints
    /// follow the backends (see [`Frontend::owners`]).
    pub owners: Vec<EndpointId>,
}

impl InstalledFrontend {
    /// Returns the range of the `BACKEND_SLICES` array that belongs to this frontend.
    pub fn slice(&self) -> Slice {
        Slice {
            offset: self.entry.offset,
            len: self.entry.slice_len(),
        }
    }

    /// Returns the endpoint IDs to store in this frontend's range of the `BACKEND_SLICES` array. The backends come
    /// first. Next is `owners`, which has one endpoint for each other node that runs the service's tasks. The Maglev
    /// consistent hashing table comes last, if it is enabled.
    pub fn content(&self) -> Vec<EndpointId> {
        let table = match self.entry.slice_len() - self.entry.listed() {
            0 => Vec::new(),
            len => maglev::table(&self.backends, len),
        };
        [&self.backends[..], &self.owners, &table].concat()
    }
}

/// Contents of the BPF maps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MapState {
    /// Map entries other than VIPs and published ports.
    pub entries: BTreeMap<MapKey, MapValue>,
    /// VIPs and published ports.
    pub frontends: BTreeMap<FrontendKey, InstalledFrontend>,
}

/// An operation on the BPF maps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MapOperation {
    /// Inserts or updates an entry.
    Put(MapKey, MapValue),
    /// Writes a frontend's backends to the backend array, and then writes the frontend entry that points to them.
    PutFrontend(FrontendKey, InstalledFrontend),
    /// Deletes a frontend.
    DeleteFrontend(FrontendKey),
    /// Deletes an entry.
    Delete(MapKey),
}

/// Error returned when the BPF maps cannot hold another frontend (a VIP or published port).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CapacityError {
    /// The `BACKEND_SLICES` array, which holds the backends of all frontends, is full.
    #[error(transparent)]
    Backends(#[from] SlicesFull),
    /// Each frontend needs its own round-robin counter, and no counter is free.
    #[error("too many VIPs and published ports: the limit is {ROUND_ROBIN_LEN} per node")]
    Frontends,
}

impl MapState {
    /// Records `operation` in this in-memory copy of the BPF maps. Call this after the operation has been applied to
    /// the real maps.
    pub fn update(&mut self, operation: &MapOperation) {
        match operation {
            MapOperation::Put(key, value) => {
                self.entries.insert(*key, *value);
            }
            MapOperation::PutFrontend(key, frontend) => {
                self.frontends.insert(*key, frontend.clone());
            }
            MapOperation::DeleteFrontend(key) => {
                self.frontends.remove(key);
            }
            MapOperation::Delete(key) => {
                self.entries.remove(key);
            }
        }
    }

    /// Returns the ranges of the `BACKEND_SLICES` array that VIPs and published ports occupy.
    pub fn slices(&self) -> impl Iterator<Item = Slice> + '_ {
        self.frontends.values().map(InstalledFrontend::slice)
    }
}
