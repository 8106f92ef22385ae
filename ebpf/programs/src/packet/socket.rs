//! Sockets of the node itself.

use aya_ebpf::bindings::{bpf_sock_tuple, bpf_sock_tuple__bindgen_ty_1__bindgen_ty_1};
use aya_ebpf::helpers::{bpf_sk_lookup_tcp, bpf_sk_lookup_udp, bpf_sk_release};
use mesh_abi::addressing::HELD_PORT_MARK;
use mesh_abi::conntrack::{TCP, Tuple};

use crate::packet::skb::Skb;

/// Whether a socket of the node takes packets with this tuple. One that only holds a published port takes none.
#[inline(always)]
pub fn takes(skb: Skb, packet: &Tuple, protocol: u8) -> bool {
    mark(skb, packet, protocol) != HELD_PORT_MARK
}

/// The mark of the socket that gets packets with this tuple; without one, that of a socket which takes none.
#[inline(never)]
pub fn mark(skb: Skb, packet: &Tuple, protocol: u8) -> u32 {
    let Tuple { src, dst, sport, dport } = *packet;
    let ipv4 = bpf_sock_tuple__bindgen_ty_1__bindgen_ty_1 {
        saddr: src.raw(),
        daddr: dst.raw(),
        sport: sport.raw(),
        dport: dport.raw(),
    };
    // SAFETY: the struct holds only integers, so all zeroes is a valid value.
    let mut tuple: bpf_sock_tuple = unsafe { core::mem::zeroed() };
    tuple.__bindgen_anon_1.ipv4 = ipv4;
    let (tuple, size) = (&raw mut tuple, core::mem::size_of_val(&ipv4) as u32);
    // SAFETY: the tuple has this size; the namespace is that of the packet's device (`BPF_F_CURRENT_NETNS`).
    let socket = unsafe {
        if protocol == TCP {
            bpf_sk_lookup_tcp(skb.0.cast(), tuple, size, u64::MAX, 0)
        } else {
            bpf_sk_lookup_udp(skb.0.cast(), tuple, size, u64::MAX, 0)
        }
    };
    if socket.is_null() {
        return HELD_PORT_MARK;
    }
    // SAFETY: the look-up gave a socket, whose reference is held until the release.
    let mark = unsafe { (*socket).mark };
    // SAFETY: the lookup took this reference, and `socket` is not used afterwards.
    unsafe { bpf_sk_release(socket.cast()) };
    mark
}
