//! Between endpoints of a network: straight to a task of this node, through the tunnel to others.

use mesh_abi::Be32;
use mesh_abi::addressing::{mac_of, task_mac};
use mesh_abi::conntrack::Kind;
use mesh_abi::counter::Path;
use mesh_abi::net::{ENCRYPTED, Endpoint, EndpointKey, NodeConfig};

use crate::maps::{ENDPOINTS, PEERS};
use crate::packet::buffer::Buffer;
use crate::packet::skb::Skb;
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{ETH_LEN, Packet, nat};
use crate::shared::Lookup;
use crate::tunnel::encryption;

/// The endpoint that has the address in the network.
#[inline(always)]
pub fn endpoint(vni: u32, address: Be32) -> Option<&'static Endpoint> {
    ENDPOINTS.lookup(EndpointKey { vni, address })
}

/// Hands the packet to a task of this node.
#[inline(always)]
pub fn deliver(packet: &Packet, endpoint: &Endpoint) -> Result<Verdict, Reject> {
    nat::set_macs(packet.skb, mac_of(packet.src), task_mac(endpoint.id))?;
    Ok(Verdict::task(endpoint.ifindex))
}

/// Sends a task's packet to an endpoint of its network, here or elsewhere.
#[inline(always)]
pub fn forward(packet: &Packet, endpoint: &Endpoint, config: &NodeConfig) -> Result<Verdict, Reject> {
    if endpoint.ifindex != 0 {
        count(packet.skb, Path::Local);
        return deliver(packet, endpoint);
    }
    if endpoint.flags & ENCRYPTED != 0 {
        return encryption::send(packet.skb, endpoint);
    }
    let mtu = tunnel_mtu(endpoint.node, config);
    fits(packet, mtu)?;
    count(packet.skb, Path::OverlayOut);
    nat::set_macs(packet.skb, mac_of(packet.src), mac_of(endpoint.address))?;
    Ok(encapsulate(packet, endpoint.vni, endpoint.node, mtu, config))
}

/// Largest inner packet that fits the tunnel to the node.
#[inline(always)]
pub fn tunnel_mtu(node: Be32, config: &NodeConfig) -> u32 {
    match PEERS.lookup(node) {
        Some(peer) if peer.tunnel_mtu != 0 => peer.tunnel_mtu,
        _ => config.tunnel_mtu,
    }
}

/// Bytes of the packet, or of each segment that it will be cut into.
#[inline(always)]
fn size(packet: &Packet) -> u32 {
    let segment = packet.skb.gso_size();
    if segment == 0 {
        return packet.total.into();
    }
    let header = if packet.tcp_len == 0 { 8 } else { u32::from(packet.tcp_len) };
    packet.l4 - ETH_LEN + header + segment
}

/// Whether the packet, or each segment that it will be cut into, has at most `mtu` bytes. One that may be
/// fragmented passes: the outer packet is.
#[inline(always)]
pub fn fits(packet: &Packet, mtu: u32) -> Result<(), Reject> {
    if size(packet) > mtu && packet.dont_fragment() { Err(Reject::too_big(mtu)) } else { Ok(()) }
}

/// Sends the packet into the tunnel, which takes `mtu` bytes at once. What is larger is the VXLAN device's, which cuts it.
#[inline(always)]
pub fn encapsulate(packet: &Packet, vni: u32, node: Be32, mtu: u32, config: &NodeConfig) -> Verdict {
    Verdict::tunnel(config.vxlan_ifindex, vni, node, if size(packet) > mtu { 0 } else { mtu })
}

/// Counts an answer that gets its VIP back.
#[inline(always)]
pub fn count_reverse(skb: Skb, kind: u8) {
    if kind == Kind::Vip as u8 {
        count(skb, Path::VipReverse);
    }
}
