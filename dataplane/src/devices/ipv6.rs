//! Configures IPv6 on the interfaces of tasks and on `mesh-host`. `ebpf/abi/src/ipv6.rs` explains the addresses.
//!
//! Nothing here writes the `forwarding` sysctl of an interface or of `all`. The kernel would then delete the host's
//! default routes from router advertisements (`addrconf_fixup_forwarding`).

use std::net::{IpAddr, Ipv6Addr};

use super::DeviceError;
use crate::desired::Replies;
use crate::netlink::{Link, Netlink, Route, Veth};
use crate::netns::Netns;
use crate::plan::EndpointDevice;
use crate::sysctl::{self, SysctlError};

/// Default gateway of the tasks. Their interfaces have no neighbour discovery, so nothing needs to have this address.
const ROUTER: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1));

fn key(device: &str, name: &str) -> String {
    format!("net/ipv6/conf/{device}/{name}")
}

/// Reads a boolean sysctl of `device`. Returns `None` if the device or the kernel has no IPv6.
pub(super) fn read(netns: &Netns, device: &str, name: &str) -> Option<bool> {
    sysctl::read(netns, &key(device, name))
        .ok()
        .map(|value| value != "0")
}

/// Returns whether the kernel was built or booted without IPv6.
pub fn lacks_ipv6(netns: &Netns) -> bool {
    read(netns, "all", "disable_ipv6").is_none()
}

/// Returns whether the host's administrator permits IPv6.
pub(super) fn is_permitted(netns: &Netns) -> bool {
    read(netns, "all", "disable_ipv6") == Some(false)
}

pub(super) fn disable(netns: &Netns, device: &str) -> Result<(), SysctlError> {
    sysctl::write_existing(netns, &[(&key(device, "disable_ipv6"), "1")])
}

/// Enables IPv6 on `device`, without a link-local address or router solicitations.
pub(super) fn enable(netns: &Netns, device: &str) -> Result<(), SysctlError> {
    let [mode, advertisements, disabled] =
        ["addr_gen_mode", "accept_ra", "disable_ipv6"].map(|it| key(device, it));
    sysctl::write_existing(netns, &[(&mode, "1"), (&advertisements, "0"), (&disabled, "0")])
}

/// Creates a veth pair that inherits IPv6 forwarding, which `bpf_fib_lookup` requires of its input interface. The host
/// still forwards no packet, because that depends only on the sysctl of `all`.
pub(super) async fn add_forwarding_veth(netlink: &Netlink, veth: &Veth<'_>) -> Result<(), DeviceError> {
    let (netns, default) = (netlink.netns(), key("default", "forwarding"));
    if read(netns, "default", "forwarding") != Some(false) {
        return Ok(netlink.add_veth(veth).await?);
    }
    sysctl::write(netns, &default, "1")?;
    let added = netlink.add_veth(veth).await;
    sysctl::write(netns, &default, "0")?;
    Ok(added?)
}

/// Returns the address of a task's interface, if the default route uses it. Without IPv6 in the kernel, the
/// interface counts as having the `wanted` address, so that it is left alone.
pub(super) async fn observe(
    inside: &Netlink,
    link: &Link,
    wanted: Option<Ipv6Addr>,
    replies: Option<Replies>,
) -> Result<Option<Ipv6Addr>, DeviceError> {
    let addresses = inside.reachable_ipv6_addresses(link.index).await?;
    Ok(match wanted {
        None => addresses.first().copied(),
        Some(_) if lacks_ipv6(inside.netns()) => wanted,
        Some(address) => {
            let is_routed = match replies {
                Some(replies) => inside.reply_gateway(address.into(), replies).await? == Some(ROUTER),
                None => inside
                    .ipv6_routes()
                    .await?
                    .contains(&Route::default_via(ROUTER, &link.name)),
            };
            wanted.filter(|_| is_routed && addresses.contains(&address))
        }
    })
}

/// Gives the interface with a task's default route its IPv6 address and default route, or removes both.
pub(super) async fn configure(inside: &Netlink, device: &EndpointDevice) -> Result<(), DeviceError> {
    let name = device.inside.as_str();
    let Some(address) = device.ipv6_address else {
        return Ok(disable(inside.netns(), name)?);
    };
    if lacks_ipv6(inside.netns()) {
        return Ok(());
    }
    // The namespace may start with IPv6 disabled, because of the kernel's command line or Docker before version 26.
    sysctl::write_existing(inside.netns(), &[(&key("lo", "disable_ipv6"), "0")])?;
    enable(inside.netns(), name)?;
    inside.add_address(name, IpAddr::V6(address).into()).await?;
    if let Some(replies) = device.replies {
        return Ok(inside
            .route_replies(address.into(), &Route::default_via(ROUTER, name), replies)
            .await?);
    }
    // Keep a running task's outgoing connections on the interface that had the default route.
    if !device.dns_route
        && let Some(previous) = inside
            .ipv6_routes()
            .await?
            .iter()
            .find(|it| it.gateway == Some(ROUTER) && it.link != name)
        && let Some(source) = inside
            .addresses(&previous.link)
            .await?
            .iter()
            .find(|it| it.addr().is_ipv6())
    {
        inside.set_source_route(source.addr(), previous).await?;
    }
    Ok(inside.set_route(&Route::default_via(ROUTER, name)).await?)
}
