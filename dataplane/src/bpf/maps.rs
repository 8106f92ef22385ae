//! Reads the BPF maps that meshd manages, and applies the map operations computed by [`crate::plan`].

use std::convert::identity;
use std::io::ErrorKind;
use std::net::Ipv4Addr;

use aya::Pod;
use aya::maps::{Array, HashMap, IterableMap, MapData, MapError, PerCpuArray};
use mesh_abi::addressing::INGRESS_VNI;
use mesh_abi::conntrack::{Direction, Flow, FlowKey, Kind, TCP, UDP};
use mesh_abi::ipv6::Address;
use mesh_abi::kept::KeptAddress;
use mesh_abi::net::{
    DnsClient, Endpoint, EndpointKey, Frontend, NodeAddress, NodeConfig, Peer, PublishedKey, TaskInterface,
};
use mesh_abi::{Be16, Be32, map};

use super::pins::{BpfMapError, Pins};
use super::sys::{walk, write_all};
use crate::desired::{EndpointId, Protocol, Vni};
use crate::plan::{FrontendKey, InstalledFrontend, MapKey, MapOperation, MapState, MapValue};

/// A pinned BPF hash map, with its name for error messages.
pub(crate) struct Hash<K, V> {
    name: &'static str,
    map: HashMap<MapData, K, V>,
    read_sections: PerCpuArray<MapData, u64>,
}

impl<K: Pod, V: Pod> Hash<K, V> {
    pub fn open(pins: &Pins, name: &'static str) -> Result<Self, BpfMapError> {
        Ok(Self {
            name,
            map: pins.open(name)?,
            read_sections: pins.open(map::READ_SECTIONS)?,
        })
    }

    /// Calls `visit` for each entry. Stops early if `visit` returns `false`.
    pub fn walk(&self, visit: impl FnMut(K, V) -> bool) -> Result<(), BpfMapError> {
        walk(&self.map, visit).map_err(|error| BpfMapError::new("read", self.name)(MapError::IoError(error)))
    }

    /// Returns all entries.
    pub fn read_all<C: Default + Extend<(K, V)>>(&self) -> Result<C, BpfMapError> {
        let mut found = C::default();
        self.walk(|key, value| {
            found.extend([(key, value)]);
            true
        })?;
        Ok(found)
    }

    /// Returns all entries of the map. Converts each key with the function `key`, and each value with the function
    /// `value`.
    fn read_as<A, B>(&self, key: fn(K) -> A, value: fn(V) -> B) -> Result<Vec<(A, B)>, BpfMapError> {
        Ok(self
            .read_all::<Vec<_>>()?
            .into_iter()
            .map(|entry| (key(entry.0), value(entry.1)))
            .collect())
    }

    /// Returns the value for `key`, or `None` if it is missing or cannot be read.
    pub fn get(&self, key: &K) -> Option<V> {
        self.map.get(key, 0).ok()
    }

    pub fn insert(&mut self, key: K, value: V) -> Result<(), BpfMapError> {
        self.wait_for_readers()?;
        self.map
            .insert(&key, &value, 0)
            .map_err(BpfMapError::new("write", self.name))
    }

    /// Inserts `entries` with one system call. Their keys must be new, because the call cannot wait for the readers of
    /// an entry that it replaces.
    fn insert_new(&mut self, entries: Vec<(K, V)>) -> Result<(), BpfMapError> {
        self.wait_for_readers()?;
        put_all(&self.map, self.name, entries)
    }

    fn wait_for_readers(&self) -> Result<(), BpfMapError> {
        map::wait_for_readers(|| self.read_sections.get(&0, 0))
            .map_err(BpfMapError::new("read", map::READ_SECTIONS))
    }

    /// Removes `key` if it is present.
    pub fn remove(&mut self, key: &K) -> Result<(), BpfMapError> {
        match self.map.remove(key) {
            Ok(()) | Err(MapError::KeyNotFound | MapError::ElementNotFound) => Ok(()),
            Err(MapError::SyscallError(error)) if error.io_error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(BpfMapError::new("write", self.name)(error)),
        }
    }
}

/// Open handles to the BPF maps that hold the node's network configuration.
pub struct Maps {
    config: Array<MapData, NodeConfig>,
    encryption_device: Array<MapData, u32>,
    host_device: Array<MapData, u32>,
    peers: Hash<Be32, Peer>,
    task_interfaces: Hash<u32, TaskInterface>,
    kept_addresses: Hash<EndpointKey, KeptAddress>,
    endpoints: Hash<EndpointKey, Endpoint>,
    endpoints_by_id: Hash<u32, Endpoint>,
    peer_addresses: Hash<Be32, u8>,
    guarded_ports: Hash<PublishedKey, u64>,
    node_addresses: Hash<Be32, NodeAddress>,
    egress_sources: Hash<u32, Be32>,
    egress_sources6: Hash<u32, Address>,
    dns_clients: Hash<Be32, DnsClient>,
    vips: Hash<EndpointKey, Frontend>,
    published: Hash<PublishedKey, Frontend>,
    backend_slices: Array<MapData, u32>,
    generation: Array<MapData, u32>,
    foreign_ports: Array<MapData, u64>,
}

impl Maps {
    /// Opens the pinned maps, and fills `foreign_ports`, the [`map::FOREIGN_PORTS`] of this process's programs. Call
    /// this after the links have been switched to those programs. Blocks while it reads the conntrack maps.
    pub fn open(pins: &Pins, foreign_ports: Array<MapData, u64>) -> Result<Self, BpfMapError> {
        put_all(&foreign_ports, map::FOREIGN_PORTS, (0..).zip(unused_ports(pins)?))?;
        Ok(Self {
            foreign_ports,
            config: pins.open(map::CONFIG)?,
            encryption_device: pins.open(map::ENCRYPTION_DEVICE)?,
            host_device: pins.open(map::HOST_DEVICE)?,
            peers: Hash::open(pins, map::PEERS)?,
            task_interfaces: Hash::open(pins, map::TASK_INTERFACES)?,
            kept_addresses: Hash::open(pins, map::KEPT_ADDRESSES)?,
            endpoints: Hash::open(pins, map::ENDPOINTS)?,
            endpoints_by_id: Hash::open(pins, map::ENDPOINTS_BY_ID)?,
            peer_addresses: Hash::open(pins, map::PEER_ADDRESSES)?,
            guarded_ports: Hash::open(pins, map::GUARDED_PORTS)?,
            node_addresses: Hash::open(pins, map::NODE_ADDRESSES)?,
            egress_sources: Hash::open(pins, map::EGRESS_SOURCES)?,
            egress_sources6: Hash::open(pins, map::EGRESS_SOURCES6)?,
            dns_clients: Hash::open(pins, map::DNS_CLIENTS)?,
            vips: Hash::open(pins, map::VIPS)?,
            published: Hash::open(pins, map::PUBLISHED_PORTS)?,
            backend_slices: pins.open(map::BACKEND_SLICES)?,
            generation: pins.open(map::GENERATION)?,
        })
    }

    /// Reads the node's network configuration from the BPF maps, including the backend list of each VIP and published
    /// port.
    pub fn read(&self) -> Result<MapState, BpfMapError> {
        let mut state = MapState::default();
        let config = self
            .config
            .get(&0, 0)
            .map_err(BpfMapError::new("read", map::CONFIG))?;
        if config != NodeConfig::default() {
            state.entries.insert(MapKey::Config, MapValue::Config(config));
        }
        let device = self
            .encryption_device
            .get(&0, 0)
            .map_err(BpfMapError::new("read", map::ENCRYPTION_DEVICE))?;
        state
            .entries
            .extend((device != 0).then_some((MapKey::EncryptionDevice, MapValue::EncryptionDevice(device))));
        let host = self
            .host_device
            .get(&0, 0)
            .map_err(BpfMapError::new("read", map::HOST_DEVICE))?;
        state
            .entries
            .extend((host != 0).then_some((MapKey::HostDevice, MapValue::HostDevice(host))));
        let entries = [
            self.peers
                .read_as(|key| MapKey::Peer(key.into()), MapValue::Peer)?,
            self.task_interfaces
                .read_as(MapKey::TaskInterface, MapValue::TaskInterface)?,
            self.kept_addresses.read_as(
                |key| MapKey::KeptAddress(key.vni, key.address.into()),
                MapValue::KeptAddress,
            )?,
            self.endpoints.read_as(
                |key| MapKey::Endpoint(key.vni, key.address.into()),
                MapValue::Endpoint,
            )?,
            self.endpoints_by_id
                .read_as(MapKey::EndpointById, MapValue::Endpoint)?,
            self.peer_addresses
                .read_as(|key| MapKey::PeerAddress(key.into()), |_| MapValue::Present)?,
            self.guarded_ports.read_as(
                |key| MapKey::GuardedPort(key.address.into(), key.port.get(), read_protocol(key)),
                MapValue::Policy,
            )?,
            self.node_addresses
                .read_as(|key| MapKey::NodeAddress(key.into()), MapValue::NodeAddress)?,
            self.egress_sources
                .read_as(MapKey::EgressSource, |value| MapValue::EgressSource(value.into()))?,
            self.egress_sources6.read_as(MapKey::EgressSource6, |value| {
                MapValue::EgressSource6(value.into())
            })?,
            self.dns_clients
                .read_as(|key| MapKey::DnsClient(key.into()), MapValue::DnsClient)?,
        ];
        state.entries.extend(entries.into_iter().flatten());
        let vips = self
            .vips
            .read_as(|key| FrontendKey::Vip(key.vni, key.address.into()), identity)?;
        for (key, entry) in vips
            .into_iter()
            .chain(self.published.read_as(read_published, identity)?)
        {
            let backends = self.slice(entry.offset, entry.count);
            let owners = self.slice(entry.offset.saturating_add(entry.count), entry.owners.into());
            state.frontends.insert(
                key,
                InstalledFrontend {
                    entry,
                    backends,
                    owners,
                },
            );
        }
        Ok(state)
    }

    /// Applies `operations` in order and then invalidates the eBPF flow cache. Stops at the first error. Deleting a
    /// missing entry is not an error. `observed` holds the current contents of the maps.
    pub fn apply(&mut self, operations: &[MapOperation], observed: &MapState) -> Result<(), BpfMapError> {
        if operations.is_empty() {
            return Ok(());
        }
        let adds_endpoint = |operation: &MapOperation| match operation {
            MapOperation::Put(key, MapValue::Endpoint(_)) => !observed.entries.contains_key(key),
            _ => false,
        };
        let done = operations
            .chunk_by(|one, next| adds_endpoint(one) && adds_endpoint(next))
            .try_for_each(|run| match run {
                [one] => self.change(one),
                many => self.add_endpoints(many),
            });
        // Invalidate the cache even after an error, because earlier operations may already have changed the maps.
        self.invalidate_flow_cache().and(done)
    }

    /// Makes the next packet of every flow take the slow path, by incrementing the generation counter.
    pub fn invalidate_flow_cache(&mut self) -> Result<(), BpfMapError> {
        let generation = self
            .generation
            .get(&0, 0)
            .map_err(BpfMapError::new("read", map::GENERATION))?;
        let next = generation.wrapping_add(1);
        self.generation
            .set(0, &next, 0)
            .map_err(BpfMapError::new("write", map::GENERATION))
    }

    /// Adds new entries to the two endpoint maps. Uses batch system calls, because most map entries in a large cluster
    /// are endpoints.
    fn add_endpoints(&mut self, operations: &[MapOperation]) -> Result<(), BpfMapError> {
        let (mut by_address, mut by_id) = (Vec::new(), Vec::new());
        for operation in operations {
            match *operation {
                MapOperation::Put(MapKey::Endpoint(vni, address), MapValue::Endpoint(value)) => {
                    by_address.push((endpoint_key(vni, address), value));
                }
                MapOperation::Put(MapKey::EndpointById(id), MapValue::Endpoint(value)) => {
                    by_id.push((id, value));
                }
                _ => {}
            }
        }
        self.endpoints.insert_new(by_address)?;
        self.endpoints_by_id.insert_new(by_id)
    }

    fn change(&mut self, operation: &MapOperation) -> Result<(), BpfMapError> {
        match operation {
            MapOperation::Put(key, value) => self.put(*key, *value),
            MapOperation::PutFrontend(key, frontend) => self.put_frontend(*key, frontend),
            MapOperation::DeleteFrontend(FrontendKey::Vip(vni, address)) => {
                self.vips.remove(&endpoint_key(*vni, *address))
            }
            MapOperation::DeleteFrontend(FrontendKey::Published(address, port, protocol)) => {
                self.published.remove(&published_key(*address, *port, *protocol))
            }
            MapOperation::Delete(key) => self.delete(*key),
        }
    }

    fn put(&mut self, key: MapKey, value: MapValue) -> Result<(), BpfMapError> {
        match (key, value) {
            (MapKey::Config, MapValue::Config(config)) => self
                .config
                .set(0, &config, 0)
                .map_err(BpfMapError::new("write", map::CONFIG)),
            (MapKey::EncryptionDevice, MapValue::EncryptionDevice(ifindex)) => self
                .encryption_device
                .set(0, &ifindex, 0)
                .map_err(BpfMapError::new("write", map::ENCRYPTION_DEVICE)),
            (MapKey::HostDevice, MapValue::HostDevice(ifindex)) => self
                .host_device
                .set(0, &ifindex, 0)
                .map_err(BpfMapError::new("write", map::HOST_DEVICE)),
            (MapKey::Peer(key), MapValue::Peer(value)) => self.peers.insert(key.into(), value),
            (MapKey::TaskInterface(key), MapValue::TaskInterface(value)) => {
                self.task_interfaces.insert(key, value)
            }
            (MapKey::KeptAddress(vni, address), MapValue::KeptAddress(value)) => {
                self.kept_addresses.insert(endpoint_key(vni, address), value)
            }
            (MapKey::Endpoint(vni, address), MapValue::Endpoint(value)) => {
                self.endpoints.insert(endpoint_key(vni, address), value)
            }
            (MapKey::EndpointById(key), MapValue::Endpoint(value)) => self.endpoints_by_id.insert(key, value),
            (MapKey::PeerAddress(key), MapValue::Present) => self.peer_addresses.insert(key.into(), 0),
            (MapKey::GuardedPort(address, port, protocol), MapValue::Policy(id)) => self
                .guarded_ports
                .insert(published_key(address, port, protocol), id),
            (MapKey::NodeAddress(key), MapValue::NodeAddress(value)) => {
                self.node_addresses.insert(key.into(), value)
            }
            (MapKey::EgressSource(key), MapValue::EgressSource(value)) => {
                self.egress_sources.insert(key, value.into())
            }
            (MapKey::EgressSource6(key), MapValue::EgressSource6(value)) => {
                self.egress_sources6.insert(key, value.into())
            }
            (MapKey::DnsClient(key), MapValue::DnsClient(value)) => {
                self.dns_clients.insert(key.into(), value)
            }
            (key, value) => unreachable!("map key {key:?} does not match value {value:?}"),
        }
    }

    /// Writes the backend list of a VIP or published port, and then the map entry that points to the list. This order
    /// ensures that the load balancer (`ebpf/programs/src/lb.rs`) never sees a partly written list.
    fn put_frontend(&mut self, key: FrontendKey, frontend: &InstalledFrontend) -> Result<(), BpfMapError> {
        put_all(
            &self.backend_slices,
            map::BACKEND_SLICES,
            (frontend.entry.offset..).zip(frontend.content()),
        )?;
        match key {
            FrontendKey::Vip(vni, address) => self.vips.insert(endpoint_key(vni, address), frontend.entry),
            FrontendKey::Published(address, port, protocol) => {
                let key = published_key(address, port, protocol);
                self.claim_port(key.port)
                    .map_err(BpfMapError::new("write", map::FOREIGN_PORTS))?;
                self.published.insert(key, frontend.entry)
            }
        }
    }

    /// Removes `port` from [`map::FOREIGN_PORTS`]. Unpublishing the port does not undo this, because flows may remain.
    fn claim_port(&mut self, port: Be16) -> Result<(), MapError> {
        let (index, bit) = map::port_bit(port);
        self.foreign_ports
            .set(index, &(self.foreign_ports.get(&index, 0)? & !bit), 0)
    }

    fn delete(&mut self, key: MapKey) -> Result<(), BpfMapError> {
        match key {
            MapKey::Config => self.put(key, MapValue::Config(NodeConfig::default())),
            MapKey::EncryptionDevice => self.put(key, MapValue::EncryptionDevice(0)),
            MapKey::HostDevice => self.put(key, MapValue::HostDevice(0)),
            MapKey::Peer(key) => self.peers.remove(&key.into()),
            MapKey::TaskInterface(key) => self.task_interfaces.remove(&key),
            MapKey::KeptAddress(vni, address) => self.kept_addresses.remove(&endpoint_key(vni, address)),
            MapKey::Endpoint(vni, address) => self.endpoints.remove(&endpoint_key(vni, address)),
            MapKey::EndpointById(key) => self.endpoints_by_id.remove(&key),
            MapKey::PeerAddress(key) => self.peer_addresses.remove(&key.into()),
            MapKey::GuardedPort(address, port, protocol) => {
                self.guarded_ports.remove(&published_key(address, port, protocol))
            }
            MapKey::NodeAddress(key) => self.node_addresses.remove(&key.into()),
            MapKey::EgressSource(key) => self.egress_sources.remove(&key),
            MapKey::EgressSource6(key) => self.egress_sources6.remove(&key),
            MapKey::DnsClient(key) => self.dns_clients.remove(&key.into()),
        }
    }

    /// Reads `len` backend IDs from the `BACKEND_SLICES` map, starting at `offset`. An out-of-range index reads as ID 0
    /// instead of failing. A corrupt backend list then differs from the desired state and gets rewritten.
    fn slice(&self, offset: u32, len: u32) -> Vec<EndpointId> {
        let end = offset.saturating_add(len.min(map::BACKEND_SLICES_LEN));
        (offset..end)
            .map(|index| self.backend_slices.get(&index, 0).unwrap_or(0))
            .collect()
    }
}

/// Returns a bitmap of the node's ports that are not published and have no incoming flow. The programs record the ports
/// of egress flows in [`map::EGRESS_PORTS`].
fn unused_ports(pins: &Pins) -> Result<Vec<u64>, BpfMapError> {
    let mut bitmap = vec![u64::MAX; map::PORT_BITMAP_LEN as usize];
    let mut claim = |port| {
        let (index, bit) = map::port_bit(port);
        bitmap[index as usize] &= !bit;
    };
    for (key, _) in Hash::<PublishedKey, Frontend>::open(pins, map::PUBLISHED_PORTS)?.read_all::<Vec<_>>()? {
        claim(key.port);
    }
    // Read `FLOWS` last, because the programs move entries there from the other two maps.
    for name in [map::FLOWS_OPENING, map::REQUEST_FLOWS, map::FLOWS] {
        Hash::<FlowKey, Flow>::open(pins, name)?.walk(|key, flow| {
            let is_incoming = flow.kind != Kind::Egress as u8 && flow.direction == Direction::Forward as u8;
            if key.vni == INGRESS_VNI && is_incoming {
                claim(key.tuple.dport);
            }
            true
        })?;
    }
    Ok(bitmap)
}

fn put_all<K: Pod, V: Pod>(
    map: &impl IterableMap<K, V>,
    name: &'static str,
    entries: impl IntoIterator<Item = (K, V)>,
) -> Result<(), BpfMapError> {
    write_all(map, entries.into_iter())
        .map_err(|error| BpfMapError::new("write", name)(MapError::IoError(error)))
}

fn endpoint_key(vni: Vni, address: Ipv4Addr) -> EndpointKey {
    EndpointKey {
        vni,
        address: address.into(),
    }
}

fn published_key(address: Ipv4Addr, port: u16, protocol: Protocol) -> PublishedKey {
    let protocol = match protocol {
        Protocol::Tcp => TCP,
        Protocol::Udp => UDP,
    };
    PublishedKey {
        address: address.into(),
        port: Be16::new(port),
        protocol,
        reserved: 0,
    }
}

fn read_published(key: PublishedKey) -> FrontendKey {
    FrontendKey::Published(key.address.into(), key.port.get(), read_protocol(key))
}

fn read_protocol(key: PublishedKey) -> Protocol {
    if key.protocol == TCP {
        Protocol::Tcp
    } else {
        Protocol::Udp
    }
}
