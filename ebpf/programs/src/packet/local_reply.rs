//! Replies that the eBPF programs generate by rewriting the received packet: ICMP echo replies, TCP resets and ICMP
//! errors.

use aya_ebpf::bindings::__sk_buff;
use mesh_abi::conntrack::{ICMP, TCP, Tuple};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::edge::DENIED_WINDOW;
use mesh_abi::record::Event;
use mesh_abi::{Be32, checksum};

use crate::conntrack::records::record_packet;
use crate::packet::ipv6::{self, DESTINATION_UNREACHABLE, ICMPV6, PACKET_TOO_BIG};
use crate::packet::skb::{Cover, Skb, sum};
use crate::packet::verdict::{HOST, NET, PORT, Reject, RejectWith, TOO_BIG, count, count_drop};
use crate::packet::{
    ACK, DONT_FRAGMENT, ETH_LEN, FIN, Header, IP_LEN, Packet, PacketKind, RST, SYN, UNREACHABLE, nat,
};
use crate::scratch::IPV6_QUOTE;
use crate::{edges, scratch};

/// IP time to live of generated packets.
const TTL: u8 = 64;
/// Number of bytes of the offending packet that an ICMP error quotes: the IP header and eight more (RFC 792).
const QUOTE: usize = 28;

/// Turns an ICMP echo request into an echo reply in place.
#[inline(never)]
pub fn echo(packet: &mut Packet) -> Result<(), DropReason> {
    reverse(packet);
    packet
        .skb
        .store(ETH_LEN + 12, &nat::pair(packet.src, packet.dst))?;
    packet.skb.store(packet.l4, &[0_u8])?;
    // Update the checksum for the change of the ICMP type from 8 to 0.
    packet
        .skb
        .fix_checksum(packet.l4 + 2, u32::from(!0x0800_u16.to_be()), Cover::Body, false)?;
    count(packet.skb, Path::Echo);
    Ok(())
}

/// Counts the packet as dropped. If `reject` specifies an error reply, also rewrites the packet into that reply. The
/// reply is either a TCP reset or an ICMP error, and an ICMP error has `source` as its source address. Returns whether
/// there is a reply to send.
#[inline(always)]
pub fn reject(packet: &mut Packet, reject: &Reject, source: Be32) -> bool {
    reject_packet(packet.skb.0, packet.header, reject, source.raw()) != 0
}

/// Implements [`reject`] as a BPF global function, so that the verifier checks the code once instead of at every call
/// site. Returns 1 if the packet has been turned into an error reply for its sender, and 0 otherwise.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn reject_packet(
    skb: *mut __sk_buff,
    header: *mut Header,
    reject: *const Reject,
    source: u32,
) -> i32 {
    // SAFETY: the pointers are valid, because the only caller, `reject`, creates them from references.
    let (Some(header), Some(reject)) = (unsafe { header.as_mut() }, unsafe { reject.as_ref() }) else {
        return 0;
    };
    i32::from(answer(
        &mut Packet::new(Skb(skb), header),
        reject,
        Be32::from_raw(source),
    ))
}

#[inline(always)]
fn answer(packet: &mut Packet, reject: &Reject, source: Be32) -> bool {
    edges::count_rejected(packet.header, reject.reason);
    record_packet(packet, Event::Dropped, reject.reason);
    let value = reject.value;
    let made = match reject.with {
        _ if !may_be_answered(packet) => Err(reject.reason),
        RejectWith::Nothing => Err(reject.reason),
        RejectWith::Reset if packet.protocol == TCP => reset(
            packet,
            if reject.reason == DropReason::PolicyAllow {
                DENIED_WINDOW
            } else {
                0
            },
        ),
        RejectWith::Reset => error(packet, source, PORT, 0),
        RejectWith::Unreachable => error(packet, source, value as u8, 0),
        RejectWith::TooBig => error(packet, source, TOO_BIG, value.min(0xffff) as u16),
    };
    if made == Err(DropReason::Helper) {
        count_drop(DropReason::Helper);
    } else {
        count_drop(reject.reason);
    }
    if made.is_ok() {
        count(packet.skb, Path::Rejected);
    }
    made.is_ok()
}

/// Returns whether the packet may trigger an error reply. ICMP errors, TCP resets and IP fragments other than the first
/// must not trigger one (RFC 1122 section 3.2.2, RFC 9293 section 3.5.2).
#[inline(always)]
fn may_be_answered(packet: &Packet) -> bool {
    match packet.kind {
        PacketKind::Transport => packet.flags & RST == 0,
        PacketKind::EchoRequest => true,
        PacketKind::Other => packet.protocol != ICMP && !packet.is_fragment(),
        PacketKind::Fragment | PacketKind::LostFragment | PacketKind::IcmpError => false,
    }
}

/// Turns a TCP segment into the matching RST in place (RFC 9293 section 3.10.7.1).
#[inline(never)]
fn reset(packet: &mut Packet, window: u16) -> Result<(), DropReason> {
    let payload = (u32::from(packet.total) + ETH_LEN)
        .wrapping_sub(packet.l4)
        .wrapping_sub(u32::from(packet.tcp_len));
    let phantom = u32::from(packet.flags & SYN != 0) + u32::from(packet.flags & FIN != 0);
    let (sequence, acknowledged, flags) = if packet.flags & ACK != 0 {
        (packet.ack, 0, RST)
    } else {
        (0, packet.seq.wrapping_add(payload + phantom), RST | ACK)
    };
    reverse(packet);
    let pseudo = if packet.is_ipv6() {
        packet.skb.resize_to_overwrite(ETH_LEN + ipv6::HEADER_LEN + 20)?;
        put_ipv6(packet, TCP, 20)?
    } else {
        packet.skb.resize_to_overwrite(ETH_LEN + IP_LEN + 20)?;
        put_ipv4(packet, TCP, 20)?;
        checksum::pseudo(packet.src.bytes(), packet.dst.bytes(), TCP, 20)
    };
    let ports = u32::from(packet.tuple.sport.get()) << 16 | u32::from(packet.tuple.dport.get());
    let control = 5 << 28 | u32::from(flags) << 16 | u32::from(window);
    let mut made = [
        Be32::new(ports),
        Be32::new(sequence),
        Be32::new(acknowledged),
        Be32::new(control),
        Be32::ZERO,
    ];
    made[4] = Be32::from_raw(checksum::finish(sum(&made, pseudo)).into());
    packet.skb.overwrite(packet.l4, &made)?;
    packet.flags = flags;
    packet.tcp_len = 20;
    Ok(())
}

/// Turns a packet into an ICMP Destination Unreachable message. The message quotes the original packet.
#[inline(always)]
fn error(packet: &mut Packet, source: Be32, code: u8, mtu: u16) -> Result<(), DropReason> {
    if packet.is_ipv6() {
        ipv6_error(packet, source, code, mtu)
    } else {
        ipv4_error(packet, source, code, mtu)
    }?;
    packet.kind = PacketKind::Other;
    packet.flags = 0;
    Ok(())
}

#[inline(never)]
fn ipv4_error(packet: &mut Packet, source: Be32, code: u8, mtu: u16) -> Result<(), DropReason> {
    let mut quote = [0; QUOTE];
    if !packet.skb.load_into(ETH_LEN, &mut quote) {
        return Err(DropReason::Helper);
    }
    reverse(packet);
    packet.src = source;
    packet
        .skb
        .resize_to_overwrite(ETH_LEN + IP_LEN + 8 + QUOTE as u32)?;
    put_ipv4(packet, ICMP, 8 + QUOTE as u16)?;
    let mut icmp = [UNREACHABLE, code, 0, 0, 0, 0, 0, 0];
    icmp[6..8].copy_from_slice(&mtu.to_be_bytes());
    let check = checksum::finish(sum(&icmp, sum(&quote, 0)));
    icmp[2..4].copy_from_slice(&check.to_ne_bytes());
    packet.skb.overwrite(packet.l4, &icmp)?;
    packet.skb.overwrite(packet.l4 + 8, &quote)
}

/// Builds the ICMPv6 error that corresponds to the ICMP `code` (RFC 7915 section 4.2).
#[inline(never)]
fn ipv6_error(packet: &mut Packet, source: Be32, code: u8, mtu: u16) -> Result<(), DropReason> {
    // SAFETY: only this function uses the buffer.
    let quote = unsafe { &mut *scratch::get()?.quote.as_ptr() };
    // The helper fills the last eight bytes with zeroes if the packet ends before them.
    let (Some(head), skb) = (quote.first_chunk_mut::<{ IPV6_QUOTE - 8 }>(), packet.skb) else {
        return Ok(());
    };
    if !skb.load_into(ETH_LEN, head) {
        return Err(DropReason::Helper);
    }
    quote
        .last_chunk_mut::<8>()
        .map(|tail| skb.load_into(ETH_LEN + IPV6_QUOTE as u32 - 8, tail));
    reverse(packet);
    packet.src = source;
    skb.resize_to_overwrite(ETH_LEN + ipv6::HEADER_LEN + 8 + IPV6_QUOTE as u32)?;
    let pseudo = put_ipv6(packet, ICMPV6, 8 + IPV6_QUOTE as u16)?;
    let [kind, code] = match code {
        TOO_BIG => [PACKET_TOO_BIG, 0],
        NET => [DESTINATION_UNREACHABLE, 0],
        HOST => [DESTINATION_UNREACHABLE, 3],
        PORT => [DESTINATION_UNREACHABLE, 4],
        _ => [DESTINATION_UNREACHABLE, 1],
    };
    let mut icmp = [u16::from_ne_bytes([kind, code]), 0, 0, mtu.to_be()];
    icmp[1] = checksum::finish(sum(&icmp, sum(quote, pseudo)));
    skb.overwrite(packet.l4, &icmp)?;
    skb.overwrite(packet.l4 + 8, quote)
}

/// Swaps source and destination in the parsed header. The caller must update the packet's bytes.
#[inline(always)]
fn reverse(packet: &mut Packet) {
    let tuple = packet.tuple.reversed();
    packet.tuple = Tuple {
        src: packet.dst,
        dst: packet.src,
        ..tuple
    };
    packet.src = packet.tuple.src;
    packet.dst = packet.tuple.dst;
}

/// Overwrites the packet's IP header with a new header for a payload of `length` bytes. The addresses are taken from
/// `packet.src` and `packet.dst`.
#[inline(always)]
pub fn put_ipv4(packet: &mut Packet, protocol: u8, length: u16) -> Result<(), DropReason> {
    (packet.l4, packet.total) = (ETH_LEN + IP_LEN, IP_LEN as u16 + length);
    // The Don't Fragment bit is set, so the Identification field can be 0 (RFC 6864).
    let fields = ipv4_fields(packet.total, 0, DONT_FRAGMENT, TTL, protocol);
    write_ipv4_header(packet.skb, ETH_LEN, packet.src, packet.dst, fields)
}

/// Packs the `fields` for [`write_ipv4_header`], because a BPF function has at most five arguments.
#[inline(always)]
pub const fn ipv4_fields(total: u16, id: u16, fragment: u16, ttl: u8, protocol: u8) -> u64 {
    (total as u64) << 48 | (id as u64) << 32 | (fragment as u64) << 16 | (ttl as u64) << 8 | protocol as u64
}

/// Writes an IPv4 header at `offset`.
#[inline(never)]
pub fn write_ipv4_header(skb: Skb, offset: u32, src: Be32, dst: Be32, fields: u64) -> Result<(), DropReason> {
    let words = [
        0x4500_0000 | (fields >> 48) as u32,
        (fields >> 16) as u32,
        (fields as u32) << 16,
    ];
    let mut ip = [
        Be32::new(words[0]),
        Be32::new(words[1]),
        Be32::new(words[2]),
        src,
        dst,
    ];
    ip[2] = Be32::new(words[2] | u32::from(u16::from_be(checksum::finish(sum(&ip, 0)))));
    skb.overwrite(offset, &ip)
}

/// Does the work of [`put_ipv4`] for IPv6. Returns the pseudo header's contribution to the payload's checksum.
#[inline(always)]
fn put_ipv6(packet: &mut Packet, protocol: u8, length: u16) -> Result<u32, DropReason> {
    (packet.l4, packet.total) = (ETH_LEN + ipv6::HEADER_LEN, ipv6::HEADER_LEN as u16 + length);
    packet.fragment = DONT_FRAGMENT;
    let addresses = ipv6::write_header(
        packet.skb,
        packet.src,
        packet.dst,
        ipv6::fields(length, protocol, TTL),
    )?;
    Ok(addresses + checksum::pseudo([0; 4], [0; 4], protocol, length))
}
