//! Lists the host's addresses, and detects the address to advertise if the user has specified none.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use ipnet::IpNet;
use mesh_dataplane::netlink::{Link, LinkKind, Netlink, NetlinkError};
use mesh_dataplane::netns::Netns;
use mesh_model::encryption::is_assigned_number;
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::time::timeout;

use crate::error::DaemonError;

/// Number of hexadecimal digits of the network ID in the name of a Docker bridge, such as `br-0123456789ab`.
const DOCKER_NETWORK_ID_LEN: usize = 12;

/// Maximum number of addresses of each family that a node reports for its tunnel, or uses from one DNS name.
const PER_FAMILY_MAX: usize = 4;

/// Maximum time that [`connection_source`] waits for a manager.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Name prefixes of the bridges behind which other programs run containers and virtual machines.
const GUEST_BRIDGES: [&str; 6] = ["cni", "incusbr", "lxcbr", "lxdbr", "podman", "virbr"];

/// The priority of a local address when the advertise address is auto-detected. Earlier variants are preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// An address of a NIC.
    Physical,
    /// An address of a virtual device, such as a bond, VLAN, bridge, veth or VPN tunnel.
    Virtual,
    /// A loopback, link-local or short-lived address, or an address of an interface that is down or belongs to Docker
    /// or to the dataplane. Auto-detection selects such an address only if it is the source address of the route to the
    /// manager.
    Excluded,
}

/// An IP address assigned to one of the host's interfaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalAddress {
    /// Interface name, such as `eth0`.
    pub interface: String,
    pub address: IpAddr,
    pub subnet: IpNet,
    pub rank: Rank,
    /// Whether the interface is up and has carrier.
    pub has_carrier: bool,
}

impl LocalAddress {
    pub(super) fn new(link: &Link, net: IpNet) -> Self {
        let address = net.addr();
        let is_internal = link.name == "lo" || link.name.starts_with("mesh-") || is_docker_bridge(&link.name);
        let rank = match &link.kind {
            _ if is_internal || !link.up || address.is_loopback() || is_link_local(address) => Rank::Excluded,
            LinkKind::Other(kind) if kind.is_empty() => Rank::Physical,
            _ => Rank::Virtual,
        };
        Self {
            interface: link.name.clone(),
            address,
            subnet: net.trunc(),
            rank,
            has_carrier: link.carrier,
        }
    }
}

pub(super) fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

fn is_docker_bridge(name: &str) -> bool {
    let is_id = |id: &str| id.len() == DOCKER_NETWORK_ID_LEN && id.bytes().all(|it| it.is_ascii_hexdigit());
    matches!(name, "docker0" | "docker_gwbridge") || name.strip_prefix("br-").is_some_and(is_id)
}

/// Returns the host's addresses, in the order of their interface indexes. Omits the node's assigned number, and IPv6
/// loopback and link-local addresses. Fails if a netlink request fails.
pub async fn local_addresses() -> Result<Vec<LocalAddress>, DaemonError> {
    read_addresses()
        .await
        .map_err(|error| DaemonError::part("reading the host's addresses", &error))
}

async fn read_addresses() -> Result<Vec<LocalAddress>, NetlinkError> {
    let netlink = Netlink::open(&Netns::current()?)?;
    let (all, unstable) = (
        netlink.all_addresses().await?,
        netlink.unstable_addresses().await?,
    );
    let mut found = Vec::new();
    for (index, nets) in all {
        for net in nets {
            let address = net.addr();
            if (address.is_ipv4() || !(address.is_loopback() || is_link_local(address)))
                && let Some(link) = netlink.link_at(index).await?
                && !(link.name == "lo" && is_assigned_number(address))
            {
                let local = LocalAddress::new(&link, net);
                let rank = if unstable.contains(&address) {
                    Rank::Excluded
                } else {
                    local.rank
                };
                found.push(LocalAddress { rank, ..local });
            }
        }
    }
    Ok(found)
}

/// Resolves `remote` (`HOST:PORT`). IPv4 addresses come first, because only they work without encryption. Fails if the
/// name cannot be resolved.
pub async fn look_up(remote: &str) -> std::io::Result<Vec<SocketAddr>> {
    Ok(first_of_each_family(
        lookup_host(remote).await?,
        SocketAddr::is_ipv4,
    ))
}

/// Resolves each of `remotes` with [`look_up`]. Skips names that cannot be resolved.
pub async fn look_up_all(remotes: &[String]) -> Vec<SocketAddr> {
    join_all(remotes.iter().map(|remote| look_up(remote)))
        .await
        .into_iter()
        .flatten()
        .flatten()
        .collect()
}

/// Returns the local source address that the host would use to reach `remotes` (`HOST:PORT`). Uses the first remote
/// that has a route, and sends no packet to it.
pub async fn route_source(remotes: &[String]) -> Option<IpAddr> {
    for addr in look_up_all(remotes).await {
        let any: IpAddr = if addr.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        if let Ok(socket) = UdpSocket::bind((any, 0)).await
            && socket.connect(addr).await.is_ok()
        {
            return Some(socket.local_addr().ok()?.ip());
        }
    }
    None
}

/// Returns the local address of a TCP connection to one of `managers`, or `None` if none accepts a connection. A route
/// alone proves nothing, because the default route also covers a private network whose interface has failed.
pub async fn connection_source(managers: &[SocketAddr]) -> Option<IpAddr> {
    let connections = join_all(
        managers
            .iter()
            .map(|addr| timeout(CONNECT_TIMEOUT, TcpStream::connect(addr))),
    );
    connections
        .await
        .into_iter()
        .find_map(|stream| Some(stream.ok()?.ok()?.local_addr().ok()?.ip()))
}

/// The host's network configuration, which is used to auto-detect a new node's advertise address.
#[derive(Debug, Clone, Copy, Default)]
pub struct Host<'a> {
    pub addresses: &'a [LocalAddress],
    /// The interfaces that `--uplink` specifies. If there are any, only their addresses are considered.
    pub uplinks: &'a [String],
    /// The source address of the route to the manager through which the node joins. `None` for `swarm init`, if the
    /// user specified an advertise address, or if there is no route to a manager.
    pub route_source: Option<IpAddr>,
}

impl Host<'_> {
    /// Returns the address to advertise, by Docker's rules (`daemon/cluster/listen_addr_linux.go` in moby).
    ///
    /// A joining node uses the source address of its route to the manager. Otherwise the candidates are the addresses
    /// of the host's NICs. If no NIC has an address, the addresses of virtual devices are considered instead. Fails
    /// unless there is exactly one candidate.
    pub(super) fn detect(&self) -> Result<IpAddr, DaemonError> {
        let is_allowed = |it: &&LocalAddress| self.uplinks.is_empty() || self.uplinks.contains(&it.interface);
        let allowed = self.addresses.iter().filter(is_allowed);
        if let Some(routed) = allowed
            .clone()
            .find(|local| Some(local.address) == self.route_source)
        {
            // The kernel prefers a temporary IPv6 address as the source, but that address expires within days.
            let is_unstable = routed.address.is_ipv6() && routed.rank == Rank::Excluded;
            let siblings =
                allowed.filter(|it| is_unstable && it.address.is_ipv6() && it.interface == routed.interface);
            return Ok(candidates(siblings).first().unwrap_or(&routed).address);
        }
        match candidates(allowed).as_slice() {
            [] => Err(DaemonError::NoAddress),
            [only] => Ok(only.address),
            several => {
                let named = |it: &&LocalAddress| format!("{} on interface {}", it.address, it.interface);
                Err(DaemonError::ManyAddresses {
                    addresses: several.iter().map(named).collect(),
                })
            }
        }
    }
}

/// Returns those of `addresses` that have the best rank, unless that rank is [`Rank::Excluded`]. IPv6 addresses count
/// only if there is no usable IPv4 address.
pub(super) fn candidates<'a>(
    addresses: impl Iterator<Item = &'a LocalAddress> + Clone,
) -> Vec<&'a LocalAddress> {
    let order = |local: &LocalAddress| (local.address.is_ipv6(), local.rank);
    let best = addresses
        .clone()
        .filter(|local| local.rank != Rank::Excluded)
        .map(order)
        .min();
    addresses.filter(|local| Some(order(local)) == best).collect()
}

/// Returns the addresses in `machine` at which other hosts may reach this host. Addresses of NICs take precedence.
pub(super) fn reachable(machine: &[LocalAddress]) -> Vec<IpAddr> {
    let is_for_guests = |it: &LocalAddress| {
        GUEST_BRIDGES
            .iter()
            .any(|prefix| it.interface.starts_with(prefix))
    };
    let mut usable: Vec<_> = machine
        .iter()
        .filter(|it| it.rank != Rank::Excluded && it.has_carrier && !is_for_guests(it))
        .collect();
    usable.sort_by_key(|it| it.rank);
    first_of_each_family(usable.iter().map(|it| it.address), IpAddr::is_ipv4)
}

/// Returns up to [`PER_FAMILY_MAX`] IPv4 addresses, followed by up to as many IPv6 addresses.
fn first_of_each_family<T>(addresses: impl Iterator<Item = T>, is_ipv4: fn(&T) -> bool) -> Vec<T> {
    let (ipv4, ipv6): (Vec<_>, Vec<_>) = addresses.partition(is_ipv4);
    [ipv4, ipv6]
        .into_iter()
        .flat_map(|family| family.into_iter().take(PER_FAMILY_MAX))
        .collect()
}
