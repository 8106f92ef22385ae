//! Connects nodes to the lab's bridge, directly or through the router of their site.
//!
//! A router is a network namespace that takes over its node's bridge port. Only labs with sites need the programs `ip`
//! and `nft`.

use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::process::Command;

use ipnet::IpNet;
use mesh_dataplane::netlink::Netlink;
use mesh_dataplane::netns::Netns;
use mesh_dataplane::sysctl;
use nix::libc;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};

use crate::error::LabError;
use crate::fabric::{self, fabric_error};
use crate::layout::{FABRIC_PREFIX, Layout, Machine, NodeName, UPLINK};
use crate::namespaces::Namespaces;
use crate::site::{Site, ipv6_address};
use crate::state::{NodeRecord, NodeSettings};

/// Creates a node's uplink with its addresses, and the node's router if its site has one.
pub async fn connect(layout: &Layout, record: &NodeRecord, settings: &NodeSettings) -> Result<(), LabError> {
    let (machine, mtu) = (Machine::Node(record.name), settings.mtu);
    match record
        .site
        .map(|site| (site, site.kind.private_network(record.name)))
    {
        None => fabric::connect(layout, machine, mtu).await?,
        Some((_, None)) => fabric::add_port(layout, machine, &fabric::netns(layout, machine)?, mtu).await?,
        Some((site, Some(private))) => {
            remove_router(layout, record.name)?;
            let router =
                Netns::create(&layout.router(record.name)).map_err(fabric_error("create a router"))?;
            sysctl::write(&router, "net/ipv4/ip_forward", "1").map_err(fabric_error("enable forwarding"))?;
            fabric::add_port(layout, machine, &router, mtu).await?;
            let inside = Namespaces::at(layout.namespaces_dir(machine)).netns();
            let peer = format!("name {UPLINK} mtu {mtu} netns {}", inside.display());
            ip(
                &router,
                &format!("link add lan up mtu {mtu} type veth peer {peer}"),
            )?;
            ip(&router, &format!("address add {}/24 dev lan", private.router))?;
            configure_router(&router, site, private.node)?;
        }
    }
    configure_uplink(layout, record).await
}

/// Adds a node's private address, IPv6 address and default route, as far as the node has them. Call this function again
/// after the uplink was down, because the kernel then deletes routes and IPv6 addresses.
pub async fn configure_uplink(layout: &Layout, record: &NodeRecord) -> Result<(), LabError> {
    let node = fabric::netns(layout, Machine::Node(record.name))?;
    let Some(site) = record.site else {
        return add_ipv6(&node, record.name.address()).await;
    };
    let Some(private) = site.kind.private_network(record.name) else {
        add_ipv6(&node, site.address).await?;
        return ip(&node, &format!("-6 route replace default dev {UPLINK}"));
    };
    ip(&node, "link set lo up")?;
    ip(&node, &format!("link set {UPLINK} up"))?;
    ip(
        &node,
        &format!("address replace {}/24 dev {UPLINK}", private.node),
    )?;
    ip(&node, &format!("route replace default via {}", private.router))
}

/// Gives the uplink in `netns` the IPv6 address that belongs to `address`. Does nothing if the uplink cannot have one,
/// because of the kernel or an MTU below 1280.
pub async fn add_ipv6(netns: &Netns, address: Ipv4Addr) -> Result<(), LabError> {
    if !sysctl::read(netns, &format!("net/ipv6/conf/{UPLINK}/disable_ipv6")).is_ok_and(|value| value == "0") {
        return Ok(());
    }
    let address = IpNet::new_assert(ipv6_address(address).into(), 64);
    async { Netlink::open(netns)?.add_address(UPLINK, address).await }
        .await
        .map_err(fabric_error("add an IPv6 address"))
}

/// Replaces the public address of a node's site with the address in `site`. A router forgets all its connections.
pub async fn change_address(layout: &Layout, node: NodeName, site: Site) -> Result<(), LabError> {
    let Some(private) = site.kind.private_network(node) else {
        let node = fabric::netns(layout, Machine::Node(node))?;
        ip(&node, &format!("-6 address flush dev {UPLINK} scope global"))?;
        return add_ipv6(&node, site.address).await;
    };
    let router = Netns::open(&layout.router(node)).map_err(fabric_error("open the router's namespace"))?;
    ip(&router, &format!("-4 address flush dev {UPLINK}"))?;
    configure_router(&router, site, private.node)?;
    let flushed = router
        .run(flush_conntrack)
        .map_err(fabric_error("enter the router's namespace"))?;
    flushed.map_err(LabError::system("flush the router's conntrack table"))
}

/// Removes a node's router, if it has one.
pub fn remove_router(layout: &Layout, node: NodeName) -> Result<(), LabError> {
    Netns::delete(&layout.router(node))
        .map(drop)
        .map_err(fabric_error(format!("remove the router of {node}")))
}

fn configure_router(router: &Netns, site: Site, private: Ipv4Addr) -> Result<(), LabError> {
    run(router, "nft", "nftables", &[&site.router_rules(private)])?;
    ip(
        router,
        &format!("address add {}/{FABRIC_PREFIX} dev {UPLINK}", site.address),
    )
}

/// Deletes all conntrack entries of the calling thread's network namespace, like `conntrack -F`.
fn flush_conntrack() -> nix::Result<()> {
    /// `IPCTNL_MSG_CT_DELETE` in the subsystem `NFNL_SUBSYS_CTNETLINK`.
    const DELETE: u16 = 0x0102;
    /// `NLM_F_REQUEST | NLM_F_ACK`.
    const FLAGS: u16 = 5;
    let netlink = socket(
        AddressFamily::Netlink,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkNetFilter,
    )?;
    let request = [
        &20_u32.to_ne_bytes()[..],
        &DELETE.to_ne_bytes(),
        &FLAGS.to_ne_bytes(),
        &[0; 12],
    ]
    .concat();
    send(netlink.as_raw_fd(), &request, MsgFlags::empty())?;
    // The reply is a header of four 32-bit words, followed by a negative error number or zero.
    let mut reply = [[0; 4]; 5];
    recv(netlink.as_raw_fd(), reply.as_flattened_mut(), MsgFlags::empty())?;
    match libc::c_int::from_ne_bytes(reply[4]) {
        0 => Ok(()),
        error => Err(nix::Error::from_raw(-error)),
    }
}

fn ip(netns: &Netns, line: &str) -> Result<(), LabError> {
    run(netns, "ip", "iproute2", &line.split(' ').collect::<Vec<_>>())
}

/// Runs `program` in `netns`. If the program is missing, the error names its `package`.
fn run(
    netns: &Netns,
    program: &'static str,
    package: &'static str,
    arguments: &[&str],
) -> Result<(), LabError> {
    let output = netns
        .run(|| Command::new(program).args(arguments).output())
        .map_err(fabric_error("enter a site's namespace"))?
        .map_err(|source| LabError::SiteProgram {
            program,
            package,
            source,
        })?;
    if output.status.success() {
        return Ok(());
    }
    Err(fabric_error(format!("configure a site with {program}"))(
        String::from_utf8_lossy(&output.stderr).trim(),
    ))
}
