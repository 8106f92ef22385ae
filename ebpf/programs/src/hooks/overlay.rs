//! What comes out of the tunnel from other nodes: requests and replies of published ports, and packets of networks for
//! tasks here. And what would pass for this node's tunnel on its way out.

use core::mem::size_of;

use aya_ebpf::{bindings::bpf_tunnel_key, helpers::bpf_skb_get_tunnel_key};
use mesh_abi::Be32;
use mesh_abi::addressing::INGRESS_VNI;
use mesh_abi::conntrack::{Direction, Kind, UDP};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{ENCRYPTED, Endpoint, PUBLISHED_ONLY};
use mesh_abi::probe::{CHECK_MARK, CHECK_VNI};

use crate::conntrack::tables::find;
use crate::conntrack::{self, known_flows};
use crate::hooks::ingress;
use crate::maps::{PEERS, config};
use crate::packet::skb::{Skb, now};
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{
    ETH_IPV4, ETH_IPV6, ETH_LEN, FRAGMENT_OFFSET, Frame, Header, Packet, PacketKind, early_fragments, nat,
};
use crate::shared::Lookup;
use crate::tunnel::{encryption, overlay, probe};

/// Whatever comes out of the VXLAN device, or has been decrypted.
#[inline(always)]
pub fn from_tunnel(skb: Skb) -> Result<Verdict, Reject> {
    config()?;
    let key = tunnel_key(skb);
    if key == 0 {
        return Err(DropReason::NoTunnelKey.into());
    }
    let (vni, node) = (key as u32, Be32::new((key >> 32) as u32));
    if is_peer(node) { from_peer(skb, vni, node) } else { Err(DropReason::NotPeer.into()) }
}

/// Whether the address is that of another node's tunnels.
#[inline(always)]
pub fn is_peer(node: Be32) -> bool {
    PEERS.lookup(node).is_some()
}

/// A packet of another node, without the tunnel's headers.
#[inline(always)]
pub fn from_peer(skb: Skb, vni: u32, node: Be32) -> Result<Verdict, Reject> {
    let config = config()?;
    match Frame::read(skb)?.ether_type {
        ETH_IPV4 => {}
        ETH_IPV6 => return Err(DropReason::Ipv6.into()),
        _ => return Err(DropReason::EtherType.into()),
    }
    let mut header = Header::new(vni);
    let mut packet = Packet::new(skb, &mut header);
    packet.read_ip()?;
    if packet.has_options() {
        return Err(DropReason::IpOptions.into());
    }
    // Its ports would be remembered.
    if packet.is_fragment()
        && overlay::endpoint(vni, packet.src).is_some_and(|sender| is_exposed(skb, sender))
    {
        return Err(DropReason::Unencrypted.into());
    }
    packet.read_transport()?;
    if vni == CHECK_VNI {
        return probe::receive_check(&mut packet, node, config);
    }
    early_fragments::keep(&mut packet, node);
    let came = known_flows::key(&packet, known_flows::by_tunnel(vni));
    let verdict = if vni == INGRESS_VNI {
        ingress::from_tunnel(&mut packet, node, config)?
    } else {
        to_task(&mut packet, node)?
    };
    // Or the next packet of its flow would be believed in clear.
    if !encryption::is_decrypted(skb) {
        known_flows::note(&packet, &came, &verdict, node);
    }
    Ok(verdict)
}

/// A packet of a network, from a task of the node that sent it to one here: answers of VIPs get the VIP's address back.
#[inline(always)]
fn to_task(packet: &mut Packet, node: Be32) -> Result<Verdict, Reject> {
    let sender = overlay::endpoint(packet.vni, packet.src).filter(|sender| sender.node == node);
    if is_exposed(packet.skb, sender.ok_or(DropReason::SourceElsewhere)?) {
        return Err(DropReason::Unencrypted.into());
    }
    match packet.kind {
        PacketKind::LostFragment => return Err(DropReason::FragmentUnknown.into()),
        PacketKind::EchoRequest | PacketKind::Other => {}
        PacketKind::Transport | PacketKind::Fragment | PacketKind::IcmpError => restore(packet)?,
    }
    match overlay::endpoint(packet.vni, packet.dst) {
        Some(endpoint) if endpoint.flags & PUBLISHED_ONLY != 0 => Err(DropReason::PublishedOnly.into()),
        Some(endpoint) if endpoint.ifindex != 0 => {
            count(packet.skb, Path::OverlayIn);
            overlay::deliver(packet, endpoint)
        }
        _ => Err(DropReason::NotLocal.into()),
    }
}

/// Whether the packet came in clear, and its sender's do not.
#[inline(always)]
fn is_exposed(skb: Skb, sender: &Endpoint) -> bool {
    sender.flags & ENCRYPTED != 0 && !encryption::is_decrypted(skb)
}

/// On its way out of an uplink. Other nodes believe the tunnel of this one, so nobody else sends in its name: no user of the
/// node, however his socket is bound, and no container behind its address.
#[inline(always)]
pub fn to_uplink(skb: Skb) -> Result<Verdict, Reject> {
    let Some([e0, e1, version, _, _, _, _, _, f0, f1, _, protocol]) = skb.peek::<12, 12>() else {
        return Ok(Verdict::PASS);
    };
    let first = u16::from_be_bytes([f0, f1]) & FRAGMENT_OFFSET == 0;
    if protocol != UDP || !first || u16::from_be_bytes([e0, e1]) != ETH_IPV4 || skb.is_own_tunnel() {
        return Ok(Verdict::PASS);
    }
    let config = config()?;
    let port = ETH_LEN + u32::from(version & 15) * 4 + 2;
    let from_here = skb.load::<4>(ETH_LEN + 12) == Some(config.data_path_addr.bytes());
    if from_here && skb.load::<2>(port) == Some(config.data_path_port.bytes()) {
        return Err(DropReason::ForgedTunnel.into());
    }
    if from_here && skb.mark() == CHECK_MARK {
        return Ok(probe::send_check(skb, config));
    }
    Ok(Verdict::PASS)
}

/// Rewrites a packet that answers a flow of a task here.
#[inline(always)]
fn restore(packet: &mut Packet) -> Result<(), DropReason> {
    let key = packet.key();
    match find(&key) {
        Some(flow)
            if flow.get().direction == Direction::Reverse as u8
                && flow.get().kind != Kind::Published as u8 =>
        {
            let (rewrite, kind) = (flow.get().rewrite, flow.get().kind);
            conntrack::touch(packet, &key, flow, now());
            overlay::count_reverse(packet.skb, kind);
            nat::rewrite(packet, &rewrite)
        }
        _ => {
            packet.settled = 1;
            Ok(())
        }
    }
}

/// Outer source (upper half) and network (lower half) of a packet out of the tunnel, both in host byte order;
/// 0 without a tunnel header to this node's end. One number, because functions return no more.
#[inline(never)]
fn tunnel_key(skb: Skb) -> u64 {
    if encryption::is_decrypted(skb) {
        return encryption::origin(skb);
    }
    // SAFETY: the struct holds only integers, so all zeroes is a valid value.
    let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
    let size = size_of::<bpf_tunnel_key>() as u32;
    // SAFETY: the context is valid, and the size is that of `key`.
    if unsafe { bpf_skb_get_tunnel_key(skb.0, &raw mut key, size, 0) } != 0 {
        return if skb.is_replayed() { skb.replayed_tunnel() } else { 0 };
    }
    // SAFETY: without the IPv6 flag the kernel filled the IPv4 member.
    let (source, destination) =
        unsafe { (key.__bindgen_anon_1.remote_ipv4, key.__bindgen_anon_3.local_ipv4) };
    if !config().is_ok_and(|config| config.data_path_addr.get() == destination) {
        return 0;
    }
    u64::from(source) << 32 | u64::from(key.tunnel_id)
}
