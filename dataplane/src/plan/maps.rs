//! What the BPF maps hold, as a value, and the operations that change it.
//!
//! Frontends (virtual addresses and published ports) stand apart from the entries of all other maps, because
//! their backends lie in a slice of a shared array.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use mesh_abi::kept::KeptAddress;
use mesh_abi::map::ROUND_ROBIN_LEN;
use mesh_abi::net::{DnsClient, Endpoint, Frontend, NodeAddress, NodeConfig, Peer, TaskInterface};

use super::maglev;
use super::slice_allocator::{Slice, SlicesFull};
use crate::desired::{EndpointId, Protocol, Vni};

/// Key of an entry, and which map it is in; in the order in which the maps are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MapKey {
    /// The node itself.
    Config,
    /// The device of encrypted networks.
    EncryptionDevice,
    /// Another node.
    Peer(Ipv4Addr),
    /// A task's interface, by its index.
    TaskInterface(u32),
    /// An address that a service keeps.
    KeptAddress(Vni, Ipv4Addr),
    /// An endpoint by network and address.
    Endpoint(Vni, Ipv4Addr),
    /// An endpoint by its id.
    EndpointById(EndpointId),
    /// An address of this node.
    NodeAddress(Ipv4Addr),
    /// An uplink that tasks send out by, by its index.
    EgressSource(u32),
    /// A task that asks the DNS server, by the source address of its questions.
    DnsClient(Ipv4Addr),
}

/// Value of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MapValue {
    /// The node itself.
    Config(NodeConfig),
    /// Index of the device of encrypted networks.
    EncryptionDevice(u32),
    /// Another node.
    Peer(Peer),
    /// A task's interface.
    TaskInterface(TaskInterface),
    /// An address that a service keeps.
    KeptAddress(KeptAddress),
    /// An endpoint, in either map.
    Endpoint(Endpoint),
    /// An address of this node.
    NodeAddress(NodeAddress),
    /// The source of what tasks send out by an uplink.
    EgressSource(Ipv4Addr),
    /// A task that asks the DNS server, by the source address of its questions.
    DnsClient(DnsClient),
}

/// Key of a frontend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FrontendKey {
    /// A virtual address in a network.
    Vip(Vni, Ipv4Addr),
    /// A published port, under the address of this node's tunnels.
    Published(Ipv4Addr, u16, Protocol),
}

/// A frontend as the maps hold it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstalledFrontend {
    /// Its entry.
    pub entry: Frontend,
    /// What its slice holds first,
    pub backends: Vec<EndpointId>,
    /// and then: [`Frontend::owners`].
    pub owners: Vec<EndpointId>,
}

impl InstalledFrontend {
    /// The slice that the entry points to.
    pub fn slice(&self) -> Slice {
        Slice { offset: self.entry.offset, len: self.entry.places() }
    }

    /// All that the slice holds.
    pub fn content(&self) -> Vec<EndpointId> {
        let table = match self.entry.places() - self.entry.listed() {
            0 => Vec::new(),
            len => maglev::table(&self.backends, len),
        };
        [&self.backends[..], &self.owners, &table].concat()
    }
}

/// What the maps hold.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MapState {
    /// Entries of all maps but those of frontends.
    pub entries: BTreeMap<MapKey, MapValue>,
    /// Frontends.
    pub frontends: BTreeMap<FrontendKey, InstalledFrontend>,
}

/// One step on the maps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MapOperation {
    /// Write an entry.
    Put(MapKey, MapValue),
    /// Write the backends into their slice, and the frontend's entry then.
    PutFrontend(FrontendKey, InstalledFrontend),
    /// Delete a frontend.
    DeleteFrontend(FrontendKey),
    /// Delete an entry.
    Delete(MapKey),
}

/// Why no further frontend fits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CapacityError {
    /// The array of backends is full.
    #[error(transparent)]
    Backends(#[from] SlicesFull),
    /// There are more frontends than round-robin counters.
    #[error("no more than {ROUND_ROBIN_LEN} virtual addresses and published ports fit on a node")]
    Frontends,
}

impl MapState {
    /// Makes it what the maps hold after the operation.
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

    /// Slices that the frontends use.
    pub fn slices(&self) -> impl Iterator<Item = Slice> + '_ {
        self.frontends.values().map(InstalledFrontend::slice)
    }
}
