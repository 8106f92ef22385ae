//! Route and neighbour lookups for packets that leave the node, with a short-lived per-CPU cache.

use core::mem::size_of;

use aya_ebpf::bindings::{BPF_FIB_LOOKUP_SKIP_NEIGH, bpf_fib_lookup as FibLookup};
use aya_ebpf::helpers::{bpf_fib_lookup, bpf_jiffies64, bpf_redirect, bpf_redirect_neigh};
use mesh_abi::{Be32, cache::NextHop, map::NEXT_HOPS_LEN};

use crate::ipv6;
use crate::maps::{CONFIG, HOST_DEVICE, NEXT_HOPS};
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Skb, random};
use crate::shared::{Shared, store};

/// Index of the loopback interface in every network namespace (`LOOPBACK_IFINDEX` of `net/flow.h`).
pub const LOOPBACK_IFINDEX: u32 = 1;

/// The `AF_INET` address family.
const INET: u8 = 2;
/// The `AF_INET6` address family.
const INET6: u8 = 10;

/// Size of `struct bpf_fib_lookup` in bytes.
pub const FIB_LOOKUP_SIZE: i32 = size_of::<FibLookup>().cast_signed() as i32;

/// Returns the number of the current cache period. Cached next hops expire when this number changes. A period lasts 256
/// kernel ticks, which is 0.25 to 2.5 seconds depending on `CONFIG_HZ`.
#[inline(always)]
pub fn cache_period() -> u32 {
    // SAFETY: the helper takes no arguments.
    (unsafe { bpf_jiffies64() } >> 8) as u32
}

/// Returns a value that changes with the cache period, and when the tunnel's uplink is replaced.
#[inline(always)]
fn stamp() -> u32 {
    cache_period().wrapping_add(CONFIG.get(0).map_or(0, |config| config.uplink_ifindex))
}

/// Returns the next hop for packets from `source` to the destination `address`. If the route cache has no current
/// entry, queries the kernel's routing table. Returns `None` if there is no route, or if the next hop's MAC address is
/// not known yet.
#[inline(always)]
pub fn between(skb: Skb, source: Be32, address: Be32) -> Option<&'static Shared<NextHop>> {
    let hop = cache_slot(source, address)?;
    if !is_current(hop, source, address) {
        store!(
            hop,
            address = address,
            source = source,
            since = stamp(),
            ifindex = 0,
            used = 0
        );
        resolve(skb, hop);
    }
    if hop.get().ifindex == 0 { None } else { Some(hop) }
}

/// Returns the cached next hop for packets from `source` to `address`. Returns `None` if the cache entry is missing,
/// has expired, or has not yet been used to send a packet.
#[inline(always)]
pub fn cached(source: Be32, address: Be32) -> Option<&'static Shared<NextHop>> {
    cache_slot(source, address).filter(|hop| is_current(hop, source, address) && hop.get().used != 0)
}

#[inline(always)]
fn cache_slot(source: Be32, address: Be32) -> Option<&'static Shared<NextHop>> {
    let mixed = (address.get() ^ source.get().rotate_left(16)).wrapping_mul(0x9e37_79b1);
    NEXT_HOPS.get(mixed >> (32 - NEXT_HOPS_LEN.trailing_zeros()))
}

#[inline(always)]
fn is_current(hop: &Shared<NextHop>, source: Be32, address: Be32) -> bool {
    hop.get().address == address && hop.get().source == source && hop.get().since == stamp()
}

/// Returns the index of the outgoing interface for packets from `source` to `address`, or 0 if there is no route.
#[inline(always)]
pub fn interface(skb: Skb, source: Be32, address: Be32) -> u32 {
    // SAFETY: the struct holds only integers, so all zeroes is a valid value.
    let mut fib: FibLookup = unsafe { core::mem::zeroed() };
    prepare(&mut fib, source, address);
    if route(skb, &mut fib, BPF_FIB_LOOKUP_SKIP_NEIGH) {
        fib.ifindex
    } else {
        0
    }
}

/// Prepares `fib` for looking up the route from `source`, which may be 0, to `address`.
///
/// The input interface must have forwarding enabled. For IPv4 it is loopback, as when the kernel routes locally generated
/// packets. IPv6 forwarding on loopback would delete the routes from router advertisements, so IPv6 uses `mesh-host`.
#[inline(always)]
pub fn prepare(fib: &mut FibLookup, source: Be32, address: Be32) {
    let Some(destination) = ipv6::behind_handle(address) else {
        return prepare_ipv4(fib, source, address);
    };
    (fib.family, fib.ifindex) = (INET6, HOST_DEVICE.get(0).map_or(0, |ifindex| *ifindex));
    fib.__bindgen_anon_4.ipv6_dst = destination.words.map(Be32::raw);
    if let Some(source) = ipv6::behind_handle(source) {
        fib.__bindgen_anon_3.ipv6_src = source.words.map(Be32::raw);
    }
}

#[inline(always)]
fn prepare_ipv4(fib: &mut FibLookup, source: Be32, address: Be32) {
    (fib.family, fib.ifindex) = (INET, LOOPBACK_IFINDEX);
    fib.__bindgen_anon_3.ipv4_src = source.raw();
    fib.__bindgen_anon_4.ipv4_dst = address.raw();
}

/// Looks up the route that `fib` describes, and stores the result in `fib`. Returns whether the lookup succeeded.
#[inline(always)]
fn route(skb: Skb, fib: &mut FibLookup, flags: u32) -> bool {
    // Pass a dummy packet length of 1, so that the lookup's MTU check always passes. With 0, the kernel would check the
    // packet's real size against the path MTU learned from ICMP.
    fib.__bindgen_anon_1.tot_len = 1;
    // SAFETY: `skb.0` is the context of the running program, and `FIB_LOOKUP_SIZE` is the size of `*fib`.
    unsafe { bpf_fib_lookup(skb.0.cast(), fib, FIB_LOOKUP_SIZE, flags) == 0 }
}

#[inline(never)]
fn resolve(skb: Skb, hop: &Shared<NextHop>) {
    // SAFETY: the struct holds only integers, so all zeroes is a valid value.
    let mut fib: FibLookup = unsafe { core::mem::zeroed() };
    prepare_ipv4(&mut fib, hop.get().source, hop.get().address);
    if !route(skb, &mut fib, 0) {
        return;
    }
    let pair = |bytes: [u8; 6], at: usize| u16::from_ne_bytes([bytes[at], bytes[at + 1]]);
    let (dst, src) = (fib.dmac, fib.smac);
    store!(
        hop,
        macs = [
            pair(dst, 0),
            pair(dst, 2),
            pair(dst, 4),
            pair(src, 0),
            pair(src, 2),
            pair(src, 4)
        ],
        ifindex = fib.ifindex,
        ids = random()
    );
}

/// Returns a value for the IP identification field of the next packet to `hop`. The value comes from a linear
/// congruential generator, which avoids calling a BPF helper.
#[inline(always)]
pub fn next_id(hop: &Shared<NextHop>) -> u16 {
    store!(
        hop,
        ids = hop.get().ids.wrapping_mul(1_664_525).wrapping_add(1_013_904_223)
    );
    (hop.get().ids >> 16) as u16
}

/// Redirects the packet to the next hop. The first packet that uses the cache entry `hop` goes through the kernel's
/// neighbour subsystem, so that the kernel keeps its ARP entry for the next hop up to date. Later packets get their MAC
/// addresses from `hop`.
#[inline(always)]
pub fn send(skb: Skb, hop: &Shared<NextHop>) -> i64 {
    if hop.get().used == 0 {
        store!(hop, used = 1);
        // SAFETY: the helper accepts a null next-hop pointer with length 0. The kernel then looks up the next hop
        // itself.
        return unsafe { bpf_redirect_neigh(hop.get().ifindex, core::ptr::null_mut(), 0, 0) };
    }
    skb.poke::<0, 6>(hop.get().macs);
    // SAFETY: `bpf_redirect` has no pointer arguments.
    unsafe { bpf_redirect(hop.get().ifindex, 0) }
}
