//! Lookup of sockets in the network namespaces of the host and the request proxy.

use aya_ebpf::bindings::bpf_sock_tuple;
use aya_ebpf::helpers::{bpf_sk_lookup_tcp, bpf_sk_lookup_udp, bpf_sk_release};
use mesh_abi::addressing::HELD_PORT_MARK;
use mesh_abi::conntrack::{TCP, Tuple};
use mesh_abi::ipv6::{Address, is_handle};
use mesh_abi::{Be16, Be32};

use crate::ipv6;
use crate::packet::skb::Skb;

/// Returns whether a host socket would receive packets with these addresses and ports. The sockets that the daemon
/// binds only to reserve published ports do not count.
#[inline(always)]
pub fn has_receiver(skb: Skb, packet: &Tuple, protocol: u8) -> bool {
    mark(skb, packet, protocol) != HELD_PORT_MARK
}

/// Returns whether a TCP socket listens on `address` and `port` in the namespace with the ID `netns`.
#[inline(always)]
pub fn has_listener(skb: Skb, netns: i32, address: Be32, port: Be16) -> bool {
    let mut tuple = Tuple {
        dst: address,
        dport: port,
        ..Tuple::default()
    };
    let (size, netns) = (size_of::<Tuple>() as u32, i64::from(netns).cast_unsigned());
    // SAFETY: a `Tuple` has the layout of the IPv4 variant of `bpf_sock_tuple`.
    let socket = unsafe { bpf_sk_lookup_tcp(skb.0.cast(), (&raw mut tuple).cast(), size, netns, 0) };
    if socket.is_null() {
        return false;
    }
    // SAFETY: the lookup has acquired the reference, and `socket` is not used afterwards.
    unsafe { bpf_sk_release(socket.cast()) };
    true
}

/// Returns the `SO_MARK` value of the host socket that would receive packets with this tuple.
///
/// Returns `HELD_PORT_MARK` if there is no such socket. The daemon sets the same mark on the sockets that it binds only
/// to reserve a published port. The caller can therefore treat a reserved port like a port without a socket.
#[inline(never)]
pub fn mark(skb: Skb, packet: &Tuple, protocol: u8) -> u32 {
    // SAFETY: the struct holds only integers, so all zeroes is a valid value.
    let mut tuple: bpf_sock_tuple = unsafe { core::mem::zeroed() };
    let (tuple, mut size) = (&raw mut tuple, size_of::<Tuple>() as u32);
    if is_handle(packet.src) || is_handle(packet.dst) {
        for (index, short) in [packet.src, packet.dst].into_iter().enumerate() {
            let Some(address) = ipv6::widen(short) else {
                return HELD_PORT_MARK;
            };
            // SAFETY: the IPv6 variant starts with the two addresses.
            unsafe { tuple.cast::<Address>().add(index).write(*address) };
        }
        // SAFETY: the two ports follow the addresses.
        unsafe {
            tuple
                .cast::<Address>()
                .add(2)
                .cast::<[Be16; 2]>()
                .write([packet.sport, packet.dport]);
        };
        size = size_of::<bpf_sock_tuple>() as u32;
    } else {
        // SAFETY: a `Tuple` has the layout of the IPv4 variant.
        unsafe { tuple.cast::<Tuple>().write(*packet) };
    }
    // SAFETY: `tuple` points to a local variable, and `size` is the size of its variant. The argument `u64::MAX`
    // (`BPF_F_CURRENT_NETNS`) makes the helper search the network namespace of the packet's interface.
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
    // SAFETY: `socket` is not null, and its reference is held until the release below.
    let mark = unsafe { (*socket).mark };
    // SAFETY: the socket lookup above acquired the reference that is released here, and `socket` is not used
    // afterwards.
    unsafe { bpf_sk_release(socket.cast()) };
    mark
}
