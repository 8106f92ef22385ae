//! Bounds-checked parsing of the Ethernet, IP and transport headers. The submodules rewrite and send packets.

pub mod arp;
pub mod buffer;
pub mod early_fragments;
pub mod ipv6;
pub mod local_reply;
pub mod nat;
pub mod next_hop;
pub mod skb;
pub mod socket;
pub mod translation;
pub mod verdict;

use core::ops::{Deref, DerefMut};

use aya_ebpf::bindings::__sk_buff;
use mesh_abi::allowance::Table;
use mesh_abi::conntrack::{FlowKey, FragmentKey, FragmentPorts, ICMP, TCP, Tuple, UDP};
use mesh_abi::drop::DropReason;
use mesh_abi::ipv6::is_handle;
use mesh_abi::{Be16, Be32};

use crate::allowances;
use crate::maps::{AWAITED_FRAGMENTS, EARLY_FRAGMENTS, FRAGMENTS};
use crate::packet::buffer::Buffer;
use crate::packet::skb::Skb;
use crate::shared::Lookup;

/// Length of the Ethernet header in bytes, and so the offset of the IP header.
pub const ETH_LEN: u32 = 14;
/// Length in bytes of an IP header without options.
pub const IP_LEN: u32 = 20;
/// Offset of the transport header if the IP header has no options.
const PLAIN_L4: usize = 34;
/// Ethernet type of IPv4.
pub const ETH_IPV4: u16 = 0x0800;
/// Ethernet type of ARP.
pub const ETH_ARP: u16 = 0x0806;
/// Ethernet type of IPv6.
pub const ETH_IPV6: u16 = 0x86dd;

/// Lowest time to live with which a router forwards a packet (RFC 1812 section 5.3.1).
pub const MIN_TTL: u8 = 2;

/// TCP flag FIN.
pub const FIN: u8 = 0x01;
/// TCP flag SYN.
pub const SYN: u8 = 0x02;
/// TCP flag RST.
pub const RST: u8 = 0x04;
/// TCP flag ACK.
pub const ACK: u8 = 0x10;

/// Don't Fragment (DF) bit in the IP header's fragment field.
pub const DONT_FRAGMENT: u16 = 0x4000;
const MORE_FRAGMENTS: u16 = 0x2000;
/// Bit mask that selects the fragment offset in the IP header's fragment field.
pub const FRAGMENT_OFFSET: u16 = 0x1fff;
/// Mask for the IP header's fragment field. A packet is a fragment if any of these bits is set.
pub const FRAGMENTED: u16 = MORE_FRAGMENTS | FRAGMENT_OFFSET;

/// ICMP type of an echo request.
pub const ECHO_REQUEST: u8 = 8;
/// ICMP type of an echo reply.
pub const ECHO_REPLY: u8 = 0;
/// ICMP type: destination unreachable.
const UNREACHABLE: u8 = 3;

/// The IP version of a packet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Family {
    V4,
    V6,
}

/// A parsed Ethernet header.
pub struct Frame {
    /// Destination MAC address.
    pub dmac: [u8; 6],
    /// Source MAC address.
    pub smac: [u8; 6],
    /// Ethernet type in host byte order.
    pub ether_type: u16,
}

impl Frame {
    /// Parses the Ethernet header. Fails with `Runt` if the frame is too short.
    #[inline(always)]
    pub fn read(skb: Skb) -> Result<Self, DropReason> {
        let bytes = skb.peek::<0, 14>().ok_or(DropReason::Runt)?;
        let [d0, d1, d2, d3, d4, d5, s0, s1, s2, s3, s4, s5, k0, k1] = bytes;
        Ok(Self {
            dmac: [d0, d1, d2, d3, d4, d5],
            smac: [s0, s1, s2, s3, s4, s5],
            ether_type: u16::from_be_bytes([k0, k1]),
        })
    }
}

/// Classification of an IP packet's payload, which determines how the packet is forwarded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PacketKind {
    /// A TCP or UDP packet that includes the transport header. It is either unfragmented or the first IP fragment.
    Transport,
    /// A fragment of a TCP or UDP packet, other than the first. It has no transport header, so its ports are taken from
    /// the first fragment. After [`Packet::read_echo`], this kind and `LostFragment` also apply to ICMP fragments.
    Fragment,
    /// An IP fragment of a TCP or UDP packet. The ports are unknown, because the packet's first fragment has not been
    /// seen.
    LostFragment,
    /// An ICMP error that quotes a TCP, UDP or echo request packet.
    ///
    /// The error travels in the opposite direction to the quoted packet, so [`Header::tuple`] is the reverse of the
    /// quoted tuple. For an echo request, the identifier serves as the quoted source port.
    IcmpError,
    /// An unfragmented ICMP echo request. After [`Packet::read_echo`], the packet can also be a first fragment.
    EchoRequest,
    /// Any other packet. Only its IP addresses determine how it is forwarded.
    Other,
}

/// An IP packet: its buffer and its parsed header fields.
///
/// BPF global functions take the buffer and the header as separate arguments. The verifier would lose track of the
/// `__sk_buff` pointer if it were passed inside a struct.
pub struct Packet<'a> {
    pub skb: Skb,
    pub header: &'a mut Header,
}

impl Deref for Packet<'_> {
    type Target = Header;

    #[inline(always)]
    fn deref(&self) -> &Header {
        self.header
    }
}

impl DerefMut for Packet<'_> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut Header {
        self.header
    }
}

/// Parsed header fields of a packet, and state collected while the packet is processed.
///
/// An IPv6 packet is described in the terms of IPv4. Its addresses have their short forms ([`crate::ipv6`]).
#[repr(C)]
pub struct Header {
    /// VNI of the packet's network.
    pub vni: u32,
    /// Source address in the IP header.
    pub src: Be32,
    /// Destination address in the IP header.
    pub dst: Be32,
    /// Addresses and ports for the conntrack lookup. For [`PacketKind::IcmpError`], they are derived from the original
    /// packet that is embedded in the ICMP error.
    pub tuple: Tuple,
    /// Offset of the transport header.
    pub l4: u32,
    /// TCP sequence number, or 0 for other protocols.
    pub seq: u32,
    /// TCP acknowledgement number, or 0 if the packet is not a TCP segment with the ACK flag.
    pub ack: u32,
    /// Handle of the flow's byte counter, or 0 if this packet was not counted. [`crate::conntrack::meter::add`] takes
    /// this handle.
    pub meter: u32,
    /// Endpoint ID of the local task that sends the packet. The value is meaningless for other packets.
    pub sender: u32,
    /// Total length of the IP packet in bytes.
    pub total: u16,
    /// Flags and fragment offset from the IP header, in host byte order.
    fragment: u16,
    /// Identification field of the IP header.
    id: Be16,
    /// IP protocol of the flow. For [`PacketKind::IcmpError`], it is the protocol of the quoted packet.
    pub protocol: u8,
    /// TCP flags, or 0 for other protocols.
    pub flags: u8,
    /// Length of the TCP header in bytes, or 0 for other protocols.
    pub tcp_len: u8,
    pub kind: PacketKind,
    /// Non-zero if later packets of this flow may take the fast path, which skips conntrack. Leave this field at zero
    /// if later packets would change the flow's conntrack state.
    pub cacheable: u8,
    /// Non-zero if the packet is a reply that network policy has denied. The flow record then swaps source and
    /// destination, so that it shows the direction of the request.
    pub is_denied_reply: u8,
    /// Time to live from the IP header.
    pub ttl: u8,
    family: Family,
    /// Non-zero if a task has sent the packet as IPv4, and [`translation`] has turned it into IPv6.
    pub is_translated: u8,
}

impl Header {
    /// Creates the header for an unparsed packet in the network `vni`.
    #[inline(always)]
    pub fn new(vni: u32) -> Self {
        // Use `vni` as a placeholder value in the fields that `read_ip` overwrites later. Do not use zero, because the
        // compiler would turn a long run of zeros into a `memset` call.
        let (any, half) = (Be32::from_raw(vni), Be16::from_raw(vni as u16));
        Self {
            vni,
            src: any,
            dst: any,
            tuple: Tuple {
                src: any,
                dst: any,
                sport: Be16::ZERO,
                dport: Be16::ZERO,
            },
            l4: vni,
            seq: 0,
            ack: 0,
            meter: 0,
            sender: vni,
            total: vni as u16,
            fragment: vni as u16,
            id: half,
            protocol: vni as u8,
            flags: 0,
            tcp_len: 0,
            kind: PacketKind::Other,
            cacheable: 0,
            is_denied_reply: 0,
            ttl: vni as u8,
            family: Family::V4,
            is_translated: 0,
        }
    }

    #[inline(always)]
    pub fn is_ipv6(&self) -> bool {
        self.family == Family::V6
    }

    /// Returns the length of the transport payload in bytes.
    #[inline(always)]
    pub fn payload(&self) -> u32 {
        let transport = if self.kind == PacketKind::Fragment {
            0
        } else {
            self.tcp_len.max(8)
        };
        (u32::from(self.total) + ETH_LEN).saturating_sub(self.l4 + u32::from(transport))
    }

    /// Returns whether the packet is a SYN that opens a TCP connection.
    #[inline(always)]
    pub fn is_syn(&self) -> bool {
        self.kind == PacketKind::Transport && self.flags & (SYN | ACK | RST) == SYN
    }

    /// Returns whether the packet can start a new TCP or UDP flow, which is true for SYN segments and UDP datagrams.
    /// Returns `false` for a ping, although a ping can start an egress flow.
    #[inline(always)]
    pub fn can_start_flow(&self) -> bool {
        self.is_syn()
            || (self.protocol == UDP && matches!(self.kind, PacketKind::Transport | PacketKind::Fragment))
    }

    /// Returns whether the packet is a mid-stream TCP segment: ACK is set, but neither SYN nor RST.
    #[inline(always)]
    pub fn is_mid_stream(&self) -> bool {
        self.kind == PacketKind::Transport && is_mid_stream(self.flags)
    }
}

impl<'a> Packet<'a> {
    /// Wraps a frame without parsing it.
    #[inline(always)]
    pub fn new(skb: Skb, header: &'a mut Header) -> Self {
        Self { skb, header }
    }

    /// Parses the IP header of a frame with this Ethernet type, and fails if it is truncated or invalid. Call
    /// [`Packet::read_transport`] next.
    #[inline(always)]
    pub fn read_network(&mut self, ether_type: u16) -> Result<(), DropReason> {
        match ether_type {
            ETH_IPV4 => self.read_ip(),
            ETH_IPV6 => ipv6::read(self),
            _ => Err(DropReason::EtherType),
        }
    }

    /// Does the work of [`Self::read_network`] for IPv4. Also fails if the packet could pass for an IPv6 packet.
    #[inline(always)]
    pub fn read_ip(&mut self) -> Result<(), DropReason> {
        self.read_translatable_ip()?;
        if is_handle(self.src) || is_handle(self.dst) {
            (self.protocol, self.tuple.src) = (0, Be32::ZERO);
            return Err(DropReason::Martian);
        }
        Ok(())
    }

    #[inline(always)]
    fn read_translatable_ip(&mut self) -> Result<(), DropReason> {
        let ip = self
            .skb
            .peek::<{ ETH_LEN as usize }, 20>()
            .ok_or(DropReason::Runt)?;
        let header = u32::from(ip[0] & 0x0f) * 4;
        if ip[0] >> 4 != 4 || header < IP_LEN {
            return Err(DropReason::BadIpHeader);
        }
        self.total = u16::from_be_bytes([ip[2], ip[3]]);
        if u32::from(self.total) < header || ETH_LEN + u32::from(self.total) > self.skb.len() {
            return Err(DropReason::BadLength);
        }
        self.l4 = ETH_LEN + header;
        self.id = port([ip[4], ip[5]]);
        self.fragment = u16::from_be_bytes([ip[6], ip[7]]);
        self.ttl = ip[8];
        self.protocol = ip[9];
        self.src = address([ip[12], ip[13], ip[14], ip[15]]);
        self.dst = address([ip[16], ip[17], ip[18], ip[19]]);
        self.tuple.src = self.src;
        self.tuple.dst = self.dst;
        Ok(())
    }

    /// Returns whether the IP header has options.
    #[inline(always)]
    pub fn has_options(&self) -> bool {
        self.l4 != ETH_LEN + IP_LEN && !self.is_ipv6()
    }

    /// Returns whether the Don't Fragment bit is set.
    #[inline(always)]
    pub fn dont_fragment(&self) -> bool {
        self.fragment & DONT_FRAGMENT != 0
    }

    /// Makes an oversized fragment count as too big.
    #[inline(always)]
    pub fn forbid_fragmentation(&mut self) {
        self.fragment |= DONT_FRAGMENT;
    }

    /// Returns the ICMP type that corresponds to the type `kind` in this packet.
    #[inline(always)]
    fn icmp_type(&self, kind: u8) -> u8 {
        if self.is_ipv6() {
            ipv6::icmp_type(kind)
        } else {
            kind
        }
    }

    /// Returns whether the packet is an IP fragment, including a first fragment.
    #[inline(always)]
    pub fn is_fragment(&self) -> bool {
        self.fragment & FRAGMENTED != 0
    }

    /// Returns whether the fragment offset is 0, so that the packet starts with the transport header.
    #[inline(always)]
    fn is_head(&self) -> bool {
        self.fragment & FRAGMENT_OFFSET == 0
    }

    /// Returns whether the packet is an ICMP echo request or the first fragment of one.
    #[inline(always)]
    pub fn is_ping(&self) -> bool {
        self.protocol == ICMP && self.is_head() && self.skb.load(self.l4) == Some([ECHO_REQUEST])
    }

    /// Returns whether this is an ICMP error whose quoted packet was not addressed to the error's sender. Also returns
    /// `true` for a fragmented error, because a real error never exceeds 576 bytes (RFC 1812 section 4.3.2.3).
    #[inline(always)]
    pub fn is_foreign_error(&self) -> bool {
        // The types are destination unreachable, source quench, redirect, time exceeded and parameter problem.
        self.protocol == ICMP
            && self.is_head()
            && matches!(self.skb.load(self.l4), Some([3_u8..=5 | 11 | 12]))
            && (self.is_fragment() || self.skb.load(self.l4 + 8 + 16) != Some(self.src.bytes()))
    }

    /// Returns the number of bytes after the IP header.
    #[inline(always)]
    fn rest(&self) -> u32 {
        u32::from(self.total) + ETH_LEN - self.l4
    }

    /// Returns the packet's conntrack key.
    #[inline(always)]
    pub fn key(&self) -> FlowKey {
        FlowKey::new(self.vni, self.tuple, self.protocol)
    }

    /// Parses the transport header. Fails with `BadTransport` if it is truncated or invalid.
    #[inline(always)]
    pub fn read_transport(&mut self) -> Result<(), DropReason> {
        if read_transport(self.skb.0, self.header) == 0 {
            Ok(())
        } else {
            Err(DropReason::BadTransport)
        }
    }

    #[inline(always)]
    fn read_rest(&mut self) -> Result<(), DropReason> {
        match (self.protocol, self.is_head()) {
            (TCP, true) => self.read_tcp()?,
            (UDP, true) => self.read_udp()?,
            (TCP | UDP, false) => self.recall_ports(),
            (ICMP, true) => self.read_icmp()?,
            _ => {}
        }
        if self.kind == PacketKind::Transport && self.is_fragment() {
            self.remember_ports();
        }
        Ok(())
    }

    #[inline(always)]
    fn read_tcp(&mut self) -> Result<(), DropReason> {
        let plain = self.l4 == ETH_LEN + IP_LEN;
        let tcp = if plain {
            self.skb.peek::<PLAIN_L4, 14>()
        } else {
            self.skb.load(self.l4)
        };
        let tcp = tcp.ok_or(DropReason::BadTransport)?;
        self.tcp_len = (tcp[12] >> 4) * 4;
        if self.tcp_len < 20 || u32::from(self.tcp_len) > self.rest() {
            return Err(DropReason::BadTransport);
        }
        self.seq = u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]);
        self.flags = tcp[13];
        // If the ACK flag is not set, store 0 instead of the acknowledgement number. Conntrack treats a correct
        // acknowledgement number as proof that the source address is not spoofed. A segment without the ACK flag must
        // not count as such proof.
        let ack = u32::from_be_bytes([tcp[8], tcp[9], tcp[10], tcp[11]]);
        self.ack = if self.flags & ACK == 0 { 0 } else { ack };
        self.set_ports([tcp[0], tcp[1]], [tcp[2], tcp[3]]);
        Ok(())
    }

    #[inline(always)]
    fn read_udp(&mut self) -> Result<(), DropReason> {
        let udp: [u8; 8] = self.skb.load(self.l4).ok_or(DropReason::BadTransport)?;
        let length = u32::from(u16::from_be_bytes([udp[4], udp[5]]));
        if self.rest() < 8 || length < 8 || (length > self.rest() && !self.is_fragment()) {
            return Err(DropReason::BadTransport);
        }
        self.set_ports([udp[0], udp[1]], [udp[2], udp[3]]);
        Ok(())
    }

    #[inline(always)]
    fn set_ports(&mut self, sport: [u8; 2], dport: [u8; 2]) {
        self.tuple.sport = port(sport);
        self.tuple.dport = port(dport);
        self.kind = PacketKind::Transport;
    }

    #[inline(always)]
    fn read_icmp(&mut self) -> Result<(), DropReason> {
        if self.rest() < 8 {
            return Err(DropReason::BadTransport);
        }
        let [kind]: [u8; 1] = self.skb.load(self.l4).ok_or(DropReason::BadTransport)?;
        match self.icmp_type(kind) {
            _ if self.is_fragment() => {}
            ECHO_REQUEST => self.kind = PacketKind::EchoRequest,
            UNREACHABLE if self.is_ipv6() => ipv6::read_error(self),
            // These ICMP types are errors: destination unreachable (3), time exceeded (11) and parameter problem (12).
            3 | 11 | 12 => self.read_error(),
            _ => {}
        }
        Ok(())
    }

    /// Prepares a ping for NAT, which uses the echo identifier in place of the task's port. `expected` is
    /// [`ECHO_REQUEST`] for a packet from a task, and [`ECHO_REPLY`] for a packet to a task. Later fragments get the
    /// identifier of the first fragment. Does nothing for ICMP errors and other protocols.
    #[inline(always)]
    pub fn read_echo(&mut self, expected: u8) {
        if self.protocol == ICMP && self.kind != PacketKind::IcmpError {
            read_echo(self.skb.0, self.header, expected.into());
        }
    }

    /// Parses the original packet that is embedded in an ICMP error message. If the original is not TCP, UDP or an ICMP
    /// echo request, the kind of the outer packet remains [`PacketKind::Other`].
    #[inline(never)]
    fn read_error(&mut self) {
        let mut inner = [0; 28];
        if !self.skb.load_into(self.l4 + 8, &mut inner) {
            return;
        }
        let whole = u16::from_be_bytes([inner[6], inner[7]]) & FRAGMENT_OFFSET == 0;
        let protocol = inner[9];
        let ping = protocol == ICMP && inner[20] == ECHO_REQUEST;
        if self.rest() < 36 || inner[0] != 0x45 || !whole || !(ping || matches!(protocol, TCP | UDP)) {
            return;
        }
        let about = Tuple {
            src: address([inner[12], inner[13], inner[14], inner[15]]),
            dst: address([inner[16], inner[17], inner[18], inner[19]]),
            sport: port(if ping {
                [inner[24], inner[25]]
            } else {
                [inner[20], inner[21]]
            }),
            dport: port(if ping { [0; 2] } else { [inner[22], inner[23]] }),
        };
        if is_handle(about.src) || is_handle(about.dst) {
            return;
        }
        self.tuple = about.reversed();
        self.protocol = protocol;
        self.kind = PacketKind::IcmpError;
    }

    /// Returns the key that all fragments of this packet share.
    #[inline(always)]
    pub fn fragment_key(&self) -> FragmentKey {
        FragmentKey {
            vni: self.vni,
            src: self.src,
            dst: self.dst,
            id: self.id,
            protocol: self.protocol,
            reserved: 0,
        }
    }

    #[inline(always)]
    fn remember_ports(&self) {
        allowances::admit(Table::Fragments, allowances::sender(self), &self.fragment_key());
        let ports = FragmentPorts {
            sport: self.tuple.sport,
            dport: self.tuple.dport,
        };
        // Store the ports from this first fragment, because the later fragments have no transport header. If the insert
        // fails, the later fragments are dropped and counted as drops, so the error can be ignored.
        let _ = FRAGMENTS.insert(self.fragment_key(), ports, 0);
        let key = self.fragment_key();
        if AWAITED_FRAGMENTS.get_ptr(&key).is_some() {
            // Notify the daemon that the first fragment has arrived, so that it can reinject the fragments that arrived
            // earlier. If the notification is lost, the daemon discards those fragments after a timeout.
            let _ = EARLY_FRAGMENTS.output::<FragmentKey>(&key, 0);
        }
    }

    #[inline(always)]
    fn recall_ports(&mut self) {
        match FRAGMENTS.lookup(self.fragment_key()) {
            Some(ports) => {
                self.tuple.sport = ports.sport;
                self.tuple.dport = ports.dport;
                self.kind = PacketKind::Fragment;
            }
            None => self.kind = PacketKind::LostFragment,
        }
    }
}

/// Implements [`Packet::read_transport`] as a BPF global function, so that the verifier checks the code once instead of
/// at every call site. Returns 0 on success.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn read_transport(skb: *mut __sk_buff, header: *mut Header) -> i32 {
    // SAFETY: `header` is valid, because the only caller, `Packet::read_transport`, creates it from a reference.
    let Some(header) = (unsafe { header.as_mut() }) else {
        return 1;
    };
    i32::from(Packet::new(Skb(skb), header).read_rest().is_err())
}

/// Implements [`Packet::read_echo`] as a BPF global function, so that the verifier checks the code only once. The
/// return value has no meaning, but a global function must have one.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn read_echo(skb: *mut __sk_buff, header: *mut Header, expected: u32) -> i32 {
    // SAFETY: `header` is valid, because the only caller, `Packet::read_echo`, creates it from a reference.
    let Some(header) = (unsafe { header.as_mut() }) else {
        return 1;
    };
    let mut packet = Packet::new(Skb(skb), header);
    if !packet.is_head() {
        packet.recall_ports();
        return 0;
    }
    match packet.skb.load::<6>(packet.l4) {
        Some([kind, ..]) if u32::from(packet.icmp_type(kind)) != expected => {}
        Some([.., high, low]) if expected == u32::from(ECHO_REQUEST) => {
            packet.tuple.sport = port([high, low]);
            packet.kind = PacketKind::EchoRequest;
        }
        Some([.., high, low]) => packet.tuple.dport = port([high, low]),
        None => return 1,
    }
    if packet.is_fragment() {
        packet.remember_ports();
    }
    0
}

/// Returns whether these TCP flags mark a mid-stream segment: ACK is set, but neither SYN nor RST.
#[inline(always)]
pub const fn is_mid_stream(flags: u8) -> bool {
    flags & (SYN | ACK | RST) == ACK
}

/// Converts four bytes in network order to an address.
#[inline(always)]
pub fn address(bytes: [u8; 4]) -> Be32 {
    Be32::from_raw(u32::from_ne_bytes(bytes))
}

/// Converts two bytes in network order to a port or other 16-bit field.
#[inline(always)]
pub fn port(bytes: [u8; 2]) -> Be16 {
    Be16::from_raw(u16::from_ne_bytes(bytes))
}
