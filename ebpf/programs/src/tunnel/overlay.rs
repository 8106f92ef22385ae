//! Forwarding between the endpoints of a network: directly to local tasks, and through the tunnel to remote tasks.

use mesh_abi::Be32;
use mesh_abi::addressing::{mac_number, mac_of, task_mac};
use mesh_abi::conntrack::Kind;
use mesh_abi::counter::Path;
use mesh_abi::ipv6::MTU_MIN;
use mesh_abi::net::{Endpoint, EndpointKey, NodeConfig};

use crate::maps::{ENDPOINTS, PEERS};
use crate::packet::buffer::Buffer;
use crate::packet::skb::Skb;
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{ETH_LEN, Packet, nat};
use crate::shared::Lookup;
use crate::tunnel::encryption;

/// Looks up the endpoint with `address` in the network `vni`.
#[inline(always)]
pub fn endpoint(vni: u32, address: Be32) -> Option<&'static Endpoint> {
    ENDPOINTS.lookup(EndpointKey { vni, address })
}

/// Sets the MAC addresses and returns the verdict that delivers the packet to a local task.
#[inline(always)]
pub fn deliver(packet: &Packet, endpoint: &Endpoint) -> Result<Verdict, Reject> {
    nat::set_macs(packet.skb, mac_of(packet.src), task_mac(endpoint.id))?;
    Ok(Verdict::task(endpoint.ifindex))
}

/// Forwards a task's packet to a local or remote endpoint in its network. For a remote endpoint, the path continues on
/// that node in `hooks::overlay`. The inner source MAC address then carries the sender's endpoint ID.
///
/// The packet is encrypted if either side requires that. The sides differ only between a gateway and a task.
#[inline(always)]
pub fn forward(
    packet: &Packet,
    sender_flags: u32,
    endpoint: &Endpoint,
    config: &NodeConfig,
) -> Result<Verdict, Reject> {
    if endpoint.ifindex != 0 {
        count(packet.skb, Path::Local);
        return deliver(packet, endpoint);
    }
    let mtu = tunnel_mtu(endpoint.node, config);
    // The encryption server splits large packets itself.
    if !encryption::applies(endpoint.flags | sender_flags, config) {
        fits(packet, mtu)?;
        count(packet.skb, Path::OverlayOut);
    }
    nat::set_macs(packet.skb, task_mac(packet.sender), mac_of(endpoint.address))?;
    encapsulate(
        packet,
        endpoint.vni,
        endpoint.node,
        mtu,
        endpoint.flags | sender_flags,
        config,
    )
}

/// Returns whether a tunnelled packet was sent by the endpoint `sender`, according to the endpoint ID in its inner
/// source MAC address.
///
/// The source IP address does not prove this. It may have been reassigned to a new task that this node does not know
/// yet, for example because meshd is stopped.
#[inline(never)]
pub fn is_sent_by(skb: Skb, sender: u32) -> bool {
    let Some(mac) = skb.peek::<6, 6>() else {
        return false;
    };
    if encryption::is_decrypted(skb) {
        [mac[0], mac[1]] == (sender as u16).to_be_bytes()
    } else {
        mac_number(mac) == sender
    }
}

/// Returns the maximum size in bytes of an inner IP packet in the tunnel to `node`.
#[inline(always)]
pub fn tunnel_mtu(node: Be32, config: &NodeConfig) -> u32 {
    match PEERS.lookup(node) {
        Some(peer) if peer.tunnel_mtu != 0 => peer.tunnel_mtu,
        _ => config.tunnel_mtu,
    }
}

/// Returns the size in bytes of the IP packet or, for a GSO packet, of each segment.
#[inline(always)]
fn size(packet: &Packet) -> u32 {
    let segment = packet.skb.gso_size();
    if segment == 0 {
        return packet.total.into();
    }
    let header = if packet.tcp_len == 0 {
        8
    } else {
        u32::from(packet.tcp_len)
    };
    packet.l4 - ETH_LEN + header + segment
}

/// Checks that the packet fits `mtu`. Fails with an ICMP "fragmentation needed" rejection if the packet is too large
/// and has the Don't Fragment bit set. For a GSO packet, the size of a segment is compared with `mtu`.
#[inline(always)]
pub fn fits(packet: &Packet, mtu: u32) -> Result<(), Reject> {
    // An IPv6 sender ignores a lower MTU.
    let mtu = mtu.max(u32::from(packet.is_ipv6()) * u32::from(MTU_MIN));
    if size(packet) > mtu && packet.dont_fragment() {
        Err(Reject::too_big(mtu))
    } else {
        Ok(())
    }
}

/// Returns the verdict that tunnels the packet to `node`, encrypted if [`encryption::applies`] to `flags`. All task
/// traffic between nodes passes this function. A plaintext packet larger than `mtu` goes through the VXLAN device,
/// which fragments it.
#[inline(always)]
pub fn encapsulate(
    packet: &Packet,
    vni: u32,
    node: Be32,
    mtu: u32,
    flags: u32,
    config: &NodeConfig,
) -> Result<Verdict, Reject> {
    if encryption::applies(flags, config) {
        return encryption::send(packet.skb, vni, node);
    }
    Ok(Verdict::tunnel(
        config.vxlan_ifindex,
        vni,
        node,
        if size(packet) > mtu { 0 } else { mtu },
    ))
}

/// Adds a reply to the `VipReverse` traffic counter if its flow was addressed to a service's virtual IP. `kind` is the
/// numeric value of the flow's `Kind`.
#[inline(always)]
pub fn count_reverse(skb: Skb, kind: u8) {
    if kind == Kind::Vip as u8 {
        count(skb, Path::VipReverse);
    }
}
