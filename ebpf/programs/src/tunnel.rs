//! VXLAN (RFC 7348) encapsulation and decapsulation in eBPF.
//!
//! Packets that this module cannot handle, such as those that carry IPv6, go through the kernel's VXLAN device, with the same result.

pub mod encryption;
pub mod numbers;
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
use mesh_abi::net::{HOST_TUNNELS, NodeConfig, WITHOUT_DECAP_FLAG};
use mesh_abi::probe::CHECK_VNI;
use mesh_abi::{Be32, checksum};

use crate::maps::CONFIG;
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Skb, half_at, word_at};
use crate::packet::{DONT_FRAGMENT, ETH_IPV4, FRAGMENTED, nat, next_hop};
use crate::shared::Shared;

/// Time to live in the outer IP header.
pub const TTL: u8 = 64;
/// First 16 bits of the VXLAN header, with only the I flag (valid VNI) set.
const VXLAN_FLAGS: u16 = 0x0800;
/// First byte of an IPv4 header without options.
const IPV4_NO_OPTIONS: u8 = 0x45;
/// Maximum size in bytes of a frame that can be encapsulated, given that the outer IP packet is limited to 65,535
/// bytes.
const MAX_FRAME_LEN: u32 = 65_535 + 14 - OVERHEAD;
/// The kernel's `BPF_F_ADJ_ROOM_DECAP_L4_UDP` flag, which clears the UDP tunnel state of a GSO packet. Kernels from
/// 2025 and earlier reject the flag. See [`decapsulate`] for the consequences.
const DECAP_UDP: u64 = 1 << 10;
/// `-EALREADY`, which `bpf_skb_adjust_room` returns if the kernel has already marked the packet as encapsulated.
const ALREADY_ENCAPSULATED: i64 = -114;
/// Combined length in bytes of the outer Ethernet, IP, UDP and VXLAN headers and the inner Ethernet header.
const HEADERS: usize = 64;

/// Encapsulates the packet in VXLAN, redirects it towards `node` and returns the tc action. Returns `None` without
/// changing the packet if the kernel's VXLAN device must send it instead.
#[inline(always)]
pub fn send(skb: Skb, vni: u32, node: Be32) -> Option<i64> {
    let config = CONFIG.get(0)?;
    let (ecn, from) = inner_fields(skb, config)?;
    let hop = next_hop::between(skb, config.data_path_addr, node)?;
    let flags = BPF_F_ADJ_ROOM_FIXED_GSO
        | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4
        | BPF_F_ADJ_ROOM_ENCAP_L4_UDP
        | BPF_F_ADJ_ROOM_ENCAP_L2_ETH;
    let flags = u64::from(flags) | 14 << BPF_ADJ_ROOM_ENCAP_L2_SHIFT;
    // SAFETY: `skb.0` is the context of the running program. The call invalidates all pointers into the packet, and the
    // BPF verifier rejects any later use of those pointers.
    let grow = |flags| unsafe { bpf_skb_adjust_room(skb.0, OVERHEAD.cast_signed(), BPF_ADJ_ROOM_MAC, flags) };
    let mut result = grow(flags);
    // A tunnel packet from a veth uplink keeps its offload state after `decapsulate`, so reuse that state. Do not fall
    // back to the VXLAN device. Linux 6.18 would compute the offloaded checksum there, which corrupts a packet that
    // `local_reply` has turned into a TCP reset or an ICMP error.
    if result == ALREADY_ENCAPSULATED && skb.gso_size() == 0 && skb.ingress_ifindex() == config.uplink_ifindex
    {
        result = grow(0);
    }
    if result != 0 {
        return None;
    }
    let written = write_headers(skb, config, hop, vni, u32::from(ecn) << 16 | u32::from(from));
    Some(if written {
        next_hop::send(skb, hop)
    } else {
        i64::from(TC_ACT_SHOT)
    })
}

/// Writes the tunnel headers into the space that `bpf_skb_adjust_room` has inserted. Returns whether that succeeded.
/// `fields` holds the ECN bits in its upper half, and the outer UDP source port in its lower half.
///
/// The headers need a large stack frame. This function is not inlined, so that the frame is not part of the slow path's
/// call chains.
#[inline(never)]
fn write_headers(skb: Skb, config: &NodeConfig, hop: &Shared<NextHop>, vni: u32, fields: u32) -> bool {
    let (data, end) = skb.linear();
    if data + HEADERS > end {
        return false;
    }
    // SAFETY: the length check above keeps every read inside the packet. All offsets are even, as `half_at` requires.
    let mac = |at: usize| unsafe { half_at(data + at) };
    // The packet's original Ethernet header is still in front of the inserted space. It becomes the outer header.
    let inner = [mac(0), mac(2), mac(4), mac(6), mac(8), mac(10)];
    let (ecn, from, total) = ((fields >> 16) as u16, fields as u16, (skb.len() - 14) as u16);
    let outer = outer_headers(config, hop, ecn, total, from, vni, inner);
    // The ingress VNI carries packets from external clients. The NIC may have computed a checksum when it received such
    // a packet, so add the tunnel headers to that checksum. Packets in other VNIs originate on this node and have no
    // NIC checksum.
    if vni == INGRESS_VNI {
        skb.add_to_sum(&outer);
    }
    skb.poke::<14, 25>(outer)
}

/// Returns the values needed to encapsulate a packet in VXLAN: its ECN bits and the outer UDP source port. Returns
/// `None` if the kernel's VXLAN device must encapsulate the packet instead.
#[inline(always)]
pub fn inner_fields(skb: impl Buffer, config: &NodeConfig) -> Option<(u16, u16)> {
    let (data, end) = skb.linear();
    if data + 38 > end || skb.len() > MAX_FRAME_LEN || config.flags & HOST_TUNNELS != 0 {
        return None;
    }
    // SAFETY: the length check above keeps every read inside the packet. All offsets are even, so the 16-bit reads are
    // aligned.
    let half = |at: usize| unsafe { half_at(data + at) };
    if half(12) != ETH_IPV4.to_be() {
        return None;
    }
    let ecn = half(14).to_be() & 3;
    let addresses = u32::from(half(26) ^ half(30)) << 16 | u32::from(half(28) ^ half(32));
    // Derive the outer UDP source port from a hash of the inner addresses and ports. Leave out the ports for IP
    // fragments, so that all fragments of a packet take the same underlay path.
    let ports = if half(20).to_be() & FRAGMENTED == 0 {
        u32::from(half(34) ^ half(36))
    } else {
        0
    };
    let from = 0xc000 | ((addresses ^ ports).wrapping_mul(0x9e37_79b1) >> 18) as u16;
    Some((ecn, from))
}

/// Builds the outer IP, UDP and VXLAN headers and the inner Ethernet header. `total` is the total length of the outer
/// IP packet. `from` is the outer UDP source port.
#[inline(always)]
pub fn outer_headers(
    config: &NodeConfig,
    hop: &Shared<NextHop>,
    ecn: u16,
    total: u16,
    from: u16,
    vni: u32,
    [d0, d1, d2, s0, s1, s2]: [u16; 6],
) -> [u16; 25] {
    let ([o0, o1], [n0, n1]) = (
        nat::halves_of(config.data_path_addr),
        nat::halves_of(hop.get().address),
    );
    let id = next_hop::next_id(hop);
    // Allow routers to fragment tunnel packets, because the path MTU can change. Set the Don't Fragment flag only on
    // the test packets with which the daemon measures the path MTU.
    let fragment = if vni == CHECK_VNI {
        DONT_FRAGMENT.to_be()
    } else {
        0
    };
    let version = (u16::from(IPV4_NO_OPTIONS) << 8 | ecn).to_be();
    let ttl_and_protocol = (u16::from(TTL) << 8 | u16::from(UDP)).to_be();
    let sum = [
        version,
        total.to_be(),
        id,
        fragment,
        ttl_and_protocol,
        o0,
        o1,
        n0,
        n1,
    ];
    let check = checksum::finish(sum.iter().fold(0, |sum, half| sum + u32::from(*half)));
    let (high, low) = ((vni >> 8) as u16, (vni << 8) as u16);
    [
        version,
        total.to_be(),
        id,
        fragment,
        ttl_and_protocol,
        check,
        o0,
        o1,
        n0,
        n1,
        from.to_be(),
        config.data_path_port.raw(),
        (total - 20).to_be(),
        0,
        VXLAN_FLAGS.to_be(),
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

/// Returns the VNI and the outer source address of a VXLAN packet that is addressed to this node. Returns `None` for
/// any other packet. Also returns `None` if the kernel's VXLAN device must decapsulate the packet instead of this
/// program.
#[inline(always)]
pub fn read(skb: Skb) -> Option<(u32, Be32)> {
    if !can_decapsulate(skb, CONFIG.get(0)?) {
        return None;
    }
    let (data, end) = skb.linear();
    if data + HEADERS > end {
        // SAFETY: `skb.0` is the context of the running program. The call invalidates all pointers into the packet, and
        // the BPF verifier rejects any later use of those pointers.
        unsafe { bpf_skb_pull_data(skb.0, HEADERS as u32 + 40) };
    }
    origin(skb)
}

/// Returns the VNI and outer source address of a packet accepted by [`can_decapsulate`]. Returns `None` if the headers
/// are not in the linear part of the packet buffer. Also returns `None` if the packet is not standard VXLAN carrying
/// IPv4.
#[inline(always)]
pub fn origin(skb: impl Buffer) -> Option<(u32, Be32)> {
    let (data, end) = skb.linear();
    if data + HEADERS > end {
        return None;
    }
    // SAFETY: the length check above keeps every read inside the packet. All offsets are even, as `half_at` requires.
    let half = |at: usize| unsafe { half_at(data + at) };
    // SAFETY: the length check above keeps both reads inside the packet. Both offsets are even, as `word_at` requires.
    let (node, vni) = unsafe {
        (
            Be32::from_raw(word_at(data + 26)),
            u32::from_be(word_at(data + 46)) >> 8,
        )
    };
    let ipv4 = half(42) == VXLAN_FLAGS.to_be() && half(62) == ETH_IPV4.to_be();
    if ipv4 { Some((vni, node)) } else { None }
}

/// Removes the tunnel headers from a packet that the [`read`] function has accepted. Returns `false` if the headers
/// cannot be removed. In that case, the packet is unchanged and the VXLAN device must decapsulate it.
///
/// A GSO packet keeps its tunnel offload state unless the kernel has [`DECAP_UDP`]. A socket ignores that state, but a
/// NIC would segment the packet wrongly. The flag is therefore required unless `ends_at_socket` returns `true`.
#[inline(always)]
pub fn decapsulate(skb: Skb, ends_at_socket: impl FnOnce() -> bool) -> bool {
    let gso_flag = if skb.gso_size() == 0 || ends_at_socket() {
        0
    } else {
        DECAP_UDP
            | u64::from(
                CONFIG
                    .get(0)
                    .map_or(0, |config| config.flags & WITHOUT_DECAP_FLAG),
            )
    };
    let (data, end) = skb.linear();
    if data + HEADERS > end {
        return false;
    }
    // SAFETY: the length check above keeps every read inside the packet. All offsets are even, as `half_at` requires.
    let mac = |at: usize| unsafe { half_at(data + at) };
    let macs = [mac(50), mac(52), mac(54), mac(56), mac(58), mac(60)];
    let flags = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO) | gso_flag;
    // SAFETY: `skb.0` is the context of the running program. The call invalidates all pointers into the packet, and the
    // BPF verifier rejects any later use of those pointers.
    if unsafe { bpf_skb_adjust_room(skb.0, -OVERHEAD.cast_signed(), BPF_ADJ_ROOM_MAC, flags) } != 0 {
        return false;
    }
    // Removing the tunnel headers has left the outer Ethernet header in place. Overwrite its MAC addresses with those
    // of the inner frame.
    skb.poke::<0, 6>(macs)
}

/// Returns whether the packet is addressed to this node's VXLAN port and can be decapsulated in eBPF.
///
/// The outer packet must not be fragmented, have IP options or have a UDP checksum. It must not carry the ECN
/// congestion mark either, which would have to be copied to the inner packet (RFC 6040).
#[inline(always)]
pub fn can_decapsulate(skb: impl Buffer, config: &NodeConfig) -> bool {
    let (data, end) = skb.linear();
    // Decapsulate in eBPF only if the packet arrived on the NIC that carries the VXLAN tunnels. Packets from other
    // interfaces go to the host's network stack, so that the kernel checks their source addresses.
    let elsewhere = skb.ifindex() != config.uplink_ifindex || config.flags & HOST_TUNNELS != 0;
    if elsewhere || data + 42 > end || skb.len() < HEADERS as u32 + 20 {
        return false;
    }
    // SAFETY: the length check above keeps every read inside the packet. All offsets are even, as `half_at` requires.
    let half = |at: usize| unsafe { half_at(data + at) };
    let [o0, o1] = nat::halves_of(config.data_path_addr);
    let version = u16::from_be(half(14));
    half(36) == config.data_path_port.raw()
        && half(12) == ETH_IPV4.to_be()
        && u16::from_be(half(22)) as u8 == UDP
        && (version >> 8) as u8 == IPV4_NO_OPTIONS
        && version & 3 != 3
        && u16::from_be(half(20)) & FRAGMENTED == 0
        && half(40) == 0
        && (half(30), half(32)) == (o0, o1)
}
