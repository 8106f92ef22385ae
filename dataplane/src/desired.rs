//! The desired state of a node's network, which is the input to [`crate::Dataplane::apply`].
//!
//! The agent builds the state from its assignments (`control/node/agent/src/network/desired_network.rs`).
//! `meshd dataplane apply` and the tests read it from a JSON file. For example, `dataplane/src/plan/golden/web.json`
//! describes a service with a VIP, a published port, one local task and one remote task.
//!
//! ```
//! let text = include_str!("plan/golden/web.json");
//! let state: mesh_dataplane::desired::DesiredState = serde_json::from_str(text).expect("valid JSON");
//! assert!(mesh_dataplane::validate::validate(&state).is_ok());
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use ipnet::IpNet;
pub use mesh_abi::ipv6::MTU_MIN as IPV6_MTU_MIN;
use mesh_abi::ipv6::{Address, Settings, is_handle};
use mesh_abi::net::GATEWAY_ENDPOINTS;
pub use mesh_abi::proxy::{PROXY_ENDPOINT, PROXY_PORT as REQUEST_PROXY_PORT};
use mesh_policy::Policy;
use serde::{Deserialize, Serialize};

/// A 24-bit VXLAN network identifier (RFC 7348). Values from [`LOCAL_VNIS`] upwards identify node-local networks.
/// [`INGRESS_TUNNEL_VNI`] is reserved.
pub type Vni = u32;

/// ID of an endpoint. IDs that the managers allocate are unique in the cluster. A task without networks has an
/// egress-only endpoint, whose ID is unique only on its node.
pub type EndpointId = u32;

/// Returns the endpoint ID of the HTTP gateway with the given address in the gateway network.
///
/// The dataplane creates the [namespace](crate::Dataplane::gateway_netns) of a local endpoint with such an ID, and
/// ignores [`LocalEndpoint::netns`]. The service map does not count the connections that the endpoint opens.
pub fn gateway_endpoint(address: IpAddr) -> EndpointId {
    GATEWAY_ENDPOINTS
        | if let IpAddr::V4(address) = address {
            address.to_bits()
        } else {
            0
        }
}

/// First VNI of the node-local range. These VNIs do not fit in a VXLAN header, so they never leave the node.
pub const LOCAL_VNIS: Vni = 1 << 24;

/// Reserved VNI for published-port traffic between nodes.
pub const INGRESS_TUNNEL_VNI: Vni = 0x00ff_fffe;

/// Bytes that VXLAN over IPv4 adds: outer Ethernet 14, IPv4 20, UDP 8, VXLAN 8.
pub const VXLAN_OVERHEAD: u16 = 50;

/// Complete description of one node's network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredState {
    /// Settings of this node.
    pub node: LocalNode,
    /// The numbers of the other nodes ([`LocalNode::number`]). VXLAN packets from any other source are dropped.
    pub peers: BTreeSet<IpAddr>,
    /// The `peers` whose address the managers could not verify. Such an address may belong to an outside client, so it
    /// does not count as a node's until it has echoed a probe.
    #[serde(default)]
    pub unproven_peers: BTreeSet<IpAddr>,
    /// The interface and NAT addresses of all nodes, including this node. They matter for `guarded`, and an allowed
    /// DNS name does not permit the IPv6 addresses among them.
    #[serde(default)]
    pub peer_addresses: BTreeSet<IpAddr>,
    /// Peers that receive liveness probes from this node. These are the peers that run tasks to which this node may
    /// send traffic.
    #[serde(default)]
    pub probed: BTreeSet<IpAddr>,
    /// Networks by VNI.
    pub networks: BTreeMap<Vni, Network>,
    /// Network attachments of local and remote tasks. Clones of this map share structure, so two versions can be
    /// compared without visiting unchanged entries.
    pub endpoints: OrdMap<EndpointId, Endpoint>,
    /// IP addresses of stopping, removed or unreachable tasks. New TCP connections to these addresses go to another
    /// task of the same service.
    #[serde(default)]
    pub kept_addresses: Vec<KeptAddresses>,
    /// Virtual IP addresses of services.
    pub vips: Vec<Vip>,
    /// Published ports, which clients reach at the addresses of the node's external interfaces (uplinks).
    pub published: Vec<PublishedPort>,
    /// Published ports on other nodes that local tasks may not use.
    #[serde(default)]
    pub guarded: Vec<GuardedPort>,
    /// Whether the [request proxy's namespace](crate::Dataplane::request_proxy_netns) exists. Without it, the kernel
    /// balances all connections.
    #[serde(default)]
    pub request_proxy: bool,
}

impl DesiredState {
    /// Returns whether this node has a [gateway endpoint](gateway_endpoint).
    pub fn has_gateway(&self) -> bool {
        self.local_gateway().is_some()
    }

    fn local_gateway(&self) -> Option<EndpointId> {
        let mut gateways = self.endpoints.range(GATEWAY_ENDPOINTS..);
        gateways
            .find(|(_, it)| matches!(it.location, Location::Local(_)))
            .map(|(id, _)| *id)
    }

    /// Sets the namespace of this node's gateway endpoint, if there is one.
    pub(crate) fn set_gateway_netns(&mut self, netns: PathBuf) {
        if let Some(Endpoint {
            location: Location::Local(local),
            ..
        }) = self.local_gateway().and_then(|id| self.endpoints.get_mut(&id))
        {
            local.netns = netns;
        }
    }

    /// Returns the VNI, address and settings of each IPv4 endpoint on this node.
    pub(crate) fn local_endpoints(&self) -> impl Iterator<Item = (Vni, Ipv4Addr, &LocalEndpoint)> {
        self.endpoints
            .values()
            .filter_map(|endpoint| match (&endpoint.location, endpoint.address) {
                (Location::Local(local), IpAddr::V4(address)) => Some((endpoint.vni, address, local)),
                _ => None,
            })
    }

    /// Returns the IPv6 address of the endpoint `id`, if it is on this node and gets one.
    pub fn ipv6_address(&self, id: EndpointId) -> Option<Ipv6Addr> {
        let (seed, endpoint) = (self.node.ipv6?, self.endpoints.get(&id)?);
        let (Location::Local(local), IpAddr::V4(address)) = (&endpoint.location, endpoint.address) else {
            return None;
        };
        let network = self.networks.get(&endpoint.vni)?;
        let is_possible = !network.internal && network.mtu >= IPV6_MTU_MIN;
        (local.accepts_ipv6 && (local.default_route || local.replies.is_some()) && is_possible)
            .then(|| ipv6_address(seed, address))
    }

    /// Sorts `vips`, `published` and `kept_addresses` by service name, which makes comparing two states fast.
    pub fn sort(&mut self) {
        self.vips.sort_by(|a, b| a.service.cmp(&b.service));
        self.published.sort_by(|a, b| a.service.cmp(&b.service));
        self.guarded
            .sort_by(|a, b| a.policy.service.cmp(&b.policy.service));
        self.kept_addresses.sort_by(|a, b| a.service.cmp(&b.service));
    }

    /// Applies a change to some of the services in this state, and sorts the result.
    ///
    /// `old` and `new` are partial states that contain only the changed services, before and after the change. Other
    /// services keep their VIPs, published ports, `kept_addresses` and endpoints. All remaining fields are taken from
    /// `new`.
    pub fn replace_part(&mut self, old: &Self, new: Self) {
        let mut rest = std::mem::replace(self, new);
        for difference in old.endpoints.diff(&self.endpoints) {
            match difference {
                DiffItem::Add(id, new) | DiffItem::Update { new: (id, new), .. } => {
                    rest.endpoints.insert(*id, new.clone())
                }
                DiffItem::Remove(id, _) => rest.endpoints.remove(id),
            };
        }
        self.endpoints = rest.endpoints;
        extend_except_replaced(&mut self.vips, rest.vips, &old.vips, |it| &it.service);
        extend_except_replaced(&mut self.published, rest.published, &old.published, |it| {
            &it.service
        });
        extend_except_replaced(&mut self.guarded, rest.guarded, &old.guarded, |it| {
            &it.policy.service
        });
        extend_except_replaced(
            &mut self.kept_addresses,
            rest.kept_addresses,
            &old.kept_addresses,
            |it| &it.service,
        );
        self.sort();
    }
}

/// Appends the elements of `all` to `entries`, except for elements whose service also occurs in `replaced`. The
/// callback `service` returns the name of the service that an element belongs to.
fn extend_except_replaced<T>(entries: &mut Vec<T>, all: Vec<T>, replaced: &[T], service: fn(&T) -> &String) {
    let replaced: BTreeSet<_> = replaced.iter().map(service).collect();
    entries.extend(all.into_iter().filter(|entry| !replaced.contains(service(entry))));
}

/// Network settings of the local node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalNode {
    /// Local IP address of the VXLAN tunnels. It must be assigned to one of the interfaces in `uplinks`.
    pub data_path_addr: IpAddr,
    /// UDP port of the VXLAN overlay. It is the same on every node.
    pub data_path_port: u16,
    /// Names of the host interfaces through which clients and peers are reached.
    pub uplinks: Vec<String>,
    /// How a reply from a published port is routed back to the client.
    pub ingress_reply: IngressReply,
    /// Whether egress from tasks to cloud metadata addresses is rejected.
    #[serde(default)]
    pub block_metadata: bool,
    /// The number that the managers have assigned to a node that only the encrypted tunnel can reach. If
    /// `data_path_addr` has the same value, the node has no IPv4 address and the dataplane adds the number to `lo`.
    #[serde(default)]
    pub assigned_number: Option<IpAddr>,
    #[serde(default)]
    pub encryption: Encryption,
    /// The cluster's secret from which the [IPv6 settings](Self::ipv6_settings) are derived, or `None` if IPv6 is off.
    #[serde(default)]
    pub ipv6: Option<[u8; 24]>,
}

impl LocalNode {
    /// Returns the tasks' IPv6 prefix and the key of the handles. Both are zero if IPv6 is off.
    pub fn ipv6_settings(&self) -> Settings {
        self.ipv6.map_or_default(Settings::new)
    }

    /// Returns the form in which the maps hold `address`, or `None` if it has none.
    pub(crate) fn short_form(&self, address: IpAddr) -> Option<Ipv4Addr> {
        let short = self.ipv6_settings().short_form(address);
        (address.is_ipv4() != is_handle(short.into()) && (address.is_ipv4() || self.ipv6.is_some()))
            .then_some(short)
    }

    /// Returns the value by which other nodes and the eBPF programs identify this node.
    pub fn number(&self) -> IpAddr {
        self.assigned_number.unwrap_or(self.data_path_addr)
    }
}

/// The extent to which a node encrypts its traffic with other nodes. Each level includes the previous level.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Encryption {
    /// The node has no TAP device for encryption ([`crate::open_encryption_device`]).
    #[default]
    Unused,
    /// The node accepts encrypted packets, and encrypts the traffic of [`Endpoint::encrypted`] endpoints.
    Selective,
    /// The node encrypts everything that it sends.
    Sent,
    /// The node drops VXLAN packets.
    Required,
}

/// Route that a reply from a published port takes to the client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum IngressReply {
    /// The reply returns through the node that received the client's request.
    #[default]
    Through,
    /// The backend's node sends the reply directly to the client (direct server return). The reply's source address is
    /// that of the node that received the request.
    Direct,
}

/// An overlay or node-local network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// Name of the network, shown in VIP listings.
    #[serde(default)]
    pub name: String,
    pub subnet: IpNet,
    /// Gateway address. No interface has this address; the eBPF programs answer on its behalf. They also use it as the
    /// source address of hairpin flows, in which a task is load balanced to itself.
    pub gateway: IpAddr,
    /// MTU of the tasks' interfaces, in bytes.
    pub mtu: u16,
    /// Whether egress is disabled. Tasks get no default route, and packets to destinations outside the network are
    /// rejected.
    pub internal: bool,
    /// Whether this is the ingress network. It carries only published-port traffic, so its tasks cannot reach each
    /// other by address.
    #[serde(default)]
    pub ingress: bool,
}

/// A task's attachment to one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub vni: Vni,
    /// The task's address in the network.
    pub address: IpAddr,
    pub location: Location,
    /// Relative share of new flows among the backends of a VIP or published port. 0 is treated as 1.
    #[serde(default)]
    pub weight: u64,
    /// Name of the task's service, by which the network policy of other services identifies the task. `None` for a
    /// standalone container.
    #[serde(default)]
    pub service: Option<String>,
    /// The service's spec version when the task was created. Traffic is counted separately for each version.
    #[serde(default)]
    pub version: u64,
    /// Name of the task, shown in flow listings.
    #[serde(default)]
    pub task: String,
    /// Whether the endpoint's traffic between nodes is dropped rather than sent or accepted in plaintext.
    #[serde(default)]
    pub encrypted: bool,
}

impl Endpoint {
    /// Returns the number by which the service map's counters identify the endpoint's service and version.
    pub(crate) fn workload(&self) -> u64 {
        mesh_abi::edge::workload(self.service.as_deref().unwrap_or_default(), self.version)
    }
}

/// The node on which an endpoint runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Location {
    /// On this node. The dataplane creates and configures the endpoint's veth pair.
    Local(LocalEndpoint),
    /// The endpoint runs on the node with this number.
    Remote(IpAddr),
}

/// Interface settings for an endpoint on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the flags are independent of each other"
)]
pub struct LocalEndpoint {
    /// Path at which the container runtime has bind-mounted the task's network namespace.
    pub netns: PathBuf,
    /// Interface name inside the namespace, such as `eth0`.
    pub ifname: String,
    /// Whether the task's default route uses this interface and the network's gateway.
    pub default_route: bool,
    /// Set if the interface carries the traffic of published ports, although another one has the default route.
    #[serde(default)]
    pub replies: Option<Replies>,
    /// Whether the task is exempt from [`LocalNode::block_metadata`].
    #[serde(default)]
    pub may_use_metadata: bool,
    /// Source address that the node's DNS server sees on this task's queries, and by which it identifies the task. The
    /// address is in 198.18.0.0/15 and unique on the node.
    ///
    /// Exactly one endpoint of each task has this field set. That endpoint gets the route to [`DNS_SERVER`].
    pub dns_client: Option<Ipv4Addr>,
    /// Network policy of the task's service, if it has one.
    #[serde(default)]
    pub policy: Option<Policy>,
    /// Whether the task accepts an IPv6 address. It gets one on each interface that leads outside, if IPv6 is on and
    /// the network's MTU is at least 1280.
    #[serde(default)]
    pub accepts_ipv6: bool,
    /// Whether the task receives the packets of IPv6 clients as IPv4.
    #[serde(default)]
    pub is_translated: bool,
}

/// The packets that leave a task through an interface without the default route: those with the interface's address, and
/// those from some UDP ports. A UDP server that listens on all addresses would otherwise reply from another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replies {
    /// The lowest and the highest of the UDP ports.
    pub udp_ports: Option<(u16, u16)>,
}

/// Source ports of the request proxy's connections, which are below a task's default ephemeral ports. A connection that
/// collides with one of its caller's gets another port.
pub const REQUEST_PROXY_SOURCE_PORTS: RangeInclusive<u16> = 5_000..=32_767;

/// Address to which tasks send DNS queries.
pub const DNS_SERVER: Ipv4Addr = Ipv4Addr::new(169, 254, 53, 53);

/// Source address of a task's connections to its own node, including the node's published ports.
pub const TASK_CLIENT: Ipv4Addr = Ipv4Addr::from_bits(mesh_abi::addressing::TASK_CLIENT.get());

/// Returns the IPv6 address of the task, or of [`TASK_CLIENT`], that has the IPv4 `address`. `seed` is [`LocalNode::ipv6`].
pub fn ipv6_address(seed: [u8; 24], address: Ipv4Addr) -> Ipv6Addr {
    Settings::new(seed).task_address(address.into()).into()
}

/// Returns whether [`LocalNode::block_metadata`] blocks this destination.
pub fn is_cloud_metadata(address: IpAddr, port: u16) -> bool {
    let judged = match address {
        IpAddr::V4(address) => Some(address.into()),
        IpAddr::V6(address) => Address::from(address).restricted_as(),
    };
    judged.is_some_and(|address| mesh_abi::addressing::is_cloud_metadata(address, port))
}

/// Transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Protocol {
    Tcp,
    Udp,
}

/// Load balancing settings, which determine the backend of a new flow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Balancing {
    /// Load balancing algorithm, or `None` for the default. By default, VIPs use round robin. Published ports hash UDP
    /// flows, and use round robin for TCP until the connection rate is high enough to switch to hashing.
    pub method: Option<Method>,
    /// Whether session affinity is enabled. With affinity, new flows from a client IP address go to the backend that
    /// was last selected for that address. If `method` is `None`, the first backend is selected by a hash of the
    /// client's address.
    pub affinity: bool,
}

/// Load balancing algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Method {
    /// Uses each backend in turn.
    RoundRobin,
    /// Uses a consistent hash of the flow.
    Maglev,
    /// Picks two candidate backends for each new flow, and uses the one with fewer connections.
    LeastConnections,
}

/// A virtual IP address (VIP). Flows to any port of this address are balanced across the backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vip {
    pub vni: Vni,
    pub address: IpAddr,
    /// Service name, shown in VIP and flow listings.
    pub service: String,
    /// Endpoints that accept new flows. If this is empty, new flows are rejected with a TCP RST or an ICMP error.
    pub backends: BTreeSet<EndpointId>,
    #[serde(default)]
    pub balancing: Balancing,
    #[serde(default)]
    pub proxied: Option<Proxied>,
    #[serde(default)]
    pub hold: Option<Hold>,
}

/// A period in which new flows to a VIP are dropped instead of refused, so that their clients try again. It does not
/// apply to the tasks of the VIP's own service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The end of the period, in `CLOCK_MONOTONIC` nanoseconds.
    pub until: u64,
    /// The same policy as in [`Proxied::policy`]. A denied caller is refused at once.
    pub policy: Option<Policy>,
}

/// The TCP ports of a VIP whose new connections go to the request proxy while it listens. The proxy may connect to
/// these ports of every endpoint of the VIP's service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proxied {
    pub ports: BTreeSet<u16>,
    /// Network policy of the service, with all rules of `mesh.allow` and `mesh.clients`.
    pub policy: Option<Policy>,
}

/// IP addresses of a service's former tasks in one network. New TCP connections to these addresses go to the service's
/// current tasks, so proxies that cache task addresses keep working.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptAddresses {
    pub vni: Vni,
    /// Service name, shown in flow listings.
    pub service: String,
    /// The backends to which a new connection is redirected if its destination address is in `given_up`.
    pub leads_to: KeptFor,
    /// Addresses of tasks that are stopping, gone or unreachable. New TCP connections to these addresses are load
    /// balanced. All other packets go to the endpoint that still has the address, if any.
    pub given_up: BTreeSet<IpAddr>,
    /// Addresses of the service's tasks on this node. The dataplane rejects a connection from one of these tasks to a
    /// former task of the service (see `given_up`). Clustered software can thus notice that a peer has died.
    pub members: BTreeSet<IpAddr>,
}

/// The backends that take over when a client opens a connection to the IP address of a service's former task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeptFor {
    /// The backends of the given VIP. The VIP is in the same network as the former tasks' addresses.
    Vip(IpAddr),
    /// The IDs of the backend endpoints. This variant is used for a service without a VIP.
    Backends(BTreeSet<EndpointId>),
}

/// A port on this node's external interfaces (uplinks) whose traffic is balanced across a service's tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// Port that clients use.
    pub published: NonZeroU16,
    /// Port that the backends listen on.
    pub target: NonZeroU16,
    pub protocol: Protocol,
    /// Service name, shown in flow listings.
    pub service: String,
    /// Endpoints in the ingress network that accept new flows. If this is empty, new flows are rejected with a TCP RST
    /// or an ICMP error.
    pub backends: BTreeSet<EndpointId>,
    #[serde(default)]
    pub balancing: Balancing,
    /// The service's endpoints in the ingress network that get no new flows from this node. Their tasks may be
    /// starting, unhealthy or stopping, for example. Other nodes may still forward requests to these endpoints.
    #[serde(default)]
    pub inactive: BTreeSet<EndpointId>,
    /// Whether only host processes that connect to 127.0.0.1 can reach the port.
    #[serde(default)]
    pub loopback_only: bool,
    /// Network policy of the service, if it restricts which clients may connect. Only the `mesh.clients` rules and
    /// the presence of `mesh.allow` are needed here.
    #[serde(default)]
    pub policy: Option<Policy>,
    /// The end of a [`Hold`] of this port, in `CLOCK_MONOTONIC` nanoseconds.
    #[serde(default)]
    pub hold_until: Option<u64>,
}

/// A port that a service with `mesh.allow` publishes on other nodes. The caller's node must refuse its tasks there,
/// because the receiving node cannot always tell them from outside clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardedPort {
    pub published: NonZeroU16,
    pub protocol: Protocol,
    /// The addresses of the nodes that publish the port in host mode, or `None` if every node publishes it.
    pub addresses: Option<BTreeSet<IpAddr>>,
    /// The same part of the service's policy as in [`PublishedPort::policy`].
    pub policy: Policy,
}
