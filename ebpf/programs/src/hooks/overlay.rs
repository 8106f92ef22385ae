//! The `overlay_ingress` hook, which handles tunnel packets from other nodes, and the `uplink_egress` hook, which
//! protects the tunnel against spoofing.
//!
//! `uplink_ingress` decapsulates most tunnel packets itself and calls [`from_peer`] directly.
//!
//! ```text
//! VXLAN or TAP device -> overlay_ingress -+- network's VNI -> check sender and policy, reverse NAT -> task
//!                                         +- ingress VNI ---> hooks::ingress
//!                                         +- `CHECK_VNI` ---> echo to the sender, or deliver to meshd
//!
//! outgoing packet -> uplink_egress -+- imitates tunnel traffic -> drop
//!                                   +- meshd's path probe ------> tunnel
//!                                   +- otherwise ---------------> network
//! ```

use core::mem::size_of;

use aya_ebpf::{bindings::bpf_tunnel_key, helpers::bpf_skb_get_tunnel_key};
use mesh_abi::Be32;
use mesh_abi::addressing::INGRESS_VNI;
use mesh_abi::conntrack::{Direction, Flow, FlowKey, INBOUND, Kind, UDP};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{ENCRYPTED, Endpoint, NodeConfig, PUBLISHED_ONLY, REFUSE_PLAINTEXT};
use mesh_abi::probe::{CHECK_MARK, CHECK_VNI};

use crate::conntrack::{self, flow_cache, ownership};
use crate::hooks::ingress;
use crate::lb::{hold, steering};
use crate::maps::{PEERS, config};
use crate::packet::skb::{Skb, now};
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{
    ETH_IPV4, ETH_IPV6, ETH_LEN, FRAGMENT_OFFSET, Frame, Packet, PacketKind, early_fragments, local_reply,
    nat,
};
use crate::policy::{self, Role};
use crate::shared::{Lookup, Shared};
use crate::tunnel::{encryption, overlay, probe};
use crate::{ports, scratch};

/// Handles a packet that arrives on the VXLAN device or on the encryption TAP device. Drops the packet unless its
/// sender is another cluster node.
#[inline(always)]
pub fn from_tunnel(skb: Skb) -> Result<Verdict, Reject> {
    flow_cache::start_slow_path()?;
    config()?;
    let key = tunnel_key(skb);
    if key == 0 {
        return Err(DropReason::NoTunnelKey.into());
    }
    let (vni, node) = (key as u32, Be32::new((key >> 32) as u32));
    if is_peer(node) {
        from_peer(skb, vni, node)
    } else {
        Err(DropReason::NotPeer.into())
    }
}

/// Returns whether `node` is the tunnel address of another cluster node.
#[inline(always)]
pub fn is_peer(node: Be32) -> bool {
    PEERS.lookup(node).is_some()
}

/// Validates a decapsulated packet from the peer `node` and dispatches it by VNI.
#[inline(always)]
pub fn from_peer(skb: Skb, vni: u32, node: Be32) -> Result<Verdict, Reject> {
    let config = config()?;
    if config.flags & REFUSE_PLAINTEXT != 0 && !encryption::is_decrypted(skb) {
        return Err(DropReason::Unencrypted.into());
    }
    let ether_type = Frame::read(skb)?.ether_type;
    if ether_type == ETH_IPV6 && vni != INGRESS_VNI {
        return Err(DropReason::Ipv6.into());
    }
    // SAFETY: the program parses only this packet.
    let mut packet = Packet::new(skb, unsafe { scratch::header(vni) }?);
    packet.read_network(ether_type)?;
    if packet.has_options() {
        return Err(DropReason::IpOptions.into());
    }
    // Drop a plaintext fragment if the sender's network is encrypted. Do this before parsing the transport header,
    // because parsing would store the untrusted fragment's ports in the `FRAGMENTS` map.
    if packet.is_fragment()
        && overlay::endpoint(vni, packet.src).is_some_and(|sender| lacks_encryption(skb, sender))
    {
        return Err(DropReason::Unencrypted.into());
    }
    packet.read_transport()?;
    if vni == CHECK_VNI {
        return probe::receive_check(&mut packet, node, config);
    }
    early_fragments::keep(&mut packet, node);
    let decrypted = if encryption::is_decrypted(skb) {
        flow_cache::DECRYPTED
    } else {
        0
    };
    flow_cache::note_arrival(&packet, flow_cache::tunnel_origin(vni) | decrypted, node)?;
    let verdict = if vni == INGRESS_VNI {
        ingress::from_tunnel(&mut packet, node, config)?
    } else {
        to_task(&mut packet, node, config)?
    };
    flow_cache::cache_verdict(&packet, &verdict);
    Ok(verdict)
}

/// Delivers an overlay packet from a task on `node` to a local task, if network policy allows that. If the packet is a
/// reply to a request that was sent to a VIP, its source address is rewritten to that VIP.
#[inline(always)]
fn to_task(packet: &mut Packet, node: Be32, config: &NodeConfig) -> Result<Verdict, Reject> {
    let sender = overlay::endpoint(packet.vni, packet.src).filter(|sender| sender.node == node);
    let sender = sender.ok_or(DropReason::SourceElsewhere)?;
    if lacks_encryption(packet.skb, sender) {
        return Err(DropReason::Unencrypted.into());
    }
    if packet.kind == PacketKind::LostFragment {
        return Err(DropReason::FragmentUnknown.into());
    }
    let target = match overlay::endpoint(packet.vni, packet.dst) {
        Some(endpoint) if endpoint.flags & PUBLISHED_ONLY != 0 => {
            return Err(DropReason::PublishedOnly.into());
        }
        Some(endpoint) if endpoint.ifindex != 0 => endpoint,
        _ => return Err(DropReason::NotLocal.into()),
    };
    if lacks_encryption(packet.skb, target) {
        return Err(DropReason::Unencrypted.into());
    }
    let key = packet.key();
    let has_ports = !matches!(packet.kind, PacketKind::EchoRequest | PacketKind::Other);
    let flow = if has_ports {
        ownership::find_for_sender(&key, sender.id)
    } else {
        None
    };
    if target.policy != 0 {
        if !overlay::is_sent_by(packet.skb, sender.id) {
            return Err(DropReason::SourceElsewhere.into());
        }
        let is_reply = packet.dst == packet.tuple.dst && !packet.is_syn() && flow.is_some_and(is_reverse);
        let role = Role::of_request(packet, flow.is_some());
        if !is_reply && let Err(reject) = policy::check_caller(packet, target.policy, sender.id, role) {
            let source = packet.dst;
            if !local_reply::reject(packet, &reject, source) {
                return Ok(Verdict::DROP);
            }
            packet.sender = target.id;
            return overlay::forward(packet, target.flags, sender, config);
        }
    }
    let is_proxied = flow.is_some_and(|flow| flow.get().kind == Kind::FromProxy as u8);
    let target = if is_proxied { steering::proxy()? } else { target };
    if has_ports {
        track(packet, &key, flow, sender, target)?;
    }
    count(packet.skb, Path::OverlayIn);
    overlay::deliver(packet, target)
}

/// Returns whether the packet arrived in plaintext although `side`, its sender or target, requires encryption.
#[inline(always)]
fn lacks_encryption(skb: Skb, side: &Endpoint) -> bool {
    side.flags & ENCRYPTED != 0 && !encryption::is_decrypted(skb)
}

/// Handles a packet that leaves through an uplink. Drops the packet if it imitates this node's VXLAN traffic. If it is
/// one of the daemon's path check packets, sends it into the tunnel.
///
/// Peers trust every UDP packet that this node's address sends to the VXLAN port, so only the dataplane may send such
/// packets. Host processes and masqueraded containers may not.
#[inline(always)]
pub fn to_uplink(skb: Skb) -> Result<Verdict, Reject> {
    let Some([e0, e1, version, _, _, _, _, _, f0, f1, _, protocol]) = skb.peek::<12, 12>() else {
        return Ok(Verdict::PASS);
    };
    let first = u16::from_be_bytes([f0, f1]) & FRAGMENT_OFFSET == 0;
    if protocol != UDP || !first || u16::from_be_bytes([e0, e1]) != ETH_IPV4 || skb.is_own_tunnel() {
        return Ok(Verdict::PASS);
    }
    if skb.mark() != CHECK_MARK && ports::is_foreign(skb) {
        return Ok(Verdict::PASS);
    }
    outgoing_datagram(skb, ETH_LEN, version)
}

/// Does the work of [`to_uplink`] for a packet that starts with its IP header.
#[inline(always)]
pub fn to_ip_uplink(skb: Skb) -> Result<Verdict, Reject> {
    let Some([version, _, _, _, _, _, f0, f1, _, protocol]) = skb.peek::<0, 10>() else {
        return Ok(Verdict::PASS);
    };
    let first = u16::from_be_bytes([f0, f1]) & FRAGMENT_OFFSET == 0;
    if protocol != UDP || !first || version >> 4 != 4 || skb.is_own_tunnel() {
        return Ok(Verdict::PASS);
    }
    outgoing_datagram(skb, 0, version)
}

/// Checks an outgoing UDP datagram. Drops it if it imitates tunnel traffic, or sends it into the tunnel if it is one of
/// meshd's path check packets. `ip` is the offset of the IP header, and `version` is the first byte of that header.
#[inline(always)]
fn outgoing_datagram(skb: Skb, ip: u32, version: u8) -> Result<Verdict, Reject> {
    let config = config()?;
    let port = ip + u32::from(version & 15) * 4 + 2;
    let from_here = skb.load::<4>(ip + 12) == Some(config.data_path_addr.bytes());
    if from_here && skb.load::<2>(port) == Some(config.data_path_port.bytes()) {
        return Err(DropReason::ForgedTunnel.into());
    }
    if from_here && skb.mark() == CHECK_MARK {
        if ip == 0 {
            skb.add_ethernet_header()?;
        }
        return Ok(probe::send_check(skb, config));
    }
    Ok(Verdict::PASS)
}

/// Returns whether `flow` is the reply-direction conntrack entry of a flow opened by a task.
#[inline(always)]
fn is_reverse(flow: &Shared<Flow>) -> bool {
    flow.get().direction == Direction::Reverse as u8 && flow.get().kind != Kind::Published as u8
}

/// Applies reverse NAT if the packet is a reply to a flow that a local task opened. Otherwise tracks a UDP flow to
/// `target`. `flow` is the conntrack entry for the packet's key `key`.
#[inline(always)]
fn track(
    packet: &mut Packet,
    key: &FlowKey,
    flow: Option<&Shared<Flow>>,
    sender: &Endpoint,
    target: &Endpoint,
) -> Result<(), DropReason> {
    match flow {
        Some(flow) if is_reverse(flow) => {
            hold::check_reply(packet, key, flow)?;
            let (rewrite, kind) = (flow.get().rewrite, flow.get().kind);
            conntrack::touch(packet, key, flow, now());
            overlay::count_reverse(packet.skb, kind);
            return nat::rewrite(packet, &rewrite);
        }
        Some(flow) if flow.get().flags & INBOUND != 0 && flow.get().backend == target.id => {
            conntrack::touch(packet, key, flow, now());
            // Cache the flow even if it is not established, so that one-way traffic such as syslog uses the fast path
            // too.
            packet.cacheable = 1;
        }
        _ if key.protocol == UDP && packet.kind != PacketKind::IcmpError => {
            ownership::remember_inbound(key, sender.id, target.id, now());
        }
        _ => packet.cacheable = 1,
    }
    Ok(())
}

/// Returns the outer source address (upper 32 bits) and VNI (lower 32 bits) of a decapsulated packet, in host byte
/// order.
///
/// Returns 0 if the packet has no tunnel metadata or was not sent to this node's tunnel address. The values are packed
/// because a BPF function can return only one integer.
#[inline(never)]
fn tunnel_key(skb: Skb) -> u64 {
    if encryption::is_decrypted(skb) {
        return encryption::origin(skb).map_or(0, |(vni, node)| u64::from(node.get()) << 32 | u64::from(vni));
    }
    // SAFETY: the struct holds only integers, so all zeroes is a valid value.
    let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
    let size = size_of::<bpf_tunnel_key>() as u32;
    // SAFETY: `skb.0` is the context of the running program, and `size` is the size of `key`.
    if unsafe { bpf_skb_get_tunnel_key(skb.0, &raw mut key, size, 0) } != 0 {
        return if skb.is_replayed() {
            skb.replayed_tunnel()
        } else {
            0
        };
    }
    // SAFETY: the helper was called without `BPF_F_TUNINFO_IPV6`, so the kernel has written the IPv4 members of both
    // unions.
    let (source, destination) =
        unsafe { (key.__bindgen_anon_1.remote_ipv4, key.__bindgen_anon_3.local_ipv4) };
    if !config().is_ok_and(|config| config.data_path_addr.get() == destination) {
        return 0;
    }
    u64::from(source) << 32 | u64::from(key.tunnel_id)
}
