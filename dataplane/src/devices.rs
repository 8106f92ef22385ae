//! Reads the node's network interfaces over netlink, and applies the device operations computed by [`crate::plan`].
//! This module creates the tasks' veth pairs, the VXLAN and TAP devices, and the DNS namespace.

mod ipv6;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use ipnet::{IpNet, Ipv4Net};
use mesh_abi::addressing::{DOCKER_DNS_SERVER, HOST_DEVICE_MAC, TASK_CLIENT};
use mesh_abi::net::GATEWAY_ENDPOINTS;
use mesh_abi::proxy::{FRONTEND_ALIASES, OUTBOUND_ALIASES, PROXY_ENDPOINT};

pub(crate) use self::ipv6::lacks_ipv6;
use crate::bpf::sys;
use crate::desired::{
    DNS_SERVER, DesiredState, EndpointId, LocalEndpoint, LocalNode, Location, REQUEST_PROXY_SOURCE_PORTS,
    ipv6_address,
};
use crate::interface_names;
use crate::netlink::{Link, LinkKind, Mac, Netlink, NetlinkError, Route, Veth, VethEnd, Vxlan};
use crate::netns::Netns;
use crate::plan::{DeviceState, EndpointDevice, OverlayDevice};
use crate::sysctl::{self, SysctlError};

/// Default gateway of the DNS server's network namespace. No interface has this address. It exists only as a permanent
/// neighbour entry, and an eBPF program handles the frames sent to it.
const DNS_ROUTER: Ipv4Addr = Ipv4Addr::new(169, 254, 53, 54);

/// MTU in bytes of the veth pair that connects the node to the DNS server's network namespace. DNS responses over UDP
/// are limited to 1,232 bytes, so they fit this MTU without fragmentation.
const DNS_MTU: u32 = 1280;

/// MTU in bytes of the veth pair between the node and its tasks. This is the maximum for a veth, because the MTUs of
/// the tasks' interfaces already limit the packet size.
const HOST_MTU: u32 = 65_535;

/// Maximum MTU of a TAP device.
const TAP_MTU: u32 = 65_521;

/// Error from creating, configuring, reading or deleting a network interface.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    #[error(transparent)]
    Netns(#[from] crate::netns::NetnsError),
    #[error(transparent)]
    Sysctl(#[from] SysctlError),
    /// The TAP device for encrypted traffic could not be opened.
    #[error("cannot open TAP device {name} through /dev/net/tun: {0}", name = interface_names::ENCRYPTION)]
    Tap(io::Error),
    /// The overlay's UDP port is already in use.
    #[error(
        "overlay port {port}/udp is already in use on this node, possibly by another VXLAN device such as \
         Docker's: {source}"
    )]
    PortInUse { port: u16, source: NetlinkError },
}

/// Manages the network interfaces of one node.
#[derive(Debug, Clone)]
pub struct Devices {
    netlink: Netlink,
    dns_netns: PathBuf,
}

impl Devices {
    /// Opens a netlink socket in the node's namespace `netns`. The DNS namespace will be bind-mounted under `run_dir`.
    pub fn open(netns: &Netns, run_dir: &Path) -> Result<Self, NetlinkError> {
        Ok(Self {
            netlink: Netlink::open(netns)?,
            dns_netns: dns_netns(run_dir),
        })
    }

    /// Returns the netlink socket for the node's namespace.
    pub fn netlink(&self) -> &Netlink {
        &self.netlink
    }

    /// Reads the interfaces that the dataplane owns, including those left by a previous meshd process. Does not fill in
    /// [`DeviceState::attached`].
    ///
    /// `state` specifies the network namespace of each task. The task's end of a veth pair should be in that namespace.
    /// If it is not, the pair is returned with an empty namespace path, and [`crate::plan::prepare_devices`] then
    /// deletes the pair.
    pub async fn observe(&self, state: Option<&DesiredState>) -> Result<DeviceState, DeviceError> {
        let mut found = DeviceState::default();
        for link in self.netlink.links().await? {
            match (&link.kind, interface_names::endpoint_of(&link.name)) {
                (LinkKind::Vxlan { port, external: true }, _) if link.name == interface_names::OVERLAY => {
                    let mtu = u16::try_from(link.mtu).unwrap_or(u16::MAX);
                    found.overlay = Some(OverlayDevice { port: *port, mtu });
                }
                (LinkKind::Veth, Some(id)) => {
                    found
                        .endpoints
                        .insert(id, observe_task_end(state, id, &link).await);
                }
                (LinkKind::Veth, None) if link.name == interface_names::DNS => {
                    found.dns = self.dns_is_configured(&link).await;
                }
                (LinkKind::Veth, None) if link.name == interface_names::HOST => {
                    let needs_ipv6 = state.is_some_and(|state| state.node.ipv6.is_some());
                    found.host = link.carrier
                        && link.mac == Some(Mac(HOST_DEVICE_MAC))
                        && (!needs_ipv6 || self.host_supports_ipv6());
                }
                _ if link.name == interface_names::ENCRYPTION => found.encryption = link.up,
                _ => {}
            }
        }
        Ok(found)
    }

    /// Returns the indexes of all interfaces in the node's namespace, keyed by name.
    pub async fn indexes(&self) -> Result<BTreeMap<String, u32>, NetlinkError> {
        Ok(self
            .netlink
            .links()
            .await?
            .into_iter()
            .map(|link| (link.name, link.index))
            .collect())
    }

    /// Creates the veth pair between the node and its tasks, replacing any existing one, and brings it up.
    pub async fn add_host(&self, has_ipv6: bool) -> Result<(), DeviceError> {
        let (host, peer) = (interface_names::HOST, interface_names::HOST_PEER);
        self.netlink.delete_link(host).await?;
        let here = VethEnd {
            name: host,
            mac: Some(Mac(HOST_DEVICE_MAC)),
            netns: None,
        };
        // Give the peer a different MAC address, so that the kernel discards any packet that the eBPF program passes
        // on.
        let there = VethEnd {
            name: peer,
            mac: None,
            netns: None,
        };
        let veth = Veth {
            here,
            there,
            mtu: HOST_MTU,
        };
        if has_ipv6 {
            ipv6::add_forwarding_veth(&self.netlink, &veth).await?;
        } else {
            self.netlink.add_veth(&veth).await?;
        }
        for name in [host, peer] {
            ipv6::disable(self.netlink.netns(), name)?;
            self.netlink.disable_arp(name).await?;
            self.netlink.set_up(name, true).await?;
        }
        Ok(())
    }

    /// Returns whether the eBPF programs can look up IPv6 routes from the veth pair of [`Self::add_host`], or the kernel
    /// has no IPv6.
    pub fn host_supports_ipv6(&self) -> bool {
        ipv6::read(self.netlink.netns(), interface_names::HOST, "forwarding") != Some(false)
    }

    /// Adds the routes through which host processes reply to connections from tasks. These connections come from
    /// 169.254.53.55 (`TASK_CLIENT`) or its IPv6 form. The kernel removes the routes together with the veth pair of
    /// [`Self::add_host`].
    pub async fn route_to_tasks(
        &self,
        node: &LocalNode,
        ipv6_source: Option<Ipv6Addr>,
    ) -> Result<(), DeviceError> {
        if let IpAddr::V4(source) = node.data_path_addr {
            self.netlink
                .set_priority_route(TASK_CLIENT.into(), interface_names::HOST, source)
                .await?;
        }
        if let Some(address) = node.ipv6.map(|seed| ipv6_address(seed, TASK_CLIENT.into()))
            && ipv6::is_permitted(self.netlink.netns())
        {
            ipv6::enable(self.netlink.netns(), interface_names::HOST)?;
            self.netlink
                .set_ipv6_priority_route(address, interface_names::HOST, ipv6_source)
                .await?;
        }
        Ok(())
    }

    /// Creates the VXLAN device, replacing any existing one, and brings it up.
    pub async fn add_overlay(&self, overlay: OverlayDevice) -> Result<(), DeviceError> {
        self.netlink.delete_link(interface_names::OVERLAY).await?;
        let device = Vxlan {
            name: interface_names::OVERLAY,
            port: overlay.port,
            mtu: overlay.mtu.into(),
        };
        self.netlink.add_vxlan(&device).await?;
        ipv6::disable(self.netlink.netns(), interface_names::OVERLAY)?;
        self.netlink
            .set_up(interface_names::OVERLAY, true)
            .await
            .map_err(|source| match source.errno() {
                Some(nix::errno::Errno::EADDRINUSE) => DeviceError::PortInUse {
                    port: overlay.port,
                    source,
                },
                _ => DeviceError::Netlink(source),
            })
    }

    /// Creates the TAP device for encrypted traffic, replacing any existing one, and brings it up.
    pub async fn add_encryption(&self) -> Result<(), DeviceError> {
        self.netlink.delete_link(interface_names::ENCRYPTION).await?;
        self.netlink
            .netns()
            .run(|| sys::open_tap(interface_names::ENCRYPTION, true))?
            .map_err(DeviceError::Tap)?;
        ipv6::disable(self.netlink.netns(), interface_names::ENCRYPTION)?;
        self.netlink.set_mtu(interface_names::ENCRYPTION, TAP_MTU).await?;
        Ok(self.netlink.set_up(interface_names::ENCRYPTION, true).await?)
    }

    /// Creates the DNS namespace if it does not exist, and connects it to the host with a new veth pair.
    pub async fn add_dns(&self) -> Result<(), DeviceError> {
        self.netlink.delete_link(interface_names::DNS).await?;
        let netns = Netns::open_or_create(&self.dns_netns)?;
        let inside = Netlink::open(&netns)?;
        configure_routing(&netns)?;
        let end = |name, address, netns| VethEnd {
            name,
            mac: Some(Mac::of_ipv4(address)),
            netns,
        };
        let here = end(interface_names::DNS, DNS_ROUTER, None);
        let there = end(interface_names::DNS_INSIDE, DNS_SERVER, Some(&netns));
        self.netlink
            .add_veth(&Veth {
                here,
                there,
                mtu: DNS_MTU,
            })
            .await?;
        ipv6::disable(self.netlink.netns(), interface_names::DNS)?;
        inside.set_up("lo", true).await?;
        inside
            .add_address(interface_names::DNS_INSIDE, host_route(DNS_SERVER))
            .await?;
        inside.set_up(interface_names::DNS_INSIDE, true).await?;
        let router = IpAddr::V4(DNS_ROUTER);
        inside
            .set_neighbour(interface_names::DNS_INSIDE, router, Mac::of_ipv4(DNS_ROUTER))
            .await?;
        inside
            .set_route(&Route::default_via(router, interface_names::DNS_INSIDE))
            .await?;
        Ok(self.netlink.set_up(interface_names::DNS, true).await?)
    }

    /// Deletes the DNS namespace and its veth pair.
    pub async fn delete_dns(&self) -> Result<(), DeviceError> {
        self.netlink.delete_link(interface_names::DNS).await?;
        Netns::delete(&self.dns_netns)?;
        Ok(())
    }

    /// Creates an endpoint's veth pair and configures the task's end. The host end stays down until
    /// [`Self::bring_up_endpoint`].
    pub async fn add_endpoint(&self, id: EndpointId, device: &EndpointDevice) -> Result<(), DeviceError> {
        let host = interface_names::host_side(id);
        self.netlink.delete_link(&host).await?;
        let netns = if id >= GATEWAY_ENDPOINTS {
            create_gateway_netns(&device.netns)?
        } else if id == PROXY_ENDPOINT {
            create_proxy_netns(&device.netns).await?
        } else {
            Netns::open(&device.netns)?
        };
        configure_routing(&netns)?;
        self.netlink
            .add_veth(&Veth {
                // Give both ends of the veth pair the same MAC address. With ARP disabled, a task uses its own MAC as
                // the destination of every frame. The kernel then classifies these frames as `PACKET_HOST` on the host
                // end, so the eBPF program needs no helper call to change the packet type.
                here: VethEnd {
                    name: &host,
                    mac: device.mac,
                    netns: None,
                },
                there: VethEnd {
                    name: &device.inside,
                    mac: device.mac,
                    netns: Some(&netns),
                },
                mtu: device.mtu.into(),
            })
            .await?;
        ipv6::disable(self.netlink.netns(), &host)?;
        configure_interface(&Netlink::open(&netns)?, device).await
    }

    /// Updates the MTU, address and routes of an existing veth pair to match `device`.
    pub async fn configure_endpoint(
        &self,
        id: EndpointId,
        device: &EndpointDevice,
    ) -> Result<(), DeviceError> {
        self.netlink
            .set_mtu(&interface_names::host_side(id), device.mtu.into())
            .await?;
        let inside = Netlink::open(&Netns::open(&device.netns)?)?;
        let name = device.inside.as_str();
        inside.set_mtu(name, device.mtu.into()).await?;
        for present in inside.addresses(name).await? {
            if present.addr().is_ipv4() && Some(present) != device.address {
                inside.delete_address(name, present).await?;
            }
        }
        let wanted = routes(device);
        for present in inside.routes().await? {
            // The interface that takes over the default route replaces it, so that the task is never without one.
            if is_dns_route(&present, name) && !wanted.contains(&present) {
                inside.delete_route(&present).await?;
            }
        }
        configure_interface(&inside, device).await
    }

    /// Brings up the host end of an endpoint's veth pair.
    pub async fn bring_up_endpoint(&self, id: EndpointId) -> Result<(), DeviceError> {
        Ok(self.netlink.set_up(&interface_names::host_side(id), true).await?)
    }

    /// Deletes the veth pairs of the given endpoints.
    pub async fn delete_endpoints(&self, ids: &[EndpointId]) -> Result<(), DeviceError> {
        let names: Vec<String> = ids.iter().copied().map(interface_names::host_side).collect();
        Ok(self.netlink.delete_links(&names).await?)
    }

    async fn dns_is_configured(&self, host: &Link) -> bool {
        let configured = async {
            let inside = Netlink::open(&Netns::open(&self.dns_netns)?)?;
            let link = inside.link(interface_names::DNS_INSIDE).await?;
            let addresses = inside.addresses(interface_names::DNS_INSIDE).await?;
            let default = Route::default_via(IpAddr::V4(DNS_ROUTER), interface_names::DNS_INSIDE);
            let routed = inside.routes().await?.contains(&default);
            let paired = host.peer == Some(link.index) && host.up && link.up;
            Ok::<_, DeviceError>(paired && routed && addresses.contains(&host_route(DNS_SERVER)))
        };
        configured.await.unwrap_or(false)
    }
}

/// Returns the path at which the DNS namespace is bind-mounted.
pub fn dns_netns(run_dir: &Path) -> PathBuf {
    run_dir.join("netns").join("mesh-dns")
}

/// Returns the path at which the HTTP gateway's namespace is bind-mounted.
pub fn gateway_netns(run_dir: &Path) -> PathBuf {
    run_dir.join("netns").join("mesh-gateway")
}

/// Creates the HTTP gateway's namespace if it does not exist. All connections to a task share one source address, so
/// the gateway gets all unprivileged ports, and may reuse those in `TIME_WAIT`.
fn create_gateway_netns(path: &Path) -> Result<Netns, DeviceError> {
    let netns = Netns::open_or_create(path)?;
    let settings = [
        ("net/ipv4/ip_local_port_range", "1024 65535"),
        ("net/ipv4/tcp_tw_reuse", "1"),
    ];
    sysctl::write_existing(&netns, &settings)?;
    Ok(netns)
}

/// Returns the path at which the request proxy's namespace is bind-mounted.
pub fn proxy_netns(run_dir: &Path) -> PathBuf {
    run_dir.join("netns").join("mesh-proxy")
}

/// Creates the request proxy's namespace if it does not exist.
async fn create_proxy_netns(path: &Path) -> Result<Netns, DeviceError> {
    let netns = Netns::open_or_create(path)?;
    let ports = format!(
        "{} {}",
        REQUEST_PROXY_SOURCE_PORTS.start(),
        REQUEST_PROXY_SOURCE_PORTS.end()
    );
    let settings = [
        ("net/ipv4/ip_local_port_range", ports.as_str()),
        ("net/ipv4/tcp_tw_reuse", "1"),
        ("net/ipv4/tcp_syncookies", "1"),
        ("net/ipv4/tcp_keepalive_time", "30"),
        ("net/ipv4/tcp_keepalive_intvl", "10"),
        ("net/ipv4/tcp_keepalive_probes", "6"),
    ];
    sysctl::write_existing(&netns, &settings)?;
    // An address on `lo` makes its whole subnet local.
    let inside = Netlink::open(&netns)?;
    for (first, bits) in [(FRONTEND_ALIASES, 8), (OUTBOUND_ALIASES, 6)] {
        inside
            .add_address("lo", Ipv4Net::new_assert((first + 1).into(), bits).into())
            .await?;
    }
    Ok(netns)
}

/// Opens the TAP device for encrypted traffic ([`mesh_abi::encryption`]) in the calling thread's network namespace.
/// The file is non-blocking, and each frame starts with a `virtio_net_hdr`.
///
/// Fails if the device is already open, or if the applied state encrypts nothing.
pub fn open_encryption_device() -> std::io::Result<File> {
    let index = || nix::net::if_::if_nametoindex(interface_names::ENCRYPTION);
    // Opening a missing device creates it, so check that the dataplane has not deleted the device in the meantime.
    let (before, device) = (index()?, sys::open_tap(interface_names::ENCRYPTION, false)?);
    if index()? == before {
        Ok(device)
    } else {
        Err(nix::Error::ENODEV.into())
    }
}

/// Reads the settings of the veth interface inside a task's network namespace. `state` provides the path of that
/// namespace. Returns a device with an empty namespace path if the interface is not found there.
async fn observe_task_end(state: Option<&DesiredState>, id: EndpointId, host: &Link) -> EndpointDevice {
    let not_found = EndpointDevice {
        netns: PathBuf::new(),
        inside: String::new(),
        mac: None,
        address: None,
        ipv6_address: None,
        mtu: 0,
        gateway: None,
        replies: None,
        dns_route: false,
        up: host.up,
    };
    let endpoint = state.and_then(|state| state.endpoints.get(&id));
    let Some(Location::Local(local)) = endpoint.map(|endpoint| &endpoint.location) else {
        return not_found;
    };
    let ipv6_address = state.and_then(|state| state.ipv6_address(id));
    match read_task_end(local, host, ipv6_address).await {
        Ok(Some(link)) => link,
        Ok(None) => not_found,
        Err(error) => {
            tracing::debug!(endpoint = id, %error, "cannot query the task's veth interface");
            not_found
        }
    }
}

async fn read_task_end(
    local: &LocalEndpoint,
    host: &Link,
    wanted_ipv6: Option<Ipv6Addr>,
) -> Result<Option<EndpointDevice>, DeviceError> {
    let path = local.netns.as_path();
    let device = local.ifname.as_str();
    let inside = Netlink::open(&Netns::open(path)?)?;
    let Some(link) = inside.find_link(device).await? else {
        return Ok(None);
    };
    if host.peer != Some(link.index) || link.peer != Some(host.index) {
        return Ok(None);
    }
    let addresses: Vec<IpNet> = inside
        .addresses(device)
        .await?
        .into_iter()
        .filter(|address| address.addr().is_ipv4())
        .collect();
    let is_managed =
        |it: &Route| is_dns_route(it, device) || (it.link == device && it.destination.prefix_len() == 0);
    let routes: BTreeSet<Route> = inside.routes().await?.into_iter().filter(is_managed).collect();
    // Report the task's default route as missing if its interface lacks strict reverse path filtering (`rp_filter`). A
    // missing route makes the dataplane reconfigure the interface, which also enables `rp_filter`.
    let is_filtered =
        |_: &IpAddr| sysctl::read(inside.netns(), &source_filter(device)).is_ok_and(|filter| filter == "1");
    let address = if let [one] = addresses[..] {
        Some(one)
    } else {
        None
    };
    let gateway = match local.replies.zip(address) {
        Some((replies, address)) => inside.reply_gateway(address.addr(), replies).await?,
        None => routes
            .iter()
            .find(|route| route.destination.prefix_len() == 0)
            .and_then(|route| route.gateway),
    };
    let gateway = gateway.filter(is_filtered);
    Ok(Some(EndpointDevice {
        netns: path.to_owned(),
        inside: device.to_owned(),
        mac: link.mac,
        address,
        ipv6_address: if gateway.is_some() {
            ipv6::observe(&inside, &link, wanted_ipv6, local.replies).await?
        } else {
            None
        },
        mtu: if link.mtu == host.mtu {
            u16::try_from(link.mtu).unwrap_or(u16::MAX)
        } else {
            0
        },
        gateway,
        replies: local.replies,
        dns_route: dns_routes(device).iter().all(|route| routes.contains(route)),
        up: host.up && link.up,
    }))
}

fn source_filter(device: &str) -> String {
    format!("net/ipv4/conf/{device}/rp_filter")
}

/// Configures the address, routes and sysctls of an interface in a task's namespace, and brings it up.
async fn configure_interface(inside: &Netlink, device: &EndpointDevice) -> Result<(), DeviceError> {
    let name = device.inside.as_str();
    if let Some(address) = device.address {
        inside.add_address(name, address).await?;
    }
    inside.set_up("lo", true).await?;
    // The eBPF programs ignore the destination MAC of a task's frames, so ARP is unnecessary. ARP would also let a task
    // fill the machine-wide neighbour table with unresolved entries.
    inside.disable_arp(name).await?;
    inside.set_up(name, true).await?;
    // Enable strict reverse path filtering (`rp_filter`) if this interface leads outside the cluster. External
    // clients reach the task through such an interface. Without the filter, they could spoof a source address in one of
    // the task's other networks.
    let filter = if device.gateway.is_some() { "1" } else { "0" };
    sysctl::write_existing(inside.netns(), &[(&source_filter(name), filter)])?;
    if device.dns_route {
        sysctl::write_existing(
            inside.netns(),
            &[(&format!("net/ipv4/conf/{name}/route_localnet"), "1")],
        )?;
    }
    // The first interface of a task, which has the DNS route, has no predecessor.
    if device.gateway.is_some() && !device.dns_route && device.replies.is_none() {
        keep_previous_route(inside, name).await?;
    }
    for route in routes(device) {
        inside.set_route(&route).await?;
    }
    if let Some(IpNet::V4(address)) = device.address.filter(|_| device.dns_route) {
        // With routing rules, the loopback route in the `local` table would take precedence over the main table.
        inside
            .set_priority_route(DOCKER_DNS_SERVER.into(), name, address.addr())
            .await?;
    }
    if let (Some(address), Some(gateway), Some(replies)) = (device.address, device.gateway, device.replies) {
        inside
            .route_replies(address.addr(), &Route::default_via(gateway, name), replies)
            .await?;
    }
    if device.gateway.is_some() {
        ipv6::configure(inside, device).await?;
    }
    Ok(())
}

/// Keeps a running task's outgoing connections on their interface when `successor` takes over the default route. The
/// eBPF programs accept each of a task's addresses only on its own interface.
async fn keep_previous_route(inside: &Netlink, successor: &str) -> Result<(), DeviceError> {
    let routes = inside.routes().await?;
    let address = async |route: &Route| {
        let mut addresses = inside.addresses(&route.link).await?.into_iter();
        Ok::<_, NetlinkError>(addresses.find_map(|it| {
            if let IpNet::V4(net) = it {
                Some(net.addr())
            } else {
                None
            }
        }))
    };
    let previous = routes
        .iter()
        .find(|route| route.destination.prefix_len() == 0 && route.link != successor);
    let Some(previous) = previous else { return Ok(()) };
    // With routing rules, the loopback route in the `local` table would take precedence over this route.
    let resolver = Ipv4Addr::from(DOCKER_DNS_SERVER);
    if let Some(route) = routes
        .iter()
        .find(|route| route.destination == host_route(resolver))
        && let Some(source) = address(route).await?
    {
        inside.set_priority_route(resolver, &route.link, source).await?;
    }
    if let Some(source) = address(previous).await? {
        inside.set_source_route(source.into(), previous).await?;
    }
    Ok(())
}

/// Returns the routes that the dataplane installs in a task's main table for `device`.
fn routes(device: &EndpointDevice) -> Vec<Route> {
    let default = device
        .gateway
        .filter(|_| device.replies.is_none())
        .map(|gateway| Route::default_via(gateway, &device.inside));
    default
        .into_iter()
        .chain(
            dns_routes(&device.inside)
                .into_iter()
                .filter(|_| device.dns_route),
        )
        .collect()
}

fn is_dns_route(route: &Route, device: &str) -> bool {
    route.link == device
        && dns_routes(device)
            .iter()
            .any(|ours| ours.destination == route.destination)
}

/// Returns the /32 routes to the DNS server and to Docker's resolver address, 127.0.0.11.
fn dns_routes(device: &str) -> [Route; 2] {
    [DNS_SERVER, DOCKER_DNS_SERVER.into()].map(|server| Route::on_link(host_route(server), device))
}

fn host_route(address: Ipv4Addr) -> IpNet {
    IpNet::V4(Ipv4Net::from(address))
}

/// Sets the sysctls in the network namespace of a task or of the DNS server. Disables IPv6 on new interfaces.
///
/// Also disables the namespace-wide `rp_filter`, because a task can have several interfaces. The filter would drop a
/// packet that arrives on one interface when the route to its source uses a different interface.
fn configure_routing(netns: &Netns) -> Result<(), SysctlError> {
    sysctl::write_existing(
        netns,
        &[
            ("net/ipv6/conf/default/disable_ipv6", "1"),
            ("net/ipv4/conf/all/rp_filter", "0"),
            ("net/ipv4/conf/default/rp_filter", "0"),
        ],
    )
}

/// Sets the sysctls that let the host receive replies from published ports on `lo`.
///
/// These replies carry local addresses and arrive without a cached route, so the kernel accepts them only with
/// `accept_local` and `route_localnet`. Forwarding is enabled on `lo` too, because the kernel otherwise rejects the
/// eBPF programs' FIB lookups from that interface.
///
/// A task's packet also arrives on `mesh-host` if the node has no route for it. The kernel reports that error to the
/// task only if forwarding is enabled on that interface.
pub fn set_host_sysctls(netns: &Netns) -> Result<(), SysctlError> {
    sysctl::write_existing(
        netns,
        &[
            ("net/ipv4/conf/lo/accept_local", "1"),
            ("net/ipv4/conf/lo/route_localnet", "1"),
            ("net/ipv4/conf/lo/forwarding", "1"),
            (
                &format!("net/ipv4/conf/{}/forwarding", interface_names::HOST),
                "1",
            ),
        ],
    )
}
