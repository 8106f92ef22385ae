//! Computes the desired contents of the BPF maps from the desired state and the host's interfaces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::Ipv4Net;
use mesh_abi::balancing;
use mesh_abi::balancing::{ENCRYPTED_ONLY, LOOPBACK_ONLY};
use mesh_abi::net::{
    BLOCK_METADATA, DRAINING, DnsClient, EGRESS, ENCRYPTED, Endpoint, HAS_IPV6, HOST_TUNNELS,
    MAY_USE_METADATA, NodeAddress, NodeConfig, OFF_LINK, PUBLISHED_ONLY, Peer, REFUSE_PLAINTEXT,
    REPLY_DIRECT, SHARED, TRANSLATED, TaskInterface, UNPROVEN, XDP_TESTED,
};
use mesh_abi::policy::peer_key;
use mesh_abi::{Be16, Be32};
use mesh_policy::service_key;

use super::maps::{FrontendKey, MapKey, MapValue};
use super::service_numbers::ServiceNumbers;
use super::{guarded_ports, kept_addresses};
use crate::desired::{
    self, Balancing, DesiredState, Encryption, EndpointId, IngressReply, LocalEndpoint, Location, Method,
    Network, Protocol, PublishedPort,
};
use crate::interface_names;
use crate::mtu::overlay_mtu;

/// Desired settings and backends of a frontend (a VIP or published port).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredFrontend {
    /// Number that identifies the service in the BPF maps, assigned by [`ServiceNumbers`].
    pub service: u32,
    /// Backend port for a published port, or 0 for a VIP.
    pub target_port: u16,
    /// Backends that accept new flows, in round-robin order.
    pub backends: Vec<EndpointId>,
    /// Load-balancing weight of each backend, in the order of `backends`.
    pub weights: Vec<u64>,
    /// One endpoint ID for each other node that runs a task behind this published port. If a TCP segment matches no
    /// known connection, the eBPF programs query these nodes to find the connection's backend. See
    /// [`mesh_abi::net::Frontend::owners`].
    pub owners: Vec<EndpointId>,
    /// Load-balancing flags of this VIP or published port. They are defined in [`mesh_abi::balancing`].
    pub flags: u16,
    /// ID of the network policy that restricts the clients of a published port or the callers of a held VIP, or 0.
    pub policy: u64,
    /// See [`mesh_abi::net::Frontend::hold_until`].
    pub hold_until: u64,
}

/// Desired contents of the BPF maps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredMaps {
    /// Map entries other than VIPs and published ports.
    pub entries: BTreeMap<MapKey, MapValue>,
    /// VIPs and published ports.
    pub frontends: BTreeMap<FrontendKey, DesiredFrontend>,
}

/// Current properties of an uplink interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uplink {
    pub ifindex: u32,
    pub mac: [u8; 6],
    pub mtu: u16,
    pub addresses: BTreeSet<Ipv4Addr>,
    /// The IPv6 addresses that serve published ports. The first is the best source address for egress traffic.
    pub ipv6_addresses: Vec<Ipv6Addr>,
    /// Subnets of the interface's IPv4 addresses.
    pub subnets: BTreeSet<Ipv4Net>,
    /// Whether packets on the interface have no Ethernet header, as on a VPN interface.
    pub is_raw_ip: bool,
}

impl Uplink {
    /// Returns the source address for egress traffic on this uplink. This is `data_path_addr` if the uplink has that
    /// address, and otherwise the uplink's lowest address.
    fn source(&self, data_path_addr: Ipv4Addr) -> Option<Ipv4Addr> {
        self.addresses
            .get(&data_path_addr)
            .or_else(|| self.addresses.first())
            .copied()
    }
}

/// Properties of the host's interfaces that the BPF maps depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostInterfaces {
    /// Uplinks by name.
    pub uplinks: BTreeMap<String, Uplink>,
    /// Indexes of all interfaces by name.
    pub indexes: BTreeMap<String, u32>,
    /// The addresses of `local` routes, with their interface indexes. They serve published ports, but not egress.
    pub routed_addresses: BTreeMap<Ipv4Addr, u32>,
    /// Index of the interface that has passed the XDP self-test.
    pub xdp_tested: Option<u32>,
    /// Whether the node has any IPsec policy.
    pub has_ipsec: bool,
    /// Whether the kernel was built or booted without IPv6.
    pub lacks_ipv6: bool,
    /// Overlay MTU for each peer whose path MTU is lower than the uplink's MTU.
    pub tunnel_mtus: BTreeMap<Ipv4Addr, u32>,
}

impl HostInterfaces {
    /// Returns the index of an interface, or 0 if it does not exist.
    fn index(&self, name: &str) -> u32 {
        self.indexes.get(name).copied().unwrap_or(0)
    }

    /// Returns the uplink that has `address`.
    pub fn uplink_of(&self, address: Ipv4Addr) -> Option<&Uplink> {
        self.uplinks
            .values()
            .find(|uplink| uplink.addresses.contains(&address))
    }
}

impl DesiredMaps {
    /// Computes the map contents for `state`. A local endpoint whose interface does not exist is omitted from the
    /// endpoint maps and backend lists, so that it receives no traffic.
    ///
    /// [`super::update_maps`] turns the result into map operations.
    pub fn new(state: &DesiredState, interfaces: &HostInterfaces, services: &ServiceNumbers) -> Self {
        let mut maps = Self::default();
        maps.node(state, interfaces);
        let publishing: BTreeMap<EndpointId, u32> = state
            .published
            .iter()
            .flat_map(|port| {
                let service = services.number(&port.service);
                port.backends
                    .iter()
                    .chain(&port.inactive)
                    .map(move |id| (*id, service))
            })
            .collect();
        let of_vips = state.vips.iter().flat_map(|vip| &vip.backends);
        let of_ports = state.published.iter().flat_map(|port| &port.backends);
        let of_kept = kept_addresses::frontends(state, services).flat_map(|(_, _, backends)| backends);
        let serving: BTreeSet<EndpointId> = of_vips.chain(of_ports).chain(of_kept).copied().collect();
        for (id, endpoint) in &state.endpoints {
            let flags = if serving.contains(id) { 0 } else { DRAINING }
                | if state.networks.get(&endpoint.vni).is_some_and(|it| it.ingress) {
                    PUBLISHED_ONLY
                } else {
                    0
                }
                | if endpoint.encrypted { ENCRYPTED } else { 0 }
                | publishing
                    .get(id)
                    .map_or(0, |service| Endpoint::publishes(*service));
            maps.endpoint(state, interfaces, services, (*id, flags), endpoint);
        }
        maps.entries.extend(kept_addresses::entries(state, services));
        for (key, service, backends) in kept_addresses::frontends(state, services) {
            maps.frontends
                .insert(key, maps.frontend(state, backends, service, Balancing::default()));
        }
        for vip in &state.vips {
            let IpAddr::V4(address) = vip.address else {
                continue;
            };
            let mut frontend =
                maps.frontend(state, &vip.backends, services.number(&vip.service), vip.balancing);
            frontend.flags |= if vip.proxied.is_some() {
                balancing::PROXIED
            } else {
                0
            };
            if let Some(hold) = &vip.hold {
                frontend.hold_until = hold.until;
                frontend.policy = hold.policy.as_ref().map_or(0, |policy| policy.id);
            }
            maps.frontends
                .insert(FrontendKey::Vip(vip.vni, address), frontend);
        }
        let IpAddr::V4(address) = state.node.number() else {
            return maps;
        };
        for port in &state.published {
            let frontend = maps.frontend(
                state,
                &port.backends,
                services.number(&port.service),
                port.balancing,
            );
            let tasks = port
                .backends
                .iter()
                .chain(&port.inactive)
                .filter_map(|id| state.endpoints.get(id));
            let is_encrypted = tasks.map(|task| task.encrypted).min() == Some(true);
            let flags = frontend.flags
                | if is_encrypted { ENCRYPTED_ONLY } else { 0 }
                | if port.loopback_only { LOOPBACK_ONLY } else { 0 };
            let frontend = DesiredFrontend {
                flags,
                target_port: port.target.get(),
                owners: owners(state, port),
                policy: port.policy.as_ref().map_or(0, |policy| policy.id),
                hold_until: port.hold_until.unwrap_or(0),
                ..frontend
            };
            maps.frontends.insert(
                FrontendKey::Published(address, port.published.get(), port.protocol),
                frontend,
            );
        }

        maps
    }

    fn node(&mut self, state: &DesiredState, interfaces: &HostInterfaces) {
        let (IpAddr::V4(data_path_addr), IpAddr::V4(number)) =
            (state.node.data_path_addr, state.node.number())
        else {
            return;
        };
        let uplink = interfaces.uplink_of(data_path_addr);
        let config = NodeConfig {
            data_path_addr: number.into(),
            vxlan_ifindex: interfaces.index(interface_names::OVERLAY),
            dns_ifindex: interfaces.index(interface_names::DNS),
            uplink_ifindex: uplink.map_or(0, |uplink| uplink.ifindex),
            tunnel_mtu: uplink.map_or(0, |uplink| overlay_mtu(uplink.mtu)).into(),
            flags: if state.node.ingress_reply == IngressReply::Direct {
                REPLY_DIRECT
            } else {
                0
            } | if interfaces.has_ipsec { HOST_TUNNELS } else { 0 }
                | if uplink.is_some_and(|it| interfaces.xdp_tested == Some(it.ifindex)) {
                    XDP_TESTED
                } else {
                    0
                }
                | if state.node.block_metadata {
                    BLOCK_METADATA
                } else {
                    0
                }
                | if state.node.encryption >= Encryption::Sent {
                    ENCRYPTED
                } else {
                    0
                }
                | if state.node.encryption == Encryption::Required {
                    REFUSE_PLAINTEXT
                } else {
                    0
                },
            data_path_port: Be16::new(state.node.data_path_port),
            reserved: 0,
            ipv6: state.node.ipv6_settings(),
        };
        self.entries.insert(MapKey::Config, MapValue::Config(config));
        let device = interfaces.index(interface_names::ENCRYPTION);
        if device != 0 && state.node.encryption != Encryption::Unused {
            self.entries
                .insert(MapKey::EncryptionDevice, MapValue::EncryptionDevice(device));
        }
        let host = interfaces.index(interface_names::HOST);
        self.entries
            .extend((host != 0).then_some((MapKey::HostDevice, MapValue::HostDevice(host))));
        self.entries.extend(guarded_ports::entries(state));
        for peer in &state.peers {
            if let IpAddr::V4(peer) = peer {
                let on_link = number == data_path_addr
                    && uplink.is_some_and(|uplink| uplink.subnets.iter().any(|net| net.contains(peer)));
                let tunnel_mtu = interfaces
                    .tunnel_mtus
                    .get(peer)
                    .map_or(0, |mtu| config.tunnel_mtu.min(*mtu));
                let is_unproven = state.unproven_peers.contains(&IpAddr::V4(*peer));
                let flags = if on_link { 0 } else { OFF_LINK } | if is_unproven { UNPROVEN } else { 0 };
                let entry = Peer { tunnel_mtu, flags };
                self.entries.insert(MapKey::Peer(*peer), MapValue::Peer(entry));
            }
        }
        if number != data_path_addr {
            let entry = NodeAddress {
                ifindex: config.uplink_ifindex,
                ..NodeAddress::default()
            };
            self.entries
                .insert(MapKey::NodeAddress(number), MapValue::NodeAddress(entry));
        }
        for uplink in interfaces.uplinks.values() {
            if let Some(source) = uplink.source(data_path_addr) {
                self.entries.insert(
                    MapKey::EgressSource(uplink.ifindex),
                    MapValue::EgressSource(source),
                );
            }
            let routed = interfaces.routed_addresses.iter().filter_map(|(address, index)| {
                (*index == uplink.ifindex && interfaces.uplink_of(*address).is_none()).then_some(address)
            });
            if let Some(source) = uplink
                .ipv6_addresses
                .first()
                .filter(|_| state.node.ipv6.is_some())
            {
                self.entries.insert(
                    MapKey::EgressSource6(uplink.ifindex),
                    MapValue::EgressSource6(*source),
                );
            }
            let handles = uplink
                .ipv6_addresses
                .iter()
                .filter_map(|it| state.node.short_form((*it).into()));
            for address in uplink.addresses.iter().chain(routed).copied().chain(handles) {
                // Any address but the data path address can be a floating address. Behind NAT, even that address can
                // be the number of a node at another site.
                let is_shared = address != data_path_addr || state.peers.contains(&address.into());
                let flags = if is_shared { SHARED } else { 0 };
                let entry = NodeAddress {
                    ifindex: uplink.ifindex,
                    mac: uplink.mac,
                    flags,
                };
                self.entries
                    .insert(MapKey::NodeAddress(address), MapValue::NodeAddress(entry));
            }
        }
    }

    fn endpoint(
        &mut self,
        state: &DesiredState,
        interfaces: &HostInterfaces,
        services: &ServiceNumbers,
        (id, flags): (EndpointId, u32),
        endpoint: &desired::Endpoint,
    ) {
        let IpAddr::V4(address) = endpoint.address else {
            return;
        };
        let service = endpoint
            .service
            .as_deref()
            .map_or_default(|name| peer_key(&service_key(name)));
        let mut entry = Endpoint {
            id,
            vni: endpoint.vni,
            address: address.into(),
            flags,
            service,
            workload: endpoint.workload(),
            ..Endpoint::default()
        };
        match &endpoint.location {
            Location::Remote(IpAddr::V4(node)) => entry.node = (*node).into(),
            Location::Remote(IpAddr::V6(_)) => return,
            Location::Local(local) => {
                let Some(network) = state.networks.get(&endpoint.vni) else {
                    return;
                };
                entry.ifindex = interfaces.index(&interface_names::host_side(id));
                if entry.ifindex == 0 {
                    return;
                }
                entry.policy = local.policy.as_ref().map_or(0, |policy| policy.id);
                entry.flags |= state
                    .ipv6_address(id)
                    .filter(|_| !interfaces.lacks_ipv6)
                    .map_or(0, |_| HAS_IPV6)
                    | if local.is_translated && state.node.ipv6.is_some() {
                        TRANSLATED
                    } else {
                        0
                    };
                let service = endpoint.service.as_ref().map_or(0, |name| services.number(name));
                self.task_interface(&entry, service, local, network);
            }
        }
        self.entries
            .insert(MapKey::Endpoint(endpoint.vni, address), MapValue::Endpoint(entry));
        self.entries
            .insert(MapKey::EndpointById(id), MapValue::Endpoint(entry));
    }

    fn task_interface(
        &mut self,
        endpoint: &Endpoint,
        service: u32,
        local: &LocalEndpoint,
        network: &Network,
    ) {
        let IpAddr::V4(gateway) = network.gateway else {
            return;
        };
        let IpAddr::V4(mask) = network.subnet.netmask() else {
            return;
        };
        let interface = TaskInterface {
            vni: endpoint.vni,
            address: endpoint.address,
            gateway: gateway.into(),
            mask: mask.into(),
            dns_client: local.dns_client.map_or(Be32::ZERO, Be32::from),
            endpoint: endpoint.id,
            mtu: network.mtu.into(),
            flags: if network.internal { 0 } else { EGRESS }
                | if local.may_use_metadata {
                    MAY_USE_METADATA
                } else {
                    0
                }
                | endpoint.flags & (ENCRYPTED | TRANSLATED),
            policy: endpoint.policy,
            service,
            reserved: 0,
        };
        self.entries.insert(
            MapKey::TaskInterface(endpoint.ifindex),
            MapValue::TaskInterface(interface),
        );
        if let Some(client) = local.dns_client {
            let client_entry = DnsClient {
                ifindex: endpoint.ifindex,
                address: endpoint.address,
            };
            self.entries
                .insert(MapKey::DnsClient(client), MapValue::DnsClient(client_entry));
        }
    }

    fn frontend(
        &self,
        state: &DesiredState,
        backends: &BTreeSet<EndpointId>,
        service: u32,
        balancing: Balancing,
    ) -> DesiredFrontend {
        let known = |id: &&EndpointId| self.entries.contains_key(&MapKey::EndpointById(**id));
        let weighed = |id: &EndpointId| Some((*id, state.endpoints.get(id)?.weight));
        let (backends, weights) = backends.iter().filter(known).filter_map(weighed).unzip();
        DesiredFrontend {
            service,
            target_port: 0,
            backends,
            weights,
            owners: Vec::new(),
            flags: flags(balancing),
            policy: 0,
            hold_until: 0,
        }
    }
}

fn flags(Balancing { method, affinity }: Balancing) -> u16 {
    let method = match method.or(affinity.then_some(Method::Maglev)) {
        None => 0,
        Some(Method::RoundRobin) => balancing::ROUND_ROBIN,
        Some(Method::Maglev) => balancing::HASH,
        Some(Method::LeastConnections) => balancing::LEAST,
    };
    method | if affinity { balancing::AFFINITY } else { 0 }
}

/// Returns one endpoint ID for each other node that runs a backend of `port`. The list is empty for a UDP port.
///
/// If a TCP segment matches no known connection, the eBPF programs query these nodes one by one to find the
/// connection's backend. Nodes without an active backend come last, because they may be unreachable and would stall the
/// search.
fn owners(state: &DesiredState, port: &PublishedPort) -> Vec<EndpointId> {
    let tasks = port
        .inactive
        .iter()
        .chain(&port.backends)
        .filter(|_| port.protocol == Protocol::Tcp);
    let by_node = tasks.filter_map(|id| match state.endpoints.get(id)?.location {
        Location::Remote(node) => Some((node, *id)),
        Location::Local(_) => None,
    });
    let mut owners: Vec<_> = by_node
        .collect::<BTreeMap<_, _>>()
        .into_values()
        .take(u16::MAX.into())
        .collect();
    owners.sort_by_key(|id| !port.backends.contains(id));
    owners
}
