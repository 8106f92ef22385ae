//! Sends a backend's replies to the clients of a published port. This code runs on the backend's node.
//!
//! A reply either goes back through the ingress node, which received the client's request, or goes directly to the
//! client. A direct reply has the ingress node's address as its source address.

use mesh_abi::Be32;
use mesh_abi::addressing::{INGRESS_VNI, LOOPBACK_CLIENT, TASK_CLIENT, mac_of, reply_mac};
use mesh_abi::counter::Path;
use mesh_abi::net::{NodeConfig, OFF_LINK, REPLY_DIRECT};

use crate::lb::host_reply;
use crate::lb::uplinks::{self, own_address};
use crate::maps::PEERS;
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{FIN, Packet, RST, SYN, nat};
use crate::shared::Lookup;
use crate::tunnel::overlay;

/// Sends a backend's reply towards the client. Reverse NAT must already have been applied.
///
/// `node` is the node that received the client's request. Setting `through` disables direct server return, so that the
/// reply always travels via `node`. `flags` are passed to [`overlay::encapsulate`].
#[inline(always)]
pub fn send(
    packet: &mut Packet,
    node: Be32,
    through: bool,
    flags: u32,
    config: &NodeConfig,
) -> Result<Verdict, Reject> {
    if node == config.data_path_addr {
        if host_reply::is_own_client(packet.dst) {
            return host_reply::send(packet);
        }
        count(packet.skb, Path::ReplyLocal);
        let uplink = uplinks::to_client(packet.skb, packet.dst, packet.src);
        return Ok(Verdict::uplink(uplink.unwrap_or(config.uplink_ifindex)));
    }
    let mtu = overlay::tunnel_mtu(node, config);
    nat::clamp_mss(packet, || mtu)?;
    // Send the backend's reply directly to the client if direct server return is allowed. Otherwise, tunnel the reply
    // to the node that received the request (`node`). Three kinds of reply are always tunnelled:
    //
    // - IPv6 replies, because this node may have no IPv6 route.
    // - Replies to a client that runs on that node.
    // - SYN, FIN and RST packets. That node needs them to tell the real client's packets from spoofed packets.
    let own_client = matches!(packet.dst, LOOPBACK_CLIENT | TASK_CLIENT) || packet.dst == packet.src;
    if config.flags & REPLY_DIRECT != 0 && !own_client && !through && !packet.is_ipv6() && is_on_link(node) {
        if packet.flags & (SYN | FIN | RST) == 0 {
            return direct(packet, config);
        }
        packet.cacheable = 0;
    }
    count(packet.skb, Path::ReplyOut);
    nat::set_macs(packet.skb, mac_of(config.data_path_addr), reply_mac(node))?;
    overlay::encapsulate(packet, INGRESS_VNI, node, mtu, flags, config)
}

/// Sends a reply directly to the client. If the client is this node, the reply is injected as if it had arrived on the
/// uplink.
#[inline(always)]
fn direct(packet: &Packet, config: &NodeConfig) -> Result<Verdict, Reject> {
    let Some(own) = own_address(packet.dst) else {
        count(packet.skb, Path::ReplyDirect);
        return Ok(Verdict::uplink(config.uplink_ifindex));
    };
    count(packet.skb, Path::ReplyInject);
    nat::set_macs(packet.skb, mac_of(packet.src), own.mac)?;
    Ok(Verdict::inject(own.ifindex))
}

#[inline(always)]
fn is_on_link(node: Be32) -> bool {
    PEERS.lookup(node).is_some_and(|peer| peer.flags & OFF_LINK == 0)
}
