//! Builders for test packets. Lengths and checksums are computed here, independently of the code under test.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

use crate::family::{is_ipv6, is_task, settings, to_ipv6};

pub const FIN: u8 = 1;
pub const SYN: u8 = 2;
pub const RST: u8 = 4;
pub const ACK: u8 = 16;

/// An IP packet in an Ethernet frame. By default, the MAC addresses are derived from the IP addresses.
#[derive(Debug, Clone)]
pub struct Packet {
    pub smac: [u8; 6],
    pub dmac: [u8; 6],
    pub src: Ipv4Addr,
    pub dst: Ipv4Addr,
    /// The source and the destination if the packet is IPv6. The other fields keep their meaning from IPv4.
    pub ipv6: Option<[Ipv6Addr; 2]>,
    pub id: u16,
    pub fragment: u16,
    pub ttl: u8,
    pub options: Vec<u8>,
    pub body: Body,
}

#[derive(Debug, Clone)]
pub enum Body {
    Tcp {
        sport: u16,
        dport: u16,
        seq: u32,
        ack: u32,
        flags: u8,
        options: Vec<u8>,
        payload: Vec<u8>,
    },
    Udp {
        sport: u16,
        dport: u16,
        checksum: bool,
        payload: Vec<u8>,
    },
    Icmp {
        kind: u8,
        code: u8,
        rest: [u8; 4],
        payload: Vec<u8>,
    },
    Raw {
        protocol: u8,
        bytes: Vec<u8>,
    },
}

pub fn mac(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x02, 0x42, a, b, c, d]
}

fn at(text: &str) -> SocketAddrV4 {
    text.parse().unwrap()
}

fn new(src: Ipv4Addr, dst: Ipv4Addr, body: Body) -> Packet {
    let ipv6 = (is_ipv6() && !(is_task(src) && is_task(dst))).then(|| [src, dst].map(to_ipv6));
    let [smac, dmac] = ipv6
        .map_or([src, dst], |both| both.map(|it| settings().short_form(it.into())))
        .map(mac);
    Packet {
        smac,
        dmac,
        src,
        dst,
        ipv6,
        id: 0x1234,
        fragment: 0x4000,
        ttl: 63,
        options: vec![],
        body,
    }
}

/// Builds a TCP segment between two socket addresses such as `10.0.1.10:40000`.
pub fn tcp(from: &str, to: &str, flags: u8) -> Packet {
    let (from, to) = (at(from), at(to));
    let (sport, dport) = (from.port(), to.port());
    let body = Body::Tcp {
        sport,
        dport,
        seq: 1000,
        ack: 1001,
        flags,
        options: vec![],
        payload: b"hello".to_vec(),
    };
    new(*from.ip(), *to.ip(), body)
}

/// Builds a SYN without payload that announces an MSS of 1460, the usual value on Ethernet.
pub fn syn(from: &str, to: &str) -> Packet {
    tcp(from, to, SYN).no_payload().tcp_options(&[2, 4, 0x05, 0xb4])
}

/// Returns the MSS whose segments fit into the tunnel to the test fixture's first peer node.
pub fn tunnel_mss() -> [u8; 2] {
    if is_ipv6() { 1390_u16 } else { 1410 }.to_be_bytes()
}

/// Builds a SYN with the [`tunnel_mss`], to which the dataplane should clamp it.
pub fn clamped(from: &str, to: &str) -> Packet {
    syn(from, to).tcp_options(&[[2, 4], tunnel_mss()].concat())
}

pub fn udp(from: &str, to: &str) -> Packet {
    let (from, to) = (at(from), at(to));
    let body = Body::Udp {
        sport: from.port(),
        dport: to.port(),
        checksum: true,
        payload: b"question".to_vec(),
    };
    new(*from.ip(), *to.ip(), body)
}

pub fn ping(from: &str, to: &str) -> Packet {
    let body = Body::Icmp {
        kind: 8,
        code: 0,
        rest: [0, 7, 0, 1],
        payload: b"ping ping".to_vec(),
    };
    new(from.parse().unwrap(), to.parse().unwrap(), body)
}

/// Builds the echo reply that matches [`ping`].
pub fn pong(from: &str, to: &str) -> Packet {
    let body = Body::Icmp {
        kind: 0,
        code: 0,
        rest: [0, 7, 0, 1],
        payload: b"ping ping".to_vec(),
    };
    new(from.parse().unwrap(), to.parse().unwrap(), body)
}

/// Builds an ICMP error of type `kind` about the packet `about`. The error quotes that packet's IP header and the next
/// 8 bytes, or 16 bytes in IPv6.
pub fn error(from: &str, to: &str, kind: u8, code: u8, mtu: u16, about: &Packet) -> Packet {
    let [high, low] = mtu.to_be_bytes();
    let quote = about.bytes()[14..if about.ipv6.is_some() { 70 } else { 42 }].to_vec();
    let body = Body::Icmp {
        kind,
        code,
        rest: [0, 0, high, low],
        payload: quote,
    };
    let [from, to] = [from, to].map(|address| address.parse().unwrap());
    Packet {
        ipv6: about.ipv6.map(|_| [from, to].map(to_ipv6)),
        ..new(from, to, body)
    }
}

pub fn raw(from: &str, to: &str, protocol: u8) -> Packet {
    new(
        from.parse().unwrap(),
        to.parse().unwrap(),
        Body::Raw {
            protocol,
            bytes: vec![0xab; 24],
        },
    )
}

impl Packet {
    pub fn smac(mut self, mac: [u8; 6]) -> Self {
        self.smac = mac;
        self
    }

    pub fn dmac(mut self, mac: [u8; 6]) -> Self {
        self.dmac = mac;
        self
    }

    /// Sets the IP identification to 0 and the TTL to 64, as in the TCP resets and ICMP errors that the eBPF programs
    /// generate.
    pub fn generated(mut self) -> Self {
        (self.id, self.ttl) = (0, 64);
        self
    }

    /// Makes this an IPv6 packet between two addresses.
    pub fn between(self, src: &str, dst: &str) -> Self {
        Self {
            ipv6: Some([src, dst].map(|address| address.parse().unwrap())),
            ..self
        }
    }

    /// Makes this an IPv4 packet in both runs of a test.
    pub fn ipv4(self) -> Self {
        Self {
            ipv6: None,
            smac: mac(self.src),
            dmac: mac(self.dst),
            ..self
        }
    }

    pub fn may_fragment(mut self) -> Self {
        self.fragment = 0;
        self
    }

    pub fn ip_options(mut self) -> Self {
        self.options = vec![1, 1, 1, 0];
        self
    }

    pub fn seq(mut self, number: u32, acknowledged: u32) -> Self {
        if let Body::Tcp { seq, ack, .. } = &mut self.body {
            (*seq, *ack) = (number, acknowledged);
        }
        self
    }

    /// Sets the ICMP echo identifier.
    pub fn identifier(mut self, identifier: u16) -> Self {
        if let Body::Icmp { rest, .. } = &mut self.body {
            rest[..2].copy_from_slice(&identifier.to_be_bytes());
        }
        self
    }

    pub fn tcp_options(mut self, bytes: &[u8]) -> Self {
        if let Body::Tcp { options, .. } = &mut self.body {
            *options = bytes.to_vec();
        }
        self
    }

    pub fn no_payload(self) -> Self {
        self.payload(&[])
    }

    pub fn payload(mut self, bytes: &[u8]) -> Self {
        match &mut self.body {
            Body::Tcp { payload, .. } | Body::Udp { payload, .. } | Body::Icmp { payload, .. } => {
                *payload = bytes.to_vec();
            }
            Body::Raw { .. } => unreachable!("raw packets have no payload"),
        }
        self
    }

    pub fn no_checksum(mut self) -> Self {
        if let Body::Udp { checksum, .. } = &mut self.body {
            *checksum = false;
        }
        self
    }

    fn protocol(&self) -> u8 {
        match self.body {
            Body::Tcp { .. } => 6,
            Body::Udp { .. } => 17,
            Body::Icmp { .. } if self.ipv6.is_some() => 58,
            Body::Icmp { .. } => 1,
            Body::Raw { protocol, .. } => protocol,
        }
    }

    fn addresses(&self) -> Vec<u8> {
        self.ipv6.map_or_else(
            || [self.src.octets(), self.dst.octets()].concat(),
            |both| both.map(|it| it.octets()).concat(),
        )
    }

    /// Serialises the transport header and payload, including the checksum.
    fn transport(&self) -> Vec<u8> {
        let mut bytes = vec![];
        let checksum_offset = match &self.body {
            Body::Tcp {
                sport,
                dport,
                seq,
                ack,
                flags,
                options,
                payload,
            } => {
                bytes.extend([sport.to_be_bytes(), dport.to_be_bytes()].concat());
                bytes.extend([seq.to_be_bytes(), ack.to_be_bytes()].concat());
                let words = u8::try_from(5 + options.len() / 4).unwrap();
                // An RST advertises a window of zero.
                let window = if flags & RST == 0 { 0x20 } else { 0 };
                bytes.extend([words << 4, *flags, window, 0, 0, 0, 0, 0]);
                bytes.extend(options);
                bytes.extend(payload);
                Some(16)
            }
            Body::Udp {
                sport,
                dport,
                checksum,
                payload,
            } => {
                let length = u16::try_from(8 + payload.len()).unwrap();
                bytes.extend([sport.to_be_bytes(), dport.to_be_bytes(), length.to_be_bytes()].concat());
                bytes.extend([0, 0]);
                bytes.extend(payload);
                checksum.then_some(6)
            }
            Body::Icmp {
                kind,
                code,
                rest,
                payload,
            } => {
                bytes.extend(if self.ipv6.is_some() {
                    icmpv6(*kind, *code)
                } else {
                    [*kind, *code]
                });
                bytes.extend([0, 0]);
                bytes.extend(rest);
                bytes.extend(payload);
                Some(2)
            }
            Body::Raw { bytes: raw, .. } => {
                bytes.extend(raw);
                None
            }
        };
        if let Some(checksum_offset) = checksum_offset {
            let mut covered = vec![];
            if self.protocol() != 1 {
                covered.extend(self.addresses());
                covered.extend([0, self.protocol()]);
                covered.extend(u16::try_from(bytes.len()).unwrap().to_be_bytes());
            }
            covered.extend(&bytes);
            bytes[checksum_offset..checksum_offset + 2].copy_from_slice(&checksum(&covered).to_be_bytes());
        }
        bytes
    }

    /// Builds an Ethernet frame whose IP payload is `part`. `fragment` is the 16-bit IP header field that holds the
    /// flags and the fragment offset.
    fn frame(&self, fragment: u16, part: &[u8]) -> Vec<u8> {
        if self.ipv6.is_some() {
            return self.ipv6_frame(fragment, part);
        }
        let header = 20 + self.options.len();
        let mut ip = vec![0x40 | u8::try_from(header / 4).unwrap(), 0];
        ip.extend(u16::try_from(header + part.len()).unwrap().to_be_bytes());
        ip.extend(self.id.to_be_bytes());
        ip.extend(fragment.to_be_bytes());
        ip.extend([self.ttl, self.protocol(), 0, 0]);
        ip.extend(self.addresses());
        ip.extend(&self.options);
        let sum = checksum(&ip);
        ip[10..12].copy_from_slice(&sum.to_be_bytes());
        [&self.dmac[..], &self.smac[..], &[8, 0], &ip, part].concat()
    }

    fn ipv6_frame(&self, fragment: u16, part: &[u8]) -> Vec<u8> {
        let (mut next_header, mut extension) = (self.protocol(), Vec::new());
        if fragment & 0x3fff != 0 {
            let offset = fragment << 3 | fragment >> 13 & 1;
            extension = [
                [next_header, 0],
                offset.to_be_bytes(),
                [0, 0],
                self.id.to_be_bytes(),
            ]
            .concat();
            next_header = 44;
        }
        let length = u16::try_from(extension.len() + part.len()).unwrap().to_be_bytes();
        let fixed = [[0x86, 0xdd], [0x60, 0], [0, 0], length, [next_header, self.ttl]].concat();
        [
            &self.dmac[..],
            &self.smac[..],
            &fixed,
            &self.addresses(),
            &extension,
            part,
        ]
        .concat()
    }

    pub fn bytes(&self) -> Vec<u8> {
        self.frame(self.fragment, &self.transport())
    }

    /// Splits the packet into two IP fragments. The parameter `first` is the number of payload bytes in the first
    /// fragment.
    pub fn fragments(&self, first: usize) -> [Vec<u8>; 2] {
        let whole = self.transport();
        let offset = u16::try_from(first / 8).unwrap();
        [
            self.frame(0x2000, &whole[..first]),
            self.frame(offset, &whole[first..]),
        ]
    }
}

/// Returns the ICMPv6 type and code that correspond to those of ICMP (RFC 7915 section 4.2).
fn icmpv6(kind: u8, code: u8) -> [u8; 2] {
    match (kind, code) {
        (8, _) => [128, 0],
        (0, _) => [129, 0],
        (3, 0) => [1, 0],
        (3, 1) => [1, 3],
        (3, 3) => [1, 4],
        (3, 4) => [2, 0],
        (11, _) => [3, code],
        _ => [kind, code],
    }
}

/// Computes the Internet checksum (RFC 1071) with a simple, unoptimised algorithm.
pub fn checksum(bytes: &[u8]) -> u16 {
    let mut sum: u64 = 0;
    for pair in bytes.chunks(2) {
        sum += u64::from(pair[0]) << 8 | u64::from(*pair.get(1).unwrap_or(&0));
    }
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).unwrap()
}

/// Builds a broadcast ARP request for `target`.
pub fn arp(smac: [u8; 6], sender: &str, target: &str) -> Vec<u8> {
    arp_frame([0xff; 6], smac, 1, (smac, sender), ([0; 6], target))
}

/// Builds the ARP reply that `requester` should receive after asking for the MAC address of `target`.
pub fn arp_reply(requester: [u8; 6], requester_address: &str, target: &str) -> Vec<u8> {
    let found = mac(target.parse().unwrap());
    arp_frame(
        requester,
        found,
        2,
        (found, target),
        (requester, requester_address),
    )
}

fn arp_frame(
    dmac: [u8; 6],
    smac: [u8; 6],
    operation: u8,
    sender: ([u8; 6], &str),
    target: ([u8; 6], &str),
) -> Vec<u8> {
    let octets = |text: &str| text.parse::<Ipv4Addr>().unwrap().octets();
    let head = [0, 1, 8, 0, 6, 4, 0, operation];
    [
        &dmac[..],
        &smac,
        &[8, 6],
        &head,
        &sender.0,
        &octets(sender.1),
        &target.0,
        &octets(target.1),
    ]
    .concat()
}
