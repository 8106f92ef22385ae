//! Bitmaps of ports, with which the hooks recognise the host's own traffic before they parse it or search a hash map.

use core::arch::asm;

use aya_ebpf::maps::Array;
use mesh_abi::Be16;
use mesh_abi::conntrack::{TCP, UDP};
use mesh_abi::map::port_bit;
use mesh_abi::probe::PROBE_PORT;

use crate::ipv6;
use crate::maps::{EGRESS_PORTS, FOREIGN_PORTS, config};
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Skb, half_at};
use crate::packet::{ETH_IPV4, ETH_IPV6, FRAGMENTED};
use crate::shared::Shared;

/// Returns whether the Ethernet type or the destination port proves that the frame is not cluster traffic.
///
/// Returns `false` for ICMP, fragments and packets with IP options, whose ports only the slow path can find.
#[inline(always)]
pub fn is_foreign(skb: Skb) -> bool {
    let (data, end) = skb.linear();
    if data + 38 > end {
        return false;
    }
    // SAFETY: the bounds check above ensures that every read is within the packet. All offsets are even.
    let half = |at: usize| unsafe { half_at(data + at) };
    if half(12) != ETH_IPV4.to_be() {
        return half(12) != ETH_IPV6.to_be() || is_foreign_ipv6(skb);
    }
    let (protocol, port) = ((half(22) >> 8) as u8, Be16::from_raw(half(36)));
    is_foreign_port(port)
        && (protocol == TCP || (protocol == UDP && !is_between_nodes(Be16::from_raw(half(34)), port)))
        && half(14) as u8 == 0x45
        && half(20) & FRAGMENTED.to_be() == 0
}

#[inline(always)]
fn is_foreign_port(port: Be16) -> bool {
    contains(&FOREIGN_PORTS, port) && !contains(&EGRESS_PORTS, port)
}

#[inline(always)]
fn is_foreign_ipv6(skb: Skb) -> bool {
    let (data, end) = skb.linear();
    if ipv6::settings().is_none() {
        return true;
    } else if data + 58 > end {
        return false;
    }
    // SAFETY: the bounds check above ensures that both reads are within the packet. Both offsets are even.
    let (protocol, port) = unsafe { (half_at(data + 20) as u8, Be16::from_raw(half_at(data + 56))) };
    matches!(protocol, TCP | UDP) && is_foreign_port(port)
}

/// Returns whether a datagram with these ports may be a tunnel packet, an encrypted packet, a probe or a probe's reply.
#[inline(always)]
fn is_between_nodes(sport: Be16, dport: Be16) -> bool {
    let Ok(config) = config() else { return true };
    dport == config.data_path_port || dport.get() == PROBE_PORT || sport.get() == PROBE_PORT
}

/// Returns whether the bit of `port` is set.
#[inline(always)]
pub fn contains(bitmap: &Array<Shared<u64>>, port: Be16) -> bool {
    let (index, bit) = port_bit(port);
    bitmap.get(index).is_some_and(|word| word.get() & bit != 0)
}

/// Atomically sets the bit of `port`.
#[inline(always)]
pub fn insert(bitmap: &Array<Shared<u64>>, port: Be16) {
    let (index, bit) = port_bit(port);
    if let Some(word) = bitmap.get(index).filter(|word| word.get() & bit == 0) {
        // SAFETY: the pointer points to an aligned `u64` in a map value.
        unsafe {
            asm!("lock *(u64 *)({0} + 0) |= {1}", in(reg) word.as_ptr(), in(reg) bit, options(nostack));
        }
    }
}
