//! Network address translation: rewrites addresses and ports, and updates the affected checksums.

use aya_ebpf::bindings::__sk_buff;
use mesh_abi::conntrack::{ICMP, TCP, Tuple, UDP};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::ipv6::is_handle;
use mesh_abi::{Be16, Be32, checksum};

use crate::packet::buffer::Buffer;
use crate::packet::skb::{Cover, Skb, half_at, sum};
use crate::packet::verdict::count;
use crate::packet::{ETH_LEN, Frame, Header, IP_LEN, Packet, PacketKind, SYN, ipv6};

/// Byte offset of the IP header checksum from the start of the Ethernet frame.
const IP_CHECK: u32 = ETH_LEN + 10;
/// Byte offset of the IP source address from the start of the Ethernet frame.
const IP_SRC: u32 = ETH_LEN + 12;

/// Rewrites the packet's addresses and ports, or a ping's identifier, to those of `new`. For an ICMP error, also rewrites the embedded original
/// packet, so that the receiver recognises it. Fails if a BPF helper fails.
#[inline(always)]
pub fn rewrite(packet: &mut Packet, new: &Tuple) -> Result<(), DropReason> {
    if rewrite_packet(packet.skb.0, packet.header, new) == 0 {
        Ok(())
    } else {
        Err(DropReason::Helper)
    }
}

/// Implements [`rewrite`] as a BPF global function, so that the verifier checks the code only once. Returns 0 on
/// success.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn rewrite_packet(skb: *mut __sk_buff, header: *mut Header, new: *const Tuple) -> i32 {
    // SAFETY: the pointers are valid, because the only caller, `rewrite`, creates them from references.
    let (Some(header), Some(new)) = (unsafe { header.as_mut() }, unsafe { new.as_ref() }) else {
        return 1;
    };
    i32::from(change(&mut Packet::new(Skb(skb), header), new).is_err())
}

#[inline(always)]
fn change(packet: &mut Packet, new: &Tuple) -> Result<(), DropReason> {
    if packet.kind == PacketKind::IcmpError {
        rewrite_error(packet, new)?;
    }
    let mut outer = *new;
    if packet.kind == PacketKind::IcmpError {
        // If a router along the path sent this ICMP error, the packet's source address is the router's own address. Do
        // not translate that address, because the router is not an endpoint of the connection.
        if packet.src != packet.tuple.src {
            outer.src = packet.src;
        }
    }
    let addresses = if packet.is_ipv6() {
        rewrite_ipv6(packet, &outer)
    } else {
        rewrite_ipv4(packet, &outer)
    }?;
    if packet.kind == PacketKind::Transport {
        rewrite_transport(packet, new, addresses)?;
    } else if packet.protocol == ICMP && !matches!(packet.kind, PacketKind::IcmpError | PacketKind::Fragment)
    {
        rewrite_echo(packet, new)?;
    }
    packet.src = outer.src;
    packet.dst = outer.dst;
    packet.tuple = *new;
    Ok(())
}

/// Writes the addresses of `new`, and returns the amount by which the TCP or UDP checksum must be adjusted.
#[inline(always)]
fn rewrite_ipv4(packet: &Packet, new: &Tuple) -> Result<u32, DropReason> {
    if is_handle(new.src) {
        return Err(DropReason::Martian);
    }
    let addresses = difference(packet.src, new.src) + difference(packet.dst, new.dst);
    if addresses != 0 && !poke_addresses(packet.skb, new.src, new.dst, addresses) {
        packet.skb.store(IP_SRC, &pair(new.src, new.dst))?;
        packet.skb.fix_ip_checksum(IP_CHECK, addresses)?;
    }
    Ok(addresses)
}

/// Does the work of [`rewrite_ipv4`] for IPv6, in which the ICMP checksum covers the addresses too.
#[inline(always)]
fn rewrite_ipv6(packet: &Packet, new: &Tuple) -> Result<u32, DropReason> {
    let addresses = ipv6::replace_address(packet.skb, ETH_LEN + ipv6::SOURCE, [packet.src, new.src], false)?
        + ipv6::replace_address(
            packet.skb,
            ETH_LEN + ipv6::DESTINATION,
            [packet.dst, new.dst],
            false,
        )?;
    if packet.kind != PacketKind::Transport && packet.is_head() {
        packet
            .skb
            .fix_checksum(packet.l4 + 2, addresses, Cover::Pseudo, false)?;
    }
    Ok(addresses)
}

/// Writes the source and destination IP addresses, and adds `difference` to the IP header checksum. Returns `false`
/// without writing if the header is not in the linear part of the `skb`.
#[inline(always)]
pub fn poke_addresses(skb: Skb, src: Be32, dst: Be32, difference: u32) -> bool {
    let (data, end) = skb.linear();
    if data + 34 > end {
        return false;
    }
    // SAFETY: the bounds check above ensures that the IP checksum field is within the packet. The field's offset is
    // even.
    let check = unsafe { half_at(data + IP_CHECK as usize) };
    let check = checksum::finish(u32::from(!check) + difference);
    let ([s0, s1], [d0, d1]) = (halves_of(src), halves_of(dst));
    skb.poke::<{ IP_CHECK as usize }, 5>([check, s0, s1, d0, d1])
}

#[inline(always)]
fn rewrite_transport(packet: &Packet, new: &Tuple, addresses: u32) -> Result<(), DropReason> {
    let (old, udp) = (&packet.tuple, packet.protocol == UDP);
    let check = packet.l4 + if udp { 6 } else { 16 };
    if addresses != 0 {
        packet.skb.fix_checksum(check, addresses, Cover::Pseudo, udp)?;
    }
    if old.sport != new.sport || old.dport != new.dport {
        let ports = difference16(old.sport, new.sport) + difference16(old.dport, new.dport);
        let plain = packet.l4 == ETH_LEN + IP_LEN;
        if !(plain && packet.skb.poke::<34, 2>([new.sport.raw(), new.dport.raw()])) {
            packet.skb.store(packet.l4, &ports_of(new))?;
        }
        packet.skb.fix_checksum(check, ports, Cover::Body, udp)?;
    }
    Ok(())
}

/// Rewrites the identifier of a ping. One port of the tuple holds the identifier, and the other is 0.
#[inline(always)]
fn rewrite_echo(packet: &Packet, new: &Tuple) -> Result<(), DropReason> {
    let (from, to) = (
        packet.tuple.sport.raw() | packet.tuple.dport.raw(),
        new.sport.raw() | new.dport.raw(),
    );
    packet.skb.store(packet.l4 + 4, &to)?;
    packet.skb.fix_checksum(
        packet.l4 + 2,
        u32::from(!from) + u32::from(to),
        Cover::Body,
        false,
    )
}

/// Applies NAT to the original packet that is embedded in an ICMP error. The embedded packet gets the addresses and
/// ports of `new`, with source and destination swapped. This lets the receiver of the error match the embedded packet
/// to one of its connections.
#[inline(always)]
fn rewrite_error(packet: &Packet, new: &Tuple) -> Result<(), DropReason> {
    let (skb, at) = (packet.skb, packet.l4 + 8);
    let (was, about) = (packet.tuple.reversed(), new.reversed());
    let (mut addresses, mut l4) = (
        difference(was.src, about.src) + difference(was.dst, about.dst),
        at + IP_LEN,
    );
    // The change of the addresses that no IP header checksum makes up for.
    let mut uncovered = 0;
    if packet.is_ipv6() {
        (l4, _) = ipv6::quoted_transport(packet).ok_or(DropReason::BadTransport)?;
        addresses = ipv6::replace_address(skb, at + ipv6::SOURCE, [was.src, about.src], true)?
            + ipv6::replace_address(skb, at + ipv6::DESTINATION, [was.dst, about.dst], true)?;
        uncovered = addresses;
    } else {
        skb.store(at + 12, &pair(about.src, about.dst))?;
        skb.fix_ip_checksum(at + 10, addresses)?;
    }
    let mut quote = [0; 8];
    if !skb.load_into(l4, &mut quote) {
        return Err(DropReason::BadTransport);
    }
    let before = sum(&quote, 0);
    let ports = difference16(was.sport, about.sport) + difference16(was.dport, about.dport);
    if packet.protocol == ICMP {
        quote[4..6].copy_from_slice(&about.sport.bytes());
        let icmp = adjust_checksum([quote[2], quote[3]], uncovered + ports);
        quote[2..4].copy_from_slice(&icmp);
    } else {
        quote[..4].copy_from_slice(&ports_of(&about));
    }
    if packet.protocol == UDP && (quote[6], quote[7]) != (0, 0) {
        let udp = adjust_checksum([quote[6], quote[7]], addresses + ports);
        quote[6..8].copy_from_slice(&udp);
    }
    let change = u32::from(checksum::finish(before)) + sum(&quote, uncovered);
    skb.store(l4, &quote)?;
    skb.fix_checksum(packet.l4 + 2, change, Cover::Body, false)
}

/// Lowers the MSS option of a SYN or SYN-ACK so that segments fit into IP packets of `mtu` bytes.
#[inline(always)]
pub fn clamp_mss(packet: &mut Packet, mtu: impl FnOnce() -> u32) -> Result<(), DropReason> {
    if packet.kind != PacketKind::Transport || packet.protocol != TCP || packet.flags & SYN == 0 {
        return Ok(());
    }
    if clamp_packet(packet.skb.0, packet.header, mtu()) == 0 {
        Ok(())
    } else {
        Err(DropReason::Helper)
    }
}

/// Implements [`clamp_mss`] as a BPF global function, so that the verifier checks the code only once. Returns 0 on
/// success.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn clamp_packet(skb: *mut __sk_buff, header: *mut Header, mtu: u32) -> i32 {
    // SAFETY: `header` is valid, because the only caller, `clamp_mss`, creates it from a reference.
    let Some(header) = (unsafe { header.as_mut() }) else {
        return 1;
    };
    i32::from(clamp(&Packet::new(Skb(skb), header), mtu).is_err())
}

#[inline(always)]
fn clamp(packet: &Packet, mtu: u32) -> Result<(), DropReason> {
    let limit = mtu.saturating_sub(packet.l4 - ETH_LEN + 20).min(0xffff) as u16;
    let end = packet.l4 + u32::from(packet.tcp_len);
    let mut at = packet.l4 + 20;
    // Search only the first 12 TCP options for the MSS, because the verifier requires a bounded loop. Real TCP stacks
    // never put the MSS option later than that.
    for _ in 0..12 {
        if at + 4 > end {
            break;
        }
        let Some([kind, len, high, low]) = packet.skb.load::<4>(at) else {
            break;
        };
        match (kind, len) {
            (0, _) | (2.., ..2) => break,
            (1, _) => at += 1,
            (2, 4) => return lower_mss(packet, at + 2, u16::from_be_bytes([high, low]), limit),
            _ => at += u32::from(len),
        }
    }
    Ok(())
}

#[inline(always)]
fn lower_mss(packet: &Packet, at: u32, announced: u16, limit: u16) -> Result<(), DropReason> {
    if announced <= limit {
        return Ok(());
    }
    packet.skb.store(at, &limit.to_be_bytes())?;
    let (mut from, mut to) = (announced.to_be(), limit.to_be());
    // The TCP checksum sums 16-bit words. An MSS value at an odd offset straddles two words, so swap the bytes of the
    // old and new values before updating the checksum.
    if (at - packet.l4) & 1 == 1 {
        (from, to) = (from.swap_bytes(), to.swap_bytes());
    }
    count(packet.skb, Path::MssClamped);
    packet.skb.fix_checksum(
        packet.l4 + 16,
        u32::from(!from) + u32::from(to),
        Cover::Body,
        false,
    )
}

/// Sets the source and destination MAC addresses.
#[inline(always)]
pub fn set_macs(skb: Skb, src: [u8; 6], dst: [u8; 6]) -> Result<(), DropReason> {
    let halves = mac_halves(src, dst);
    if skb.poke::<0, 6>(halves) {
        Ok(())
    } else {
        skb.store(0, &halves)
    }
}

/// Returns the first 12 bytes of an Ethernet header as 16-bit words. The first argument is the source MAC address, and
/// the second is the destination. In the result, the destination comes first.
#[inline(always)]
pub fn mac_halves([s0, s1, s2, s3, s4, s5]: [u8; 6], [d0, d1, d2, d3, d4, d5]: [u8; 6]) -> [u16; 6] {
    let pair = |a, b| u16::from_ne_bytes([a, b]);
    [
        pair(d0, d1),
        pair(d2, d3),
        pair(d4, d5),
        pair(s0, s1),
        pair(s2, s3),
        pair(s4, s5),
    ]
}

/// Swaps the source and destination MAC addresses.
#[inline(never)]
pub fn swap_macs(skb: Skb) -> Result<(), DropReason> {
    let frame = Frame::read(skb)?;
    set_macs(skb, frame.dmac, frame.smac)
}

/// Returns the amount by which a checksum must be adjusted when an IP address changes. `from` is the old address, and
/// `to` is the new one.
#[inline(always)]
pub fn difference(from: Be32, to: Be32) -> u32 {
    if from == to {
        0
    } else {
        halves(!from.raw()) + halves(to.raw())
    }
}

/// Returns the amount by which a checksum must be adjusted when a port changes. `from` is the old port, and `to` is the
/// new one.
#[inline(always)]
pub fn difference16(from: Be16, to: Be16) -> u32 {
    if from == to {
        0
    } else {
        u32::from(!from.raw()) + u32::from(to.raw())
    }
}

#[inline(always)]
fn halves(word: u32) -> u32 {
    (word & 0xffff) + (word >> 16)
}

#[inline(always)]
pub fn halves_of(address: Be32) -> [u16; 2] {
    let [a, b, c, d] = address.bytes();
    [u16::from_ne_bytes([a, b]), u16::from_ne_bytes([c, d])]
}

/// Adjusts a checksum and returns its new value. `check` is the old checksum, and `change` is the amount by which to
/// adjust it.
#[inline(always)]
fn adjust_checksum(check: [u8; 2], change: u32) -> [u8; 2] {
    checksum::finish(u32::from(!u16::from_ne_bytes(check)) + change).to_ne_bytes()
}

/// Returns the source and destination addresses as the eight bytes that they occupy in an IP header.
#[inline(always)]
pub fn pair(src: Be32, dst: Be32) -> [u8; 8] {
    let ([s0, s1, s2, s3], [d0, d1, d2, d3]) = (src.bytes(), dst.bytes());
    [s0, s1, s2, s3, d0, d1, d2, d3]
}

#[inline(always)]
fn ports_of(tuple: &Tuple) -> [u8; 4] {
    let ([a, b], [c, d]) = (tuple.sport.bytes(), tuple.dport.bytes());
    [a, b, c, d]
}
