//! Formats a packet as one line of text. The line contains only numbers and fixed words, never payload bytes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use mesh_dataplane::capture::CapturedPacket;

/// The names of the TCP flags, starting at the least significant bit.
const FLAGS: [&str; 6] = ["FIN", "SYN", "RST", "PSH", "ACK", "URG"];

/// Returns a packet's UTC time of day, direction and header summary, without a trailing newline.
pub fn line(packet: &CapturedPacket) -> String {
    let read = match packet.ether_type {
        0x0800 => ipv4(&packet.bytes),
        0x86dd => ipv6(&packet.bytes),
        0x0806 => arp(&packet.bytes),
        _ => None,
    };
    let what =
        read.unwrap_or_else(|| format!("ethertype {:#06x}, length {}", packet.ether_type, packet.length));
    let seconds = packet.time.as_secs();
    let micros = packet.time.subsec_micros();
    let direction = if packet.outgoing { "out" } else { "in " };
    format!(
        "{:02}:{:02}:{:02}.{micros:06} {direction} {what}",
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60
    )
}

fn ipv4(packet: &[u8]) -> Option<String> {
    let header = usize::from(packet.first()? & 0x0f) * 4;
    let from = address(packet, 12)?;
    let to = address(packet, 16)?;
    let body = packet.get(header..)?;
    let length = usize::from(be_u16(packet, 2)?).checked_sub(header)?;
    let offset = (be_u16(packet, 6)? & 0x1fff) * 8;
    payload([from, to].map(IpAddr::V4), *packet.get(9)?, offset, body, length)
}

fn ipv6(packet: &[u8]) -> Option<String> {
    let address = |at: usize| Some(IpAddr::from(*packet.get(at..)?.first_chunk::<16>()?));
    let addresses = [address(8)?, address(24)?];
    let length = usize::from(be_u16(packet, 4)?);
    match *packet.get(6)? {
        44 => payload(
            addresses,
            *packet.get(40)?,
            be_u16(packet, 42)? & !7,
            packet.get(48..)?,
            length.checked_sub(8)?,
        ),
        protocol => payload(addresses, protocol, 0, packet.get(40..)?, length),
    }
}

/// Describes the `body` of an IP packet, which had `length` bytes. `offset` is the position of a fragment in bytes.
fn payload([from, to]: [IpAddr; 2], protocol: u8, offset: u16, body: &[u8], length: usize) -> Option<String> {
    let ends = || {
        Some(format!(
            "{} -> {}",
            SocketAddr::new(from, be_u16(body, 0)?),
            SocketAddr::new(to, be_u16(body, 2)?)
        ))
    };
    Some(match (protocol, offset) {
        (6, 0) => format!("tcp {} {}", ends()?, tcp(body, length)?),
        (17, 0) => format!("udp {} length {}", ends()?, be_u16(body, 4)?.checked_sub(8)?),
        (1, 0) => format!("icmp {from} -> {to} {}", icmp(body)?),
        (58, 0) => format!("icmp {from} -> {to} {}", icmpv6(body)?),
        (protocol, 0) => format!("ip {from} -> {to} protocol {protocol}, length {length}"),
        (_, offset) => format!("ip {from} -> {to} fragment at {offset}, length {length}"),
    })
}

fn tcp(segment: &[u8], length: usize) -> Option<String> {
    let [words, bits] = be_u16(segment, 12)?.to_be_bytes();
    let flags: Vec<_> = (0..)
        .zip(FLAGS)
        .filter(|(bit, _)| bits & (1_u8 << bit) != 0)
        .map(|(_, name)| name)
        .collect();
    let length = length.checked_sub(usize::from(words >> 4) * 4)?;
    Some(format!(
        "[{}] seq {}, ack {}, length {length}",
        flags.join(","),
        be_u32(segment, 4)?,
        be_u32(segment, 8)?
    ))
}

fn icmp(message: &[u8]) -> Option<String> {
    Some(match be_u16(message, 0)?.to_be_bytes() {
        [0, _] => "echo reply".to_owned(),
        [8, _] => "echo request".to_owned(),
        [3, 3] => "port unreachable".to_owned(),
        [3, 4] => format!("fragmentation needed, mtu {}", be_u16(message, 6)?),
        [3, code] => format!("unreachable, code {code}"),
        [kind, code] => format!("type {kind}, code {code}"),
    })
}

fn icmpv6(message: &[u8]) -> Option<String> {
    Some(match be_u16(message, 0)?.to_be_bytes() {
        [129, _] => "echo reply".to_owned(),
        [128, _] => "echo request".to_owned(),
        [1, 4] => "port unreachable".to_owned(),
        [2, _] => format!("packet too big, mtu {}", be_u32(message, 4)?),
        [1, code] => format!("unreachable, code {code}"),
        [kind, code] => format!("type {kind}, code {code}"),
    })
}

fn arp(packet: &[u8]) -> Option<String> {
    let sender = address(packet, 14)?;
    let target = address(packet, 24)?;
    Some(format!(
        "arp {sender} -> {target} {}",
        if be_u16(packet, 6)? == 1 {
            "request"
        } else {
            "reply"
        }
    ))
}

fn be_u16(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_be_bytes)
}

fn be_u32(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_be_bytes)
}

fn address(bytes: &[u8], at: usize) -> Option<Ipv4Addr> {
    be_u32(bytes, at).map(Ipv4Addr::from_bits)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn packet(protocol: u8, offset: u8, body: &[u8]) -> CapturedPacket {
        let total = u8::try_from(20 + body.len()).unwrap();
        let header = [
            0x45, 0, 0, total, 0, 0, 0, offset, 64, protocol, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2,
        ];
        let time = Duration::from_millis(90_123_004);
        let bytes = [&header, body].concat();
        CapturedPacket {
            time,
            ether_type: 0x0800,
            length: bytes.len(),
            bytes,
            ..CapturedPacket::default()
        }
    }

    fn ipv6_packet(next_header: u8, body: &[u8]) -> CapturedPacket {
        let addresses =
            [1, 2].map(|host| std::net::Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, host).octets());
        let header = [
            0x60,
            0,
            0,
            0,
            0,
            u8::try_from(body.len()).unwrap(),
            next_header,
            64,
        ];
        CapturedPacket {
            ether_type: 0x86dd,
            bytes: [&header, addresses.as_flattened(), body].concat(),
            ..packet(0, 0, &[])
        }
    }

    #[test]
    fn full_and_truncated_packets_are_formatted_as_one_line() {
        let segment = [
            0, 80, 1, 0, 0, 0, 0, 7, 0, 0, 0, 9, 0x50, 0x12, 0, 0, 0, 0, 0, 0, 1,
        ];
        for (mut packet, text) in [
            (
                packet(6, 0, &segment),
                "tcp 10.0.0.1:80 -> 10.0.0.2:256 [SYN,ACK] seq 7, ack 9, length 1",
            ),
            (
                packet(17, 0, &[0, 53, 0, 99, 0, 9, 0, 0, 1]),
                "udp 10.0.0.1:53 -> 10.0.0.2:99 length 1",
            ),
            (
                packet(17, 2, &[0; 3]),
                "ip 10.0.0.1 -> 10.0.0.2 fragment at 16, length 3",
            ),
            (
                packet(1, 0, &[3, 4, 0, 0, 0, 0, 5, 0]),
                "icmp 10.0.0.1 -> 10.0.0.2 fragmentation needed, mtu 1280",
            ),
            (
                ipv6_packet(17, &[0, 53, 0, 99, 0, 9, 0, 0, 1]),
                "udp [2001:db8::1]:53 -> [2001:db8::2]:99 length 1",
            ),
            (
                ipv6_packet(44, &[17, 0, 0, 17, 0, 0, 0, 0, 1]),
                "ip 2001:db8::1 -> 2001:db8::2 fragment at 16, length 1",
            ),
            (
                ipv6_packet(58, &[2, 0, 0, 0, 0, 0, 5, 0]),
                "icmp 2001:db8::1 -> 2001:db8::2 packet too big, mtu 1280",
            ),
            (packet(6, 0, &[0xff; 20]), "ethertype 0x0800, length 40"),
        ] {
            assert_eq!(line(&packet), format!("01:02:03.004000 in  {text}"));
            while packet.bytes.pop().is_some() {
                assert!(line(&packet).ends_with(text) || line(&packet).contains("ethertype"));
            }
        }
    }
}
