//! Selects the uplinks: the host interfaces on which published ports are served.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net};
use mesh_abi::encryption::ASSIGNED_NUMBER_PREFIX;

use crate::interface_names::{DNS, LOOPBACK, OVERLAY};
use crate::netlink::{Link, LinkKind, Netlink, NetlinkError};
use crate::plan::Uplink;

/// MTU assumed for the underlay network if it cannot be taken from any uplink. This is the Ethernet default.
const DEFAULT_MTU: u16 = 1500;

/// Maximum number of [`routed_addresses`]. Other nodes enforce `mesh.allow` at only 64 addresses of a node.
const ROUTED_ADDRESSES_MAX: usize = 32;

/// A machine's uplinks: the host interfaces on which published ports are served. [`find`] selects them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uplinks {
    /// Interface names, sorted.
    pub names: Vec<String>,
    /// IPv4 addresses of the uplinks.
    pub addresses: BTreeSet<Ipv4Addr>,
    /// IPv6 addresses of the uplinks, except temporary and link-local ones.
    pub ipv6_addresses: BTreeSet<Ipv6Addr>,
    /// Smallest MTU among the uplinks, in bytes. Bridge, dummy, loopback and VPN interfaces are ignored, unless they
    /// have the address that this node uses for VXLAN traffic.
    pub path_mtu: u16,
    /// Interfaces that cannot serve published ports because their link type is not supported, such as GRE tunnels.
    pub left_out: Vec<String>,
}

/// Selects the uplinks, which are the host interfaces that serve published ports. These are the interfaces named in
/// `chosen`, plus the interface that has the address `data_path_addr`.
///
/// If `chosen` is empty, selects every interface that is up and has an address. This default excludes veths,
/// members of a bridge or bond, and the dataplane's own interfaces. Interfaces of an unsupported type are reported in
/// `left_out`.
pub async fn find(
    netlink: &Netlink,
    chosen: &[String],
    data_path_addr: IpAddr,
) -> Result<Uplinks, NetlinkError> {
    let mut names: BTreeSet<String> = chosen.iter().cloned().collect();
    let (mut addresses, mut mtus, mut left_out) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
    let mut ipv6_addresses = BTreeSet::new();
    let mut all = netlink.all_addresses().await?;
    for (address, index) in routed_addresses(netlink).await? {
        all.entry(index).or_default().push(IpAddr::V4(address).into());
    }
    // Fetch only links that have an address. Listing all links is slow, because every task adds veth interfaces.
    let is_relevant = |net: &IpNet| !matches!(net, IpNet::V6(net) if net.addr().is_unicast_link_local());
    for (index, own) in all.iter().filter(|(_, own)| own.iter().any(is_relevant)) {
        let Some(link) = netlink.link_at(*index).await? else {
            continue;
        };
        let uplink = describe(netlink, &link, own, data_path_addr).await?;
        let has_ipv4 = !uplink.addresses.is_empty();
        let has_tunnels = own.iter().any(|net| net.addr() == data_path_addr);
        let is_wanted = if chosen.is_empty() {
            is_public(&link)
        } else {
            chosen.contains(&link.name)
        };
        if !has_tunnels && !(is_wanted && (has_ipv4 || !uplink.ipv6_addresses.is_empty())) {
            continue;
        }
        let is_supported = link.mac.is_some() || link.is_raw_ip;
        if is_supported {
            addresses.extend(uplink.addresses);
            ipv6_addresses.extend(uplink.ipv6_addresses);
        } else {
            left_out.push(link.name.clone());
        }
        if is_supported || has_tunnels {
            mtus.extend(
                (has_tunnels || (has_ipv4 && !is_virtual(&link) && !link.is_raw_ip)).then_some(uplink.mtu),
            );
            names.insert(link.name);
        }
    }
    let path_mtu = mtus.first().copied().unwrap_or(DEFAULT_MTU);
    Ok(Uplinks {
        names: names.into_iter().collect(),
        addresses,
        ipv6_addresses,
        path_mtu,
        left_out,
    })
}

/// Returns the addresses that the node has through routes of the type `local`, with their interface indexes. Google
/// Cloud installs the addresses of its load balancers that way. If there are too many, the largest prefixes are skipped.
pub(crate) async fn routed_addresses(netlink: &Netlink) -> Result<BTreeMap<Ipv4Addr, u32>, NetlinkError> {
    let mut routes = netlink.local_routes().await?;
    routes.retain(|(net, _)| !is_node_local(net.addr()));
    routes.sort_by_key(|(net, _)| net.hostmask());
    let mut addresses = BTreeMap::new();
    for (net, index) in routes {
        let range = net.network()..=net.broadcast();
        if range.size_hint().0 <= ROUTED_ADDRESSES_MAX - addresses.len() {
            for address in range {
                addresses.entry(address).or_insert(index);
            }
        }
    }
    Ok(addresses)
}

/// Returns whether `address` is a loopback or link-local address, or a node's number. No client has a route to those.
fn is_node_local(address: Ipv4Addr) -> bool {
    address.is_loopback() || address.is_link_local() || address.octets()[0] == ASSIGNED_NUMBER_PREFIX
}

fn is_virtual(link: &Link) -> bool {
    link.name == LOOPBACK || [LinkKind::Bridge, LinkKind::Other("dummy".to_owned())].contains(&link.kind)
}

fn is_public(link: &Link) -> bool {
    link.up
        && link.controller.is_none()
        && link.kind != LinkKind::Veth
        && ![OVERLAY, DNS].contains(&&*link.name)
}

/// Reads the current properties of an uplink.
pub(crate) async fn read(
    netlink: &Netlink,
    link: &Link,
    data_path_addr: IpAddr,
) -> Result<Uplink, NetlinkError> {
    describe(
        netlink,
        link,
        &netlink.addresses(&link.name).await?,
        data_path_addr,
    )
    .await
}

async fn describe(
    netlink: &Netlink,
    link: &Link,
    addresses: &[IpNet],
    data_path_addr: IpAddr,
) -> Result<Uplink, NetlinkError> {
    let ipv6_addresses = netlink.reachable_ipv6_addresses(link.index).await?;
    let is_loopback = link.name == LOOPBACK;
    // External clients may reach the other addresses of `lo` through a route to this machine.
    let is_private = |address| is_loopback && is_node_local(address);
    let usable = addresses.iter().filter_map(|net| match net {
        IpNet::V4(net) if net.addr() == data_path_addr || !is_private(net.addr()) => Some(net),
        _ => None,
    });
    Ok(Uplink {
        ipv6_addresses,
        ifindex: link.index,
        mac: link.mac.map_or([0; 6], |mac| mac.0),
        mtu: if is_loopback {
            DEFAULT_MTU
        } else {
            u16::try_from(link.mtu).unwrap_or(u16::MAX)
        },
        addresses: usable.clone().map(Ipv4Net::addr).collect(),
        subnets: usable.map(Ipv4Net::trunc).collect(),
        is_raw_ip: link.is_raw_ip,
    })
}
