//! Reads and writes IPv6 headers (RFC 8200) and ICMPv6 errors (RFC 4443).
//!
//! The only supported extension header is a fragment header that directly follows the fixed header. A packet with any
//! other one has no ports here. It is therefore passed to the host if it arrives on an uplink, and refused if a task
//! sends it.

use aya_ebpf::bindings::__sk_buff;
use mesh_abi::addressing::INGRESS_VNI;
use mesh_abi::conntrack::{ICMP, TCP, Tuple, UDP};
use mesh_abi::drop::DropReason;
use mesh_abi::ipv6::{FIRST_HANDLE, is_handle};
use mesh_abi::{Be16, Be32, checksum};

use super::{
    DONT_FRAGMENT, ECHO_REPLY, ECHO_REQUEST, ETH_LEN, Header, MORE_FRAGMENTS, Packet, PacketKind,
    UNREACHABLE, port,
};
use crate::ipv6::{self, Known};
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Skb, sum};
use crate::shared::{Shared, store};

/// Length of the fixed header in bytes.
pub const HEADER_LEN: u32 = 40;
/// Length of the fragment header in bytes.
pub const FRAGMENT_LEN: u32 = 8;
/// Offset of the source address in the fixed header.
pub const SOURCE: u32 = 8;
/// Offset of the destination address in the fixed header.
pub const DESTINATION: u32 = 24;

/// Protocol number of the fragment header.
pub const FRAGMENT: u8 = 44;
/// Protocol number of ICMPv6.
pub const ICMPV6: u8 = 58;
/// A protocol number and an ICMP type that the programs do not know.
const UNKNOWN: u8 = 255;

/// ICMPv6 type: destination unreachable.
pub const DESTINATION_UNREACHABLE: u8 = 1;
/// ICMPv6 type: packet too big.
pub const PACKET_TOO_BIG: u8 = 2;

/// Returns the IPv4 protocol number that corresponds to `next_header`.
#[inline(always)]
pub const fn protocol(next_header: u8) -> u8 {
    match next_header {
        ICMPV6 => ICMP,
        ICMP => UNKNOWN,
        other => other,
    }
}

/// Returns the ICMP type that corresponds to the ICMPv6 type `kind`. All errors become "destination unreachable".
#[inline(always)]
pub const fn icmp_type(kind: u8) -> u8 {
    match kind {
        1..=4 => UNREACHABLE,
        128 => ECHO_REQUEST,
        129 => ECHO_REPLY,
        _ => UNKNOWN,
    }
}

/// Parses the IPv6 header. Fails if it is truncated or invalid, or if IPv6 is off.
#[inline(always)]
pub fn read(packet: &mut Packet) -> Result<(), DropReason> {
    match read_ipv6(packet.skb.0, packet.header) {
        0 => Ok(()),
        reason if reason == DropReason::Ipv6 as u32 => Err(DropReason::Ipv6),
        _ => Err(DropReason::BadIpHeader),
    }
}

/// Implements [`read`] as a BPF global function. Returns 0 or a [`DropReason`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn read_ipv6(skb: *mut __sk_buff, header: *mut Header) -> u32 {
    // SAFETY: the only caller, `read`, passes a reference.
    let (Some(header), Some(_)) = (unsafe { header.as_mut() }, ipv6::settings()) else {
        return DropReason::Ipv6 as u32;
    };
    read_header(Skb(skb), header).map_or(DropReason::BadIpHeader as u32, |()| 0)
}

#[inline(always)]
fn read_header(skb: Skb, header: &mut Header) -> Option<()> {
    let [version, _, _, _, high, low, mut next, hop_limit] = skb.peek::<{ ETH_LEN as usize }, 8>()?;
    let total = u16::from_be_bytes([high, low]).checked_add(HEADER_LEN as u16)?;
    if version >> 4 != 6 || ETH_LEN + u32::from(total) > skb.len() {
        return None;
    }
    (header.total, header.ttl, header.l4) = (total, hop_limit, ETH_LEN + HEADER_LEN);
    // A sender reports no oversized fragment to its application, so let the tunnel fragment it again, as for IPv4.
    (header.fragment, header.id) = (DONT_FRAGMENT, Be16::ZERO);
    if next == FRAGMENT {
        let [inner, _, f0, f1, i0, i1, i2, i3] = skb.load(ETH_LEN + HEADER_LEN)?;
        if u32::from(total) < HEADER_LEN + FRAGMENT_LEN {
            return None;
        }
        header.fragment = u16::from_be_bytes([f0, f1]) >> 3 | if f1 & 1 == 0 { 0 } else { MORE_FRAGMENTS };
        (header.id, header.l4, next) = (port([i0 ^ i2, i1 ^ i3]), header.l4 + FRAGMENT_LEN, inner);
    }
    store!(&ipv6::addresses()?.node, short = Be32::ZERO);
    read_addresses(skb, header, ETH_LEN + SOURCE, ETH_LEN + DESTINATION)?;
    (header.src, header.dst) = (header.tuple.src, header.tuple.dst);
    (header.protocol, header.family) = (protocol(next), super::Family::V6);
    Some(())
}

/// Reads the addresses of the tuple from the offsets `src` and `dst`.
#[inline(always)]
fn read_addresses(skb: Skb, header: &mut Header, src: u32, dst: u32) -> Option<()> {
    let addresses = ipv6::addresses()?;
    if !(load(skb, src, &addresses.source) && load(skb, dst, &addresses.destination)) {
        return None;
    }
    header.tuple.src = ipv6::shorten(&addresses.source, header.vni != INGRESS_VNI);
    header.tuple.dst = ipv6::shorten(&addresses.destination, false);
    // `widen` could not tell two addresses with one handle apart.
    let is_ambiguous = header.tuple.src == header.tuple.dst
        && is_handle(header.tuple.src)
        && !ipv6::full(&addresses.source).equals(ipv6::full(&addresses.destination));
    (!is_ambiguous).then_some(())
}

/// Reads the address at `offset` into `known`. Returns `false` if the packet is too short.
#[inline(always)]
pub fn load(skb: Skb, offset: u32, known: &Shared<Known>) -> bool {
    // SAFETY: a `Known` starts with the 16 bytes of the address, and no other reference to the value exists.
    skb.load_into(offset, unsafe { &mut *known.as_ptr().cast::<[u8; 16]>() })
}

/// Returns the offset of the transport header that an ICMPv6 error quotes, and its protocol. Returns `None` if the quoted
/// packet is a later fragment.
#[inline(always)]
pub fn quoted_transport(packet: &Packet) -> Option<(u32, u8)> {
    let end = packet.l4 + 8 + HEADER_LEN;
    let [next] = packet.skb.load(packet.l4 + 8 + 6)?;
    if next != FRAGMENT {
        return Some((end, protocol(next)));
    }
    let [next, _, f0, f1] = packet.skb.load(end)?;
    (u16::from_be_bytes([f0, f1]) >> 3 == 0).then_some((end + FRAGMENT_LEN, protocol(next)))
}

/// Parses the packet that an ICMPv6 error quotes. See [`PacketKind::IcmpError`].
#[inline(always)]
pub fn read_error(packet: &mut Packet) {
    read_ipv6_error(packet.skb.0, packet.header);
}

/// Implements [`read_error`] as a BPF global function. Returns 0 on success.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn read_ipv6_error(skb: *mut __sk_buff, header: *mut Header) -> i32 {
    // SAFETY: the only caller, `read_error`, passes a reference.
    let Some(header) = (unsafe { header.as_mut() }) else {
        return 1;
    };
    i32::from(read_quote(&mut Packet::new(Skb(skb), header)).is_none())
}

#[inline(always)]
fn read_quote(packet: &mut Packet) -> Option<()> {
    let (at, protocol) = quoted_transport(packet)?;
    let [s0, s1, d0, d1, i0, i1, _, _] = packet.skb.load(at)?;
    let is_ping = protocol == ICMP && icmp_type(s0) == ECHO_REQUEST;
    if at + 8 > ETH_LEN + u32::from(packet.total) || !(is_ping || matches!(protocol, TCP | UDP)) {
        return None;
    }
    let (quote, outer) = (packet.l4 + 8, ipv6::addresses()?);
    // An error goes to the sender of the quoted packet. Only that address is compared with the flow's.
    if !load(packet.skb, quote + SOURCE, &outer.node)
        || !ipv6::full(&outer.node).equals(ipv6::full(&outer.destination))
    {
        return None;
    }
    // The next router may send from a link-local address.
    let is_link_local = ipv6::full(&outer.source).words[0].get() >> 22 == 0xfe80 >> 6;
    if packet.src == Be32::ZERO && !is_link_local {
        return None;
    }
    read_addresses(packet.skb, packet.header, quote + DESTINATION, quote + SOURCE)?;
    let (sport, dport) = if is_ping {
        (Be16::ZERO, port([i0, i1]))
    } else {
        (port([d0, d1]), port([s0, s1]))
    };
    packet.tuple = Tuple {
        sport,
        dport,
        ..packet.tuple
    };
    (packet.protocol, packet.kind) = (protocol, PacketKind::IcmpError);
    if is_link_local {
        packet.src = FIRST_HANDLE;
    }
    Some(())
}

/// Replaces the address at `offset` if its short form changes from `old` to `new`. Returns the amount by which the
/// checksums that cover the address must be adjusted.
///
/// `is_quoted` means that the address is in the body of an ICMPv6 error. That error's checksum makes up for the change,
/// whereas a change of the header also changes the checksum from the NIC.
#[inline(always)]
pub fn replace_address(
    skb: Skb,
    offset: u32,
    [old, new]: [Be32; 2],
    is_quoted: bool,
) -> Result<u32, DropReason> {
    if old == new {
        return Ok(0);
    }
    u32::try_from(write_address(skb.0, offset, new.raw(), is_quoted.into())).map_err(|_| DropReason::Helper)
}

/// Implements [`replace_address`] as a BPF global function. Returns a negative number on failure.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn write_address(skb: *mut __sk_buff, offset: u32, new: u32, is_quoted: u32) -> i32 {
    let skb = Skb(skb);
    let mut old = [0; 16];
    let (true, Some(new)) = (skb.load_into(offset, &mut old), ipv6::widen(Be32::from_raw(new))) else {
        return -1;
    };
    let difference = sum(&new.words, checksum::finish(sum(&old, 0)).into());
    let written = if is_quoted == 0 {
        skb.overwrite(offset, new)
    } else {
        skb.store(offset, new)
    };
    written.map_or(-1, |()| (difference & 0x1_ffff).cast_signed())
}

/// Overwrites the fixed header with one from `src` to `dst`. `fields` holds the hop limit, the next header and the
/// payload's length, from the lowest byte upwards. Returns the sum of the two addresses.
#[inline(always)]
pub fn write_header(skb: Skb, src: Be32, dst: Be32, fields: u32) -> Result<u32, DropReason> {
    u32::try_from(write_ipv6(skb.0, src.raw(), dst.raw(), fields)).map_err(|_| DropReason::Helper)
}

/// Returns the `fields` for [`write_header`].
#[inline(always)]
pub const fn fields(length: u16, next_header: u8, hop_limit: u8) -> u32 {
    (length as u32) << 16 | (next_header as u32) << 8 | hop_limit as u32
}

/// Implements [`write_header`] as a BPF global function. Returns a negative number on failure.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn write_ipv6(skb: *mut __sk_buff, src: u32, dst: u32, fields: u32) -> i32 {
    let skb = Skb(skb);
    let put = |offset: u32, short: u32, seed: u32| {
        let address = ipv6::widen(Be32::from_raw(short))?;
        skb.overwrite(ETH_LEN + offset, address).ok()?;
        Some(sum(&address.words, seed))
    };
    let Some(addresses) = put(SOURCE, src, 0).and_then(|seed| put(DESTINATION, dst, seed)) else {
        return -1;
    };
    skb.overwrite(ETH_LEN, &[Be32::new(6 << 28), Be32::new(fields)])
        .map_or(-1, |()| (addresses & 0x1_ffff).cast_signed())
}
