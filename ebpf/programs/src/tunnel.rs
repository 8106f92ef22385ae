//! Headers of the tunnel (VXLAN, RFC 7348), written and taken off here. What this cannot do is left to the VXLAN device,
//! with the same result.

pub mod encryption;
pub mod overlay;
pub mod probe;

use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
use aya_ebpf::bindings::{
    BPF_ADJ_ROOM_ENCAP_L2_SHIFT, BPF_F_ADJ_ROOM_ENCAP_L2_ETH, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4,
    BPF_F_ADJ_ROOM_ENCAP_L4_UDP, BPF_F_ADJ_ROOM_FIXED_GSO, TC_ACT_SHOT,
};
use aya_ebpf::helpers::{bpf_skb_adjust_room, bpf_skb_pull_data};
use mesh_abi::addressing::{INGRESS_VNI, OVERHEAD};
use mesh_abi::cache::NextHop;
use mesh_abi::conntrack::UDP;
use mesh_abi::net::{HOST_TUNNELS, NodeConfig};
use mesh_abi::probe::CHECK_VNI;
use mesh_abi::{Be32, checksum};

use crate::maps::CONFIG;
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Skb, half_at, word_at};
use crate::packet::{DONT_FRAGMENT, ETH_IPV4, FRAGMENTED, nat, next_hop};
use crate::shared::Shared;

/// Time to live of outer packets.
pub const TTL: u8 = 64;
/// First bytes of the tunnel's own header: it names a network.
const NAMES_NETWORK: u16 = 0x0800;
/// First byte of an IP header without options.
const PLAIN: u8 = 0x45;
/// Largest packet that gets a header: the outer IP packet has 65,535 bytes at most.
const LARGEST: u32 = 65_535 + 14 - OVERHEAD;
/// `BPF_F_ADJ_ROOM_DECAP_L4_UDP`: a packet of several segments is not a tunnel's any more. Kernels of 2025 and before refuse
/// it; such packets are the device's there.
const DECAP_UDP: u64 = 1 << 10;
/// Outer Ethernet, IP and UDP header, the tunnel's own, and the inner Ethernet header.
const HEADERS: usize = 64;

/// Sends the packet to a node through the tunnel; `None` leaves it as it is.
#[inline(always)]
pub fn send(skb: Skb, vni: u32, node: Be32) -> Option<i64> {
    let config = CONFIG.get(0)?;
    let (inner, congestion, from) = inner_facts(skb, config)?;
    let hop = next_hop::between(skb, config.data_path_addr, node)?;
    let flags = BPF_F_ADJ_ROOM_FIXED_GSO
        | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4
        | BPF_F_ADJ_ROOM_ENCAP_L4_UDP
        | BPF_F_ADJ_ROOM_ENCAP_L2_ETH;
    let flags = u64::from(flags) | 14 << BPF_ADJ_ROOM_ENCAP_L2_SHIFT;
    // SAFETY: the context is valid. The call invalidates packet pointers; the verifier rejects any later use of them.
    if unsafe { bpf_skb_adjust_room(skb.0, OVERHEAD.cast_signed(), BPF_ADJ_ROOM_MAC, flags) } != 0 {
        return None;
    }
    let total = (skb.len() - 14) as u16;
    let outer = outer_headers(config, hop, congestion, total, from, vni, inner);
    // Packets of networks come from tasks, and no card has summed them.
    if vni == INGRESS_VNI {
        skb.add_to_sum(&outer);
    }
    // The Ethernet header in front was the inner one.
    if !skb.poke::<14, 25>(outer) {
        return Some(i64::from(TC_ACT_SHOT));
    }
    Some(next_hop::send(skb, hop))
}

/// What the headers take from a packet: its link-layer addresses, its word of congestion, and the source port of its flow. `None`
/// when it is the VXLAN device's.
#[inline(always)]
pub fn inner_facts(skb: impl Buffer, config: &NodeConfig) -> Option<([u16; 6], u16, u16)> {
    let (data, end) = skb.linear();
    if data + 38 > end || skb.len() > LARGEST || config.flags & HOST_TUNNELS != 0 {
        return None;
    }
    // SAFETY: the check above covers every offset that is read, and the offsets are even.
    let half = |at: usize| unsafe { half_at(data + at) };
    let inner = [half(0), half(2), half(4), half(6), half(8), half(10)];
    let congestion = half(14).to_be() & 3;
    let addresses = u32::from(half(26) ^ half(30)) << 16 | u32::from(half(28) ^ half(32));
    // Fragments of one packet go one way.
    let ports = if half(20).to_be() & FRAGMENTED == 0 { u32::from(half(34) ^ half(36)) } else { 0 };
    let from = 0xc000 | ((addresses ^ ports).wrapping_mul(0x9e37_79b1) >> 18) as u16;
    Some((inner, congestion, from))
}

/// IP and UDP header, the tunnel's own, and the inner Ethernet header.
#[inline(always)]
pub fn outer_headers(
    config: &NodeConfig,
    hop: &Shared<NextHop>,
    congestion: u16,
    total: u16,
    from: u16,
    vni: u32,
    [d0, d1, d2, s0, s1, s2]: [u16; 6],
) -> [u16; 25] {
    let ([o0, o1], [n0, n1]) = (nat::halves_of(config.data_path_addr), nat::halves_of(hop.get().address));
    let id = next_hop::next_id(hop);
    // Routers on the way may cut all but checks: their limits change.
    let fragment = if vni == CHECK_VNI { DONT_FRAGMENT.to_be() } else { 0 };
    let version = (u16::from(PLAIN) << 8 | congestion).to_be();
    let life = (u16::from(TTL) << 8 | u16::from(UDP)).to_be();
    let sum = [version, total.to_be(), id, fragment, life, o0, o1, n0, n1];
    let check = checksum::finish(sum.iter().fold(0, |sum, half| sum + u32::from(*half)));
    let (high, low) = ((vni >> 8) as u16, (vni << 8) as u16);
    [
        version,
        total.to_be(),
        id,
        fragment,
        life,
        check,
        o0,
        o1,
        n0,
        n1,
        from.to_be(),
        config.data_path_port.raw(),
        (total - 20).to_be(),
        0,
        NAMES_NETWORK.to_be(),
        0,
        high.to_be(),
        low.to_be(),
        d0,
        d1,
        d2,
        s0,
        s1,
        s2,
        ETH_IPV4.to_be(),
    ]
}

/// Network and outer source of a packet that came through the tunnel; `None` for any other, and for what the VXLAN device
/// has to take.
#[inline(always)]
pub fn read(skb: Skb) -> Option<(u32, Be32)> {
    if !is_tunnels(skb, CONFIG.get(0)?) {
        return None;
    }
    let (data, end) = skb.linear();
    if data + HEADERS > end {
        // SAFETY: the context is valid. The call invalidates packet pointers; the verifier rejects any later use of
        // them.
        unsafe { bpf_skb_pull_data(skb.0, HEADERS as u32 + 40) };
    }
    origin(skb)
}

/// The same of a packet that [`is_tunnels`], with its headers in the linear part.
#[inline(always)]
pub fn origin(skb: impl Buffer) -> Option<(u32, Be32)> {
    let (data, end) = skb.linear();
    if data + HEADERS > end {
        return None;
    }
    // SAFETY: the check above covers every offset that is read, and the offsets are even.
    let half = |at: usize| unsafe { half_at(data + at) };
    // SAFETY: the check above covers every offset that is read, and the offsets are even.
    let (node, vni) = unsafe { (Be32::from_raw(word_at(data + 26)), u32::from_be(word_at(data + 46)) >> 8) };
    let ipv4 = half(42) == NAMES_NETWORK.to_be() && half(62) == ETH_IPV4.to_be();
    if ipv4 { Some((vni, node)) } else { None }
}

/// Takes the headers off such a packet. Without success it is as it was, and the VXLAN device's.
#[inline(always)]
pub fn take_off(skb: Skb) -> bool {
    let (data, end) = skb.linear();
    if data + HEADERS > end {
        return false;
    }
    // SAFETY: the check above covers every offset that is read, and the offsets are even.
    let mac = |at: usize| unsafe { half_at(data + at) };
    let macs = [mac(50), mac(52), mac(54), mac(56), mac(58), mac(60)];
    let joined = if skb.gso_size() == 0 { 0 } else { DECAP_UDP };
    let flags = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO) | joined;
    // SAFETY: the context is valid. The call invalidates packet pointers; the verifier rejects any later use of them.
    if unsafe { bpf_skb_adjust_room(skb.0, -OVERHEAD.cast_signed(), BPF_ADJ_ROOM_MAC, flags) } != 0 {
        return false;
    }
    // What was taken off lay behind the outer Ethernet header.
    skb.poke::<0, 6>(macs)
}

/// Whether it is a packet to this node's end of the tunnel that can be taken as it is: whole, without a checksum of its own
/// (the inner one has), and without word of congestion, which would have to be passed on (RFC 6040).
#[inline(always)]
pub fn is_tunnels(skb: impl Buffer, config: &NodeConfig) -> bool {
    let (data, end) = skb.linear();
    // What comes in elsewhere has to pass the node's own checks of its source.
    let elsewhere = skb.ifindex() != config.uplink_ifindex || config.flags & HOST_TUNNELS != 0;
    if elsewhere || data + 42 > end || skb.len() < HEADERS as u32 + 20 {
        return false;
    }
    // SAFETY: the check above covers every offset that is read, and the offsets are even.
    let half = |at: usize| unsafe { half_at(data + at) };
    let [o0, o1] = nat::halves_of(config.data_path_addr);
    let version = u16::from_be(half(14));
    half(36) == config.data_path_port.raw()
        && half(12) == ETH_IPV4.to_be()
        && u16::from_be(half(22)) as u8 == UDP
        && (version >> 8) as u8 == PLAIN
        && version & 3 != 3
        && u16::from_be(half(20)) & FRAGMENTED == 0
        && half(40) == 0
        && (half(30), half(32)) == (o0, o1)
}
