//! Lists the host's IPv4 addresses, and detects the address to advertise if the user has specified none.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use mesh_dataplane::netlink::{Link, LinkKind, Netlink, NetlinkError};
use mesh_dataplane::netns::Netns;
use tokio::net::{UdpSocket, lookup_host};

use crate::error::DaemonError;

/// Number of hexadecimal digits of the network ID in the name of a Docker bridge, such as `br-0123456789ab`.
const DOCKER_NETWORK_ID_LEN: usize = 12;

/// The priority of a local address when the advertise address is auto-detected. Earlier variants are preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// An address of a NIC.
    Physical,
    /// An address of a virtual device, such as a bond, VLAN, bridge, veth or VPN tunnel.
    Virtual,
    /// A loopback or link-local address, or an address of an interface that is down or belongs to Docker or to the
    /// dataplane. Auto-detection selects such an address only if it is the source address of the route to the manager.
    Excluded,
}

/// An IPv4 address assigned to one of the host's interfaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalAddress {
    /// Interface name, such as `eth0`.
    pub interface: String,
    pub address: IpAddr,
    pub rank: Rank,
    /// Whether the interface is up and has carrier.
    pub has_carrier: bool,
}

impl LocalAddress {
    pub(super) fn new(link: &Link, address: Ipv4Addr) -> Self {
        let is_internal = link.name == "lo" || link.name.starts_with("mesh-") || is_docker_bridge(&link.name);
        let rank = match &link.kind {
            _ if is_internal || !link.up || address.is_loopback() || address.is_link_local() => {
                Rank::Excluded
            }
            LinkKind::Other(kind) if kind.is_empty() => Rank::Physical,
            _ => Rank::Virtual,
        };
        Self { interface: link.name.clone(), address: address.into(), rank, has_carrier: link.carrier }
    }
}

fn is_docker_bridge(name: &str) -> bool {
    let is_id = |id: &str| id.len() == DOCKER_NETWORK_ID_LEN && id.bytes().all(|it| it.is_ascii_hexdigit());
    matches!(name, "docker0" | "docker_gwbridge") || name.strip_prefix("br-").is_some_and(is_id)
}

/// Returns the host's IPv4 addresses, in the order of their interface indexes. Fails if a netlink request fails.
pub async fn local_addresses() -> Result<Vec<LocalAddress>, DaemonError> {
    read_addresses().await.map_err(|error| DaemonError::part("reading the host's addresses", &error))
}

async fn read_addresses() -> Result<Vec<LocalAddress>, NetlinkError> {
    let netlink = Netlink::open(&Netns::current()?)?;
    let mut found = Vec::new();
    for (index, nets) in netlink.all_addresses().await? {
        for net in nets {
            if let IpAddr::V4(address) = net.addr()
                && let Some(link) = netlink.link_at(index).await?
            {
                found.push(LocalAddress::new(&link, address));
            }
        }
    }
    Ok(found)
}

/// Returns the local source address that the host would use to reach `remotes` (`HOST:PORT`). Uses the first remote
/// that has an IPv4 route, and sends no packet to it.
pub async fn route_source(remotes: &[String]) -> Option<IpAddr> {
    for remote in remotes {
        for addr in lookup_host(remote).await.into_iter().flatten().filter(SocketAddr::is_ipv4) {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await.ok()?;
            if socket.connect(addr).await.is_ok() {
                return Some(socket.local_addr().ok()?.ip());
            }
        }
    }
    None
}

/// The host's network configuration, which is used to auto-detect a new node's advertise address.
#[derive(Debug, Clone, Copy, Default)]
pub struct Host<'a> {
    pub addresses: &'a [LocalAddress],
    /// The interfaces that `--uplink` specifies. If there are any, only their addresses are considered.
    pub uplinks: &'a [String],
    /// The source address of the route to the manager through which the node joins. `None` for `swarm init`, if the
    /// user specified an advertise address, or if there is no IPv4 route to a manager.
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
        if let Some(routed) = allowed.clone().find(|local| Some(local.address) == self.route_source) {
            return Ok(routed.address);
        }
        match candidates(allowed).as_slice() {
            [] => Err(DaemonError::NoAddress),
            [only] => Ok(only.address),
            several => {
                let named = |it: &&LocalAddress| format!("{} on interface {}", it.address, it.interface);
                Err(DaemonError::ManyAddresses { addresses: several.iter().map(named).collect() })
            }
        }
    }
}

/// Returns those of `addresses` that have the best rank, unless that rank is [`Rank::Excluded`].
pub(super) fn candidates<'a>(
    addresses: impl Iterator<Item = &'a LocalAddress> + Clone,
) -> Vec<&'a LocalAddress> {
    let best = addresses.clone().map(|local| local.rank).min().filter(|rank| *rank != Rank::Excluded);
    addresses.filter(|local| Some(local.rank) == best).collect()
}
