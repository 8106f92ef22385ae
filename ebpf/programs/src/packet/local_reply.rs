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
use crate::edges;
use crate::packet::skb::{Cover, Skb, sum};
use crate::packet::verdict::{PORT, Reject, RejectWith, TOO_BIG, count, count_drop};
use crate::packet::{ACK, ETH_LEN, FIN, Header, IP_LEN, Packet, PacketKind, RST, SYN, nat};

/// IP time to live of generated packets.
const TTL: u8 = 64;
/// Number of bytes of the offending packet that an ICMP error quotes: the IP header and eight more (RFC 792).
const QUOTE: usize = 28;
/// ICMP type: destination unreachable.
const UNREACHABLE: u8 = 3;

/// Turns an ICMP echo request into an echo reply in place.
#[inline(never)]
pub fn echo(packet: &mut Packet) -> Result<(), DropReason> {
    reverse(packet);
    packet.skb.store(ETH_LEN + 12, &nat::pair(packet.src, packet.dst))?;
    packet.skb.store(packet.l4, &[0_u8])?;
    // Update the checksum for the change of the ICMP type from 8 to 0.
    packet.skb.fix_checksum(packet.l4 + 2, u32::from(!0x0800_u16.to_be()), Cover::Body, false)?;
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
    i32::from(answer(&mut Packet::new(Skb(skb), header), reject, Be32::from_raw(source)))
}

#[inline(always)]
fn answer(packet: &mut Packet, reject: &Reject, source: Be32) -> bool {
    edges::count_rejected(packet.header, reject.reason);
    record_packet(packet, Event::Dropped, reject.reason);
    let value = reject.value;
    let made = match reject.with {
        _ if !may_be_answered(packet) => Err(reject.reason),
        RejectWith::Nothing => Err(reject.reason),
        RejectWith::Reset if packet.protocol == TCP => {
            reset(packet, if reject.reason == DropReason::PolicyAllow { DENIED_WINDOW } else { 0 })
        }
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
    let payload =
        (u32::from(packet.total) + ETH_LEN).wrapping_sub(packet.l4).wrapping_sub(u32::from(packet.tcp_len));
    let phantom = u32::from(packet.flags & SYN != 0) + u32::from(packet.flags & FIN != 0);
    let (sequence, acknowledged, flags) = if packet.flags & ACK != 0 {
        (packet.ack.to_be_bytes(), [0; 4], RST)
    } else {
        ([0; 4], packet.seq.wrapping_add(payload + phantom).to_be_bytes(), RST | ACK)
    };
    reverse(packet);
    packet.skb.resize_to_overwrite(ETH_LEN + IP_LEN + 20)?;
    put_ip(packet, TCP, 20)?;
    let ([s0, s1], [d0, d1]) = (packet.tuple.sport.bytes(), packet.tuple.dport.bytes());
    let ([q0, q1, q2, q3], [a0, a1, a2, a3]) = (sequence, acknowledged);
    let mut made = [s0, s1, d0, d1, q0, q1, q2, q3, a0, a1, a2, a3, 5 << 4, flags, 0, 0, 0, 0, 0, 0];
    made[14..16].copy_from_slice(&window.to_be_bytes());
    let pseudo = checksum::pseudo(packet.src.bytes(), packet.dst.bytes(), TCP, 20);
    let check = checksum::finish(sum(&made, pseudo));
    made[16..18].copy_from_slice(&check.to_ne_bytes());
    packet.skb.overwrite(packet.l4, &made)?;
    packet.flags = flags;
    packet.tcp_len = 20;
    Ok(())
}

/// Turns a packet into an ICMP Destination Unreachable message. The message quotes the original packet.
#[inline(never)]
fn error(packet: &mut Packet, source: Be32, code: u8, mtu: u16) -> Result<(), DropReason> {
    let mut quote = [0; QUOTE];
    if !packet.skb.load_into(ETH_LEN, &mut quote) {
        return Err(DropReason::Helper);
    }
    reverse(packet);
    packet.src = source;
    packet.skb.resize_to_overwrite(ETH_LEN + IP_LEN + 8 + QUOTE as u32)?;
    put_ip(packet, ICMP, 8 + QUOTE as u16)?;
    let mut icmp = [UNREACHABLE, code, 0, 0, 0, 0, 0, 0];
    icmp[6..8].copy_from_slice(&mtu.to_be_bytes());
    let check = checksum::finish(sum(&icmp, sum(&quote, 0)));
    icmp[2..4].copy_from_slice(&check.to_ne_bytes());
    packet.skb.overwrite(packet.l4, &icmp)?;
    packet.skb.overwrite(packet.l4 + 8, &quote)?;
    packet.kind = PacketKind::Other;
    packet.flags = 0;
    Ok(())
}

/// Swaps source and destination in the parsed header. The caller must update the packet's bytes.
#[inline(always)]
fn reverse(packet: &mut Packet) {
    let tuple = packet.tuple.reversed();
    packet.tuple = Tuple { src: packet.dst, dst: packet.src, ..tuple };
    packet.src = packet.tuple.src;
    packet.dst = packet.tuple.dst;
}

/// Overwrites the packet's IP header with a new header for a payload of `length` bytes. The addresses are taken from
/// `packet.src` and `packet.dst`.
#[inline(always)]
fn put_ip(packet: &mut Packet, protocol: u8, length: u16) -> Result<(), DropReason> {
    let total = IP_LEN as u16 + length;
    let [high, low] = total.to_be_bytes();
    let ([s0, s1, s2, s3], [d0, d1, d2, d3]) = (packet.src.bytes(), packet.dst.bytes());
    // Build the IPv4 header. The Don't Fragment bit (0x40) is set, so the header's Identification field can be 0 (RFC
    // 6864).
    let mut ip = [0x45, 0, high, low, 0, 0, 0x40, 0, TTL, protocol, 0, 0, s0, s1, s2, s3, d0, d1, d2, d3];
    let check = checksum::finish(sum(&ip, 0));
    ip[10..12].copy_from_slice(&check.to_ne_bytes());
    packet.l4 = ETH_LEN + IP_LEN;
    packet.total = total;
    packet.skb.overwrite(ETH_LEN, &ip)
}
