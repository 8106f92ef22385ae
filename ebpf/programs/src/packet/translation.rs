//! Translates between IPv6 clients and a task whose server listens only on IPv4 (RFC 7915).
//!
//! The translation happens at the task's interface, so everything else handles an IPv6 flow. The task sees the short forms
//! of the addresses (`mesh_abi::ipv6`). ICMP errors are translated only towards the task, which needs them to find the
//! path's MTU.

use aya_ebpf::bindings::__sk_buff;
use mesh_abi::conntrack::{ICMP, Kind, TCP, UDP};
use mesh_abi::drop::DropReason;
use mesh_abi::{Be32, checksum};

use super::ipv6::{self, FRAGMENT, FRAGMENT_LEN, HEADER_LEN, PACKET_TOO_BIG};
use super::local_reply::{ipv4_fields, put_ipv4, write_ipv4_header};
use super::skb::{Cover, Skb, sum};
use super::verdict::{PORT, TOO_BIG};
use super::{
    ETH_IPV4, ETH_IPV6, ETH_LEN, FRAGMENT_OFFSET, Header, IP_LEN, MORE_FRAGMENTS, Packet, PacketKind,
    UNREACHABLE, nat,
};
use crate::conntrack::ends::ends;
use crate::conntrack::tables::find;

/// Turns a task's IPv4 packet into IPv6 if it is a reply to an IPv6 client. Returns whether it did. The caller must parse
/// the packet afterwards.
#[inline(always)]
pub fn reply_to_ipv6(packet: &mut Packet) -> bool {
    translate_reply(packet.skb.0, packet.header) != 0
}

/// Implements [`reply_to_ipv6`] as a BPF global function.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn translate_reply(skb: *mut __sk_buff, header: *mut Header) -> i32 {
    // SAFETY: the only caller, `reply_to_ipv6`, passes a reference.
    let Some(header) = (unsafe { header.as_mut() }) else {
        return 0;
    };
    i32::from(widen(&mut Packet::new(Skb(skb), header)).is_some())
}

#[inline(always)]
fn widen(packet: &mut Packet) -> Option<()> {
    packet.read_translatable_ip().ok()?;
    if !matches!(packet.protocol, TCP | UDP) || packet.has_options() {
        return None;
    } else if packet.is_head() {
        let [s0, s1, d0, d1] = packet.skb.load(packet.l4)?;
        packet.set_ports([s0, s1], [d0, d1]);
    } else {
        packet.recall_ports();
    }
    let flow = find(&packet.key()).filter(|flow| flow.get().kind == Kind::Published as u8)?;
    let ends = Some(ends(flow)).filter(|ends| ends.is_set())?;
    crate::ipv6::set_node(&ends.outside);
    let (skb, mut l4) = (packet.skb, ETH_LEN + HEADER_LEN);
    let mut fields = ipv6::fields(packet.total - IP_LEN as u16, packet.protocol, packet.ttl);
    skb.change_protocol(ETH_IPV6).ok()?;
    if packet.is_fragment() {
        let has_more = packet.fragment & MORE_FRAGMENTS != 0;
        let offset = (packet.fragment & FRAGMENT_OFFSET) << 3 | u16::from(has_more);
        skb.resize_after_ip(FRAGMENT_LEN.cast_signed()).ok()?;
        skb.overwrite(l4, &[packet.protocol.into(), offset.to_be(), 0, packet.id.raw()])
            .ok()?;
        fields = ipv6::fields(
            packet.total - (IP_LEN - FRAGMENT_LEN) as u16,
            FRAGMENT,
            packet.ttl,
        );
        l4 += FRAGMENT_LEN;
    }
    let new = ipv6::write_header(skb, packet.src, packet.dst, fields).ok()?;
    fix_checksum(packet, l4, short_sum(packet), new).ok()
}

/// Turns a parsed IPv6 packet for a task into IPv4.
#[inline(always)]
pub fn to_ipv4(packet: &mut Packet) -> Result<(), DropReason> {
    if translate_request(packet.skb.0, packet.header) == 0 {
        Ok(())
    } else {
        Err(DropReason::Helper)
    }
}

/// Implements [`to_ipv4`] as a BPF global function. Returns 0 on success.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn translate_request(skb: *mut __sk_buff, header: *mut Header) -> i32 {
    // SAFETY: the only caller, `to_ipv4`, passes a reference.
    let Some(header) = (unsafe { header.as_mut() }) else {
        return 1;
    };
    let mut packet = Packet::new(Skb(skb), header);
    let is_error = matches!(packet.kind, PacketKind::IcmpError | PacketKind::Other);
    i32::from(if is_error {
        narrow_error(&mut packet).is_none()
    } else {
        narrow(&packet).is_err()
    })
}

#[inline(always)]
fn narrow(packet: &Packet) -> Result<(), DropReason> {
    let skb = packet.skb;
    let address = |short| crate::ipv6::widen(short).map_or(0, |it| sum(&it.words, 0));
    let old = address(packet.src) + address(packet.dst);
    if packet.l4 != ETH_LEN + HEADER_LEN {
        skb.resize_after_ip(-FRAGMENT_LEN.cast_signed())?;
    }
    skb.change_protocol(ETH_IPV4)?;
    let total = (IP_LEN + packet.rest()) as u16;
    let fields = ipv4_fields(
        total,
        packet.id.get(),
        packet.fragment,
        packet.ttl,
        packet.protocol,
    );
    write_ipv4_header(skb, ETH_LEN, packet.src, packet.dst, fields)?;
    fix_checksum(packet, ETH_LEN + IP_LEN, old, short_sum(packet))
}

#[inline(always)]
fn short_sum(packet: &Packet) -> u32 {
    checksum::add(0, &nat::pair(packet.src, packet.dst))
}

/// Updates the checksum of the transport header at `l4`, after the sum of the addresses has changed from `old` to `new`.
#[inline(always)]
fn fix_checksum(packet: &Packet, l4: u32, old: u32, new: u32) -> Result<(), DropReason> {
    if packet.kind != PacketKind::Transport {
        return Ok(());
    }
    let is_udp = packet.protocol == UDP;
    let difference = u32::from(checksum::finish(old)) + new;
    packet.skb.fix_checksum(
        l4 + if is_udp { 6 } else { 16 },
        difference,
        Cover::Pseudo,
        is_udp,
    )
}

/// Replaces an ICMPv6 error with "fragmentation needed" or "port unreachable".
#[inline(always)]
fn narrow_error(packet: &mut Packet) -> Option<()> {
    let skb = packet.skb;
    let (at, protocol) = ipv6::quoted_transport(packet)?;
    let [kind, _, _, _, _, _, high, low] = skb.load(packet.l4)?;
    let ports = u64::from_ne_bytes(skb.load(at)?);
    let (code, mtu) = if kind == PACKET_TOO_BIG {
        // Leave room for a fragment header.
        (
            TOO_BIG,
            u16::from_be_bytes([high, low]).saturating_sub((HEADER_LEN + FRAGMENT_LEN - IP_LEN) as u16),
        )
    } else {
        (PORT, 0)
    };
    let quote = ETH_LEN + IP_LEN + 8;
    skb.change_protocol(ETH_IPV4).ok()?;
    skb.resize_to_overwrite(quote + IP_LEN + 8).ok()?;
    put_ipv4(packet, ICMP, (8 + IP_LEN + 8) as u16).ok()?;
    let fields = ipv4_fields((IP_LEN + 8) as u16, 0, 0, 1, protocol);
    write_ipv4_header(skb, quote, packet.tuple.dst, packet.tuple.src, fields).ok()?;
    skb.overwrite(quote + IP_LEN, &ports).ok()?;
    // The sum of the quoted IP header is zero.
    let mut icmp = [
        Be32::new(u32::from_be_bytes([UNREACHABLE, code, 0, 0])),
        Be32::new(mtu.into()),
    ];
    let check = checksum::finish(sum(&icmp, sum(&[ports], 0)));
    icmp[0] = Be32::new(icmp[0].get() | u32::from(u16::from_be(check)));
    skb.overwrite(ETH_LEN + IP_LEN, &icmp).ok()
}
