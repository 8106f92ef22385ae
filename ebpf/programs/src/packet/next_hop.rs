//! Next hops of what leaves the node, as its routes and neighbours tell them. They are remembered for a moment.

use core::mem::size_of;

use aya_ebpf::bindings::{BPF_FIB_LOOKUP_SKIP_NEIGH, bpf_fib_lookup as FibLookup};
use aya_ebpf::helpers::{bpf_fib_lookup, bpf_jiffies64, bpf_redirect, bpf_redirect_neigh};
use mesh_abi::{Be32, cache::NextHop, map::NEXT_HOPS_LEN};

use crate::maps::NEXT_HOPS;
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Skb, random};
use crate::shared::{Shared, store};

/// Index of the loopback interface in every network namespace (`LOOPBACK_IFINDEX` of `net/flow.h`).
pub const LOOPBACK_IFINDEX: u32 = 1;

/// `AF_INET`.
pub const INET: u8 = 2;

/// Size of `struct bpf_fib_lookup` in bytes.
pub const FIB_LOOKUP_SIZE: i32 = size_of::<FibLookup>().cast_signed() as i32;

/// A time that changes every 256 ticks: each quarter of a second to each two and a half seconds.
#[inline(always)]
pub fn moment() -> u32 {
    // SAFETY: the helper takes no arguments.
    (unsafe { bpf_jiffies64() } >> 8) as u32
}

/// The way of packets from one address to another, unless the node has none or would have to ask for a link-layer
/// address first.
#[inline(always)]
pub fn between(skb: Skb, source: Be32, address: Be32) -> Option<&'static Shared<NextHop>> {
    let hop = place(source, address)?;
    if !is_current(hop, source, address) {
        store!(hop, address = address, source = source, since = moment(), ifindex = 0, used = 0);
        ask(skb, hop);
    }
    if hop.get().ifindex == 0 { None } else { Some(hop) }
}

/// The same where a packet has gone that way in this moment.
#[inline(always)]
pub fn known(source: Be32, address: Be32) -> Option<&'static Shared<NextHop>> {
    place(source, address).filter(|hop| is_current(hop, source, address) && hop.get().used != 0)
}

#[inline(always)]
fn place(source: Be32, address: Be32) -> Option<&'static Shared<NextHop>> {
    let mixed = (address.get() ^ source.get().rotate_left(16)).wrapping_mul(0x9e37_79b1);
    NEXT_HOPS.get(mixed >> (32 - NEXT_HOPS_LEN.trailing_zeros()))
}

#[inline(always)]
fn is_current(hop: &Shared<NextHop>, source: Be32, address: Be32) -> bool {
    hop.get().address == address && hop.get().source == source && hop.get().since == moment()
}

/// Index of the interface that the node's routes pick; 0 when there is none.
#[inline(always)]
pub fn interface(skb: Skb, source: Be32, address: Be32) -> u32 {
    // SAFETY: the struct holds only integers, so all zeroes is a valid value.
    let mut fib: FibLookup = unsafe { core::mem::zeroed() };
    if route(skb, source, address, &mut fib, BPF_FIB_LOOKUP_SKIP_NEIGH) { fib.ifindex } else { 0 }
}

/// Asks the node's routes, whose answer is in `fib`; gives whether they have a way.
#[inline(always)]
fn route(skb: Skb, source: Be32, address: Be32, fib: &mut FibLookup, flags: u32) -> bool {
    fib.family = INET;
    // Without a length that of the packet has to fit what ICMP has said of the path.
    fib.__bindgen_anon_1.tot_len = 1;
    // What the node sends itself is routed as if it came from there.
    fib.ifindex = LOOPBACK_IFINDEX;
    fib.__bindgen_anon_3.ipv4_src = source.raw();
    fib.__bindgen_anon_4.ipv4_dst = address.raw();
    // SAFETY: the context is valid, and the size is that of `fib`.
    unsafe { bpf_fib_lookup(skb.0.cast(), fib, FIB_LOOKUP_SIZE, flags) == 0 }
}

#[inline(never)]
fn ask(skb: Skb, hop: &Shared<NextHop>) {
    // SAFETY: the struct holds only integers, so all zeroes is a valid value.
    let mut fib: FibLookup = unsafe { core::mem::zeroed() };
    if !route(skb, hop.get().source, hop.get().address, &mut fib, 0) {
        return;
    }
    let pair = |bytes: [u8; 6], at: usize| u16::from_ne_bytes([bytes[at], bytes[at + 1]]);
    let (dst, src) = (fib.dmac, fib.smac);
    store!(
        hop,
        macs = [pair(dst, 0), pair(dst, 2), pair(dst, 4), pair(src, 0), pair(src, 2), pair(src, 4)],
        ifindex = fib.ifindex,
        ids = random()
    );
}

/// An IP identification for the next packet that goes there, without a call (a linear congruential generator).
#[inline(always)]
pub fn next_id(hop: &Shared<NextHop>) -> u16 {
    store!(hop, ids = hop.get().ids.wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
    (hop.get().ids >> 16) as u16
}

/// Sends the packet there. The first one of each moment goes by the neighbour's entry, whose state the kernel keeps by what
/// uses it.
#[inline(always)]
pub fn send(skb: Skb, hop: &Shared<NextHop>) -> i64 {
    if hop.get().used == 0 {
        store!(hop, used = 1);
        // SAFETY: a null next hop with length 0 makes the kernel look it up.
        return unsafe { bpf_redirect_neigh(hop.get().ifindex, core::ptr::null_mut(), 0, 0) };
    }
    skb.poke::<0, 6>(hop.get().macs);
    // SAFETY: the helper takes only integers.
    unsafe { bpf_redirect(hop.get().ifindex, 0) }
}
