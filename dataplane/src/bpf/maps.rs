//! The BPF maps that the daemon writes: reads them whole, and does the operations of [`crate::plan`].

use std::net::Ipv4Addr;

use aya::Pod;
use aya::maps::{Array, HashMap, IterableMap, MapData, MapError};
use mesh_abi::conntrack::{TCP, UDP};
use mesh_abi::kept::KeptAddress;
use mesh_abi::net::{
    DnsClient, Endpoint, EndpointKey, Frontend, NodeAddress, NodeConfig, Peer, PublishedKey, TaskInterface,
};
use mesh_abi::{Be16, Be32, map};

use super::pins::{BpfMapError, Pins};
use super::sys::{walk, write_all};
use crate::desired::{EndpointId, Protocol, Vni};
use crate::plan::{FrontendKey, InstalledFrontend, MapKey, MapOperation, MapState, MapValue};

type Hash<K, V> = HashMap<MapData, K, V>;

/// Open handles of the maps.
pub struct Maps {
    config: Array<MapData, NodeConfig>,
    encryption_device: Array<MapData, u32>,
    peers: Hash<Be32, Peer>,
    task_interfaces: Hash<u32, TaskInterface>,
    kept_addresses: Hash<EndpointKey, KeptAddress>,
    endpoints: Hash<EndpointKey, Endpoint>,
    endpoints_by_id: Hash<u32, Endpoint>,
    node_addresses: Hash<Be32, NodeAddress>,
    egress_sources: Hash<u32, Be32>,
    dns_clients: Hash<Be32, DnsClient>,
    vips: Hash<EndpointKey, Frontend>,
    published: Hash<PublishedKey, Frontend>,
    backend_slices: Array<MapData, u32>,
    generation: Array<MapData, u32>,
}

impl Maps {
    /// Opens the pinned maps.
    pub fn open(pins: &Pins) -> Result<Self, BpfMapError> {
        Ok(Self {
            config: pins.array(map::CONFIG)?,
            encryption_device: pins.array(map::ENCRYPTION_DEVICE)?,
            peers: pins.hash(map::PEERS)?,
            task_interfaces: pins.hash(map::TASK_INTERFACES)?,
            kept_addresses: pins.hash(map::KEPT_ADDRESSES)?,
            endpoints: pins.hash(map::ENDPOINTS)?,
            endpoints_by_id: pins.hash(map::ENDPOINTS_BY_ID)?,
            node_addresses: pins.hash(map::NODE_ADDRESSES)?,
            egress_sources: pins.hash(map::EGRESS_SOURCES)?,
            dns_clients: pins.hash(map::DNS_CLIENTS)?,
            vips: pins.hash(map::VIPS)?,
            published: pins.hash(map::PUBLISHED_PORTS)?,
            backend_slices: pins.array(map::BACKEND_SLICES)?,
            generation: pins.array(map::GENERATION)?,
        })
    }

    /// Everything that the maps hold.
    pub fn read(&self) -> Result<MapState, BpfMapError> {
        let mut state = MapState::default();
        let config = self.config.get(&0, 0).map_err(BpfMapError::new("read", map::CONFIG))?;
        if config != NodeConfig::default() {
            state.entries.insert(MapKey::Config, MapValue::Config(config));
        }
        let device =
            self.encryption_device.get(&0, 0).map_err(BpfMapError::new("read", map::ENCRYPTION_DEVICE))?;
        state
            .entries
            .extend((device != 0).then_some((MapKey::EncryptionDevice, MapValue::EncryptionDevice(device))));
        let mut plain = |entries: Vec<(MapKey, MapValue)>| state.entries.extend(entries);
        plain(all(&self.peers, map::PEERS, |key, value| (MapKey::Peer(key.into()), MapValue::Peer(value)))?);
        plain(all(&self.task_interfaces, map::TASK_INTERFACES, |key, value| {
            (MapKey::TaskInterface(key), MapValue::TaskInterface(value))
        })?);
        plain(all(&self.kept_addresses, map::KEPT_ADDRESSES, |key, value| {
            (MapKey::KeptAddress(key.vni, key.address.into()), MapValue::KeptAddress(value))
        })?);
        plain(all(&self.endpoints, map::ENDPOINTS, |key, value| {
            (MapKey::Endpoint(key.vni, key.address.into()), MapValue::Endpoint(value))
        })?);
        plain(all(&self.endpoints_by_id, map::ENDPOINTS_BY_ID, |key, value| {
            (MapKey::EndpointById(key), MapValue::Endpoint(value))
        })?);
        plain(all(&self.node_addresses, map::NODE_ADDRESSES, |key, value| {
            (MapKey::NodeAddress(key.into()), MapValue::NodeAddress(value))
        })?);
        plain(all(&self.egress_sources, map::EGRESS_SOURCES, |key, value| {
            (MapKey::EgressSource(key), MapValue::EgressSource(value.into()))
        })?);
        plain(all(&self.dns_clients, map::DNS_CLIENTS, |key, value| {
            (MapKey::DnsClient(key.into()), MapValue::DnsClient(value))
        })?);
        let vips =
            all(&self.vips, map::VIPS, |key, entry| (FrontendKey::Vip(key.vni, key.address.into()), entry))?;
        let published =
            all(&self.published, map::PUBLISHED_PORTS, |key, entry| (read_published(key), entry))?;
        for (key, entry) in vips.into_iter().chain(published) {
            let backends = self.slice(entry.offset, entry.count);
            let owners = self.slice(entry.offset.saturating_add(entry.count), entry.owners.into());
            state.frontends.insert(key, InstalledFrontend { entry, backends, owners });
        }
        Ok(state)
    }

    /// Does operations, up to the first that fails. Taking out what is gone already is no error.
    pub fn apply(&mut self, operations: &[MapOperation]) -> Result<(), BpfMapError> {
        if operations.is_empty() {
            return Ok(());
        }
        let puts_endpoint =
            |operation: &MapOperation| matches!(operation, MapOperation::Put(_, MapValue::Endpoint(_)));
        let done =
            operations.chunk_by(|one, next| puts_endpoint(one) && puts_endpoint(next)).try_for_each(|run| {
                match run {
                    [one] => self.change(one),
                    many => self.put_endpoints(many),
                }
            });
        // Whatever came of it: what the programs know of flows may have been learnt from the old entry.
        let generation = self.generation.get(&0, 0).map_err(BpfMapError::new("read", map::GENERATION))?;
        let next = generation.wrapping_add(1);
        self.generation.set(0, next, 0).map_err(BpfMapError::new("write", map::GENERATION))?;
        done
    }

    /// Endpoints are most of a large state.
    fn put_endpoints(&self, operations: &[MapOperation]) -> Result<(), BpfMapError> {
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
        put_all(&self.endpoints, map::ENDPOINTS, by_address)?;
        put_all(&self.endpoints_by_id, map::ENDPOINTS_BY_ID, by_id)
    }

    fn change(&mut self, operation: &MapOperation) -> Result<(), BpfMapError> {
        match operation {
            MapOperation::Put(key, value) => self.put(*key, *value),
            MapOperation::PutFrontend(key, frontend) => self.put_frontend(*key, frontend),
            MapOperation::DeleteFrontend(FrontendKey::Vip(vni, address)) => {
                remove(&mut self.vips, map::VIPS, &endpoint_key(*vni, *address))
            }
            MapOperation::DeleteFrontend(FrontendKey::Published(address, port, protocol)) => {
                remove(&mut self.published, map::PUBLISHED_PORTS, &published_key(*address, *port, *protocol))
            }
            MapOperation::Delete(key) => self.delete(*key),
        }
    }

    fn put(&mut self, key: MapKey, value: MapValue) -> Result<(), BpfMapError> {
        match (key, value) {
            (MapKey::Config, MapValue::Config(config)) => {
                self.config.set(0, config, 0).map_err(BpfMapError::new("write", map::CONFIG))
            }
            (MapKey::EncryptionDevice, MapValue::EncryptionDevice(ifindex)) => self
                .encryption_device
                .set(0, ifindex, 0)
                .map_err(BpfMapError::new("write", map::ENCRYPTION_DEVICE)),
            (MapKey::Peer(key), MapValue::Peer(value)) => {
                insert(&mut self.peers, map::PEERS, key.into(), value)
            }
            (MapKey::TaskInterface(key), MapValue::TaskInterface(value)) => {
                insert(&mut self.task_interfaces, map::TASK_INTERFACES, key, value)
            }
            (MapKey::KeptAddress(vni, address), MapValue::KeptAddress(value)) => {
                insert(&mut self.kept_addresses, map::KEPT_ADDRESSES, endpoint_key(vni, address), value)
            }
            (MapKey::Endpoint(vni, address), MapValue::Endpoint(value)) => {
                insert(&mut self.endpoints, map::ENDPOINTS, endpoint_key(vni, address), value)
            }
            (MapKey::EndpointById(key), MapValue::Endpoint(value)) => {
                insert(&mut self.endpoints_by_id, map::ENDPOINTS_BY_ID, key, value)
            }
            (MapKey::NodeAddress(key), MapValue::NodeAddress(value)) => {
                insert(&mut self.node_addresses, map::NODE_ADDRESSES, key.into(), value)
            }
            (MapKey::EgressSource(key), MapValue::EgressSource(value)) => {
                insert(&mut self.egress_sources, map::EGRESS_SOURCES, key, value.into())
            }
            (MapKey::DnsClient(key), MapValue::DnsClient(value)) => {
                insert(&mut self.dns_clients, map::DNS_CLIENTS, key.into(), value)
            }
            (key, value) => unreachable!("a plan never pairs {key:?} with {value:?}"),
        }
    }

    fn put_frontend(&mut self, key: FrontendKey, frontend: &InstalledFrontend) -> Result<(), BpfMapError> {
        put_all(
            &self.backend_slices,
            map::BACKEND_SLICES,
            (frontend.entry.offset..).zip(frontend.content()),
        )?;
        match key {
            FrontendKey::Vip(vni, address) => {
                insert(&mut self.vips, map::VIPS, endpoint_key(vni, address), frontend.entry)
            }
            FrontendKey::Published(address, port, protocol) => {
                let key = published_key(address, port, protocol);
                insert(&mut self.published, map::PUBLISHED_PORTS, key, frontend.entry)
            }
        }
    }

    fn delete(&mut self, key: MapKey) -> Result<(), BpfMapError> {
        match key {
            MapKey::Config => {
                let none = NodeConfig::default();
                self.config.set(0, none, 0).map_err(BpfMapError::new("write", map::CONFIG))
            }
            MapKey::EncryptionDevice => self.put(key, MapValue::EncryptionDevice(0)),
            MapKey::Peer(key) => remove(&mut self.peers, map::PEERS, &key.into()),
            MapKey::TaskInterface(key) => remove(&mut self.task_interfaces, map::TASK_INTERFACES, &key),
            MapKey::KeptAddress(vni, address) => {
                remove(&mut self.kept_addresses, map::KEPT_ADDRESSES, &endpoint_key(vni, address))
            }
            MapKey::Endpoint(vni, address) => {
                remove(&mut self.endpoints, map::ENDPOINTS, &endpoint_key(vni, address))
            }
            MapKey::EndpointById(key) => remove(&mut self.endpoints_by_id, map::ENDPOINTS_BY_ID, &key),
            MapKey::NodeAddress(key) => remove(&mut self.node_addresses, map::NODE_ADDRESSES, &key.into()),
            MapKey::EgressSource(key) => remove(&mut self.egress_sources, map::EGRESS_SOURCES, &key),
            MapKey::DnsClient(key) => remove(&mut self.dns_clients, map::DNS_CLIENTS, &key.into()),
        }
    }

    /// What a slice holds; a place beyond the array reads as no endpoint, so that a damaged entry differs from
    /// every wanted one and is written anew.
    fn slice(&self, offset: u32, len: u32) -> Vec<EndpointId> {
        let end = offset.saturating_add(len.min(map::BACKEND_SLICES_LEN));
        (offset..end).map(|place| self.backend_slices.get(&place, 0).unwrap_or(0)).collect()
    }
}

/// Every entry of a hash, as `read` makes it.
fn all<K: Pod, V: Pod, T>(
    hash: &Hash<K, V>,
    name: &'static str,
    read: impl Fn(K, V) -> T,
) -> Result<Vec<T>, BpfMapError> {
    read_all(hash, name).map(|found: Vec<_>| found.into_iter().map(|(key, value)| read(key, value)).collect())
}

/// Every entry of a hash.
pub(crate) fn read_all<K: Pod, V: Pod, C: Default + Extend<(K, V)>>(
    hash: &Hash<K, V>,
    name: &'static str,
) -> Result<C, BpfMapError> {
    let mut found = C::default();
    walk(hash, |key, value| {
        found.extend([(key, value)]);
        true
    })
    .map_err(|error| BpfMapError::new("read", name)(MapError::IoError(error)))?;
    Ok(found)
}

fn put_all<K: Pod, V: Pod>(
    map: &impl IterableMap<K, V>,
    name: &'static str,
    entries: impl IntoIterator<Item = (K, V)>,
) -> Result<(), BpfMapError> {
    write_all(map, entries.into_iter())
        .map_err(|error| BpfMapError::new("write", name)(MapError::IoError(error)))
}

pub(crate) fn insert<K: Pod, V: Pod>(
    hash: &mut Hash<K, V>,
    name: &'static str,
    key: K,
    value: V,
) -> Result<(), BpfMapError> {
    hash.insert(key, value, 0).map_err(BpfMapError::new("write", name))
}

pub(crate) fn remove<K: Pod, V: Pod>(
    hash: &mut Hash<K, V>,
    name: &'static str,
    key: &K,
) -> Result<(), BpfMapError> {
    match hash.remove(key) {
        Err(error) if !is_missing(&error) => Err(BpfMapError::new("write", name)(error)),
        _ => Ok(()),
    }
}

/// The key was not there.
pub(crate) fn is_missing(error: &MapError) -> bool {
    match error {
        MapError::KeyNotFound | MapError::ElementNotFound => true,
        MapError::SyscallError(error) => error.io_error.kind() == std::io::ErrorKind::NotFound,
        _ => false,
    }
}

fn endpoint_key(vni: Vni, address: Ipv4Addr) -> EndpointKey {
    EndpointKey { vni, address: address.into() }
}

fn published_key(address: Ipv4Addr, port: u16, protocol: Protocol) -> PublishedKey {
    let protocol = match protocol {
        Protocol::Tcp => TCP,
        Protocol::Udp => UDP,
    };
    PublishedKey { address: address.into(), port: Be16::new(port), protocol, reserved: 0 }
}

fn read_published(key: PublishedKey) -> FrontendKey {
    let protocol = if key.protocol == TCP { Protocol::Tcp } else { Protocol::Udp };
    FrontendKey::Published(key.address.into(), key.port.get(), protocol)
}
