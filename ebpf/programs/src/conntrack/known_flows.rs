//! Known flows: one look-up says everything that is done to a packet.
//!
//! This stands in front of the programs proper and notes what they did to a packet, so that no rule stands here, too. What is
//! noted is good for a moment, until the daemon changes a map, or until a SYN begins the flow anew. Packets that may
//! change what is remembered of their flow (SYN, FIN, RST, and one in each moment) go through the programs.

use mesh_abi::addressing::{INSIDE_MARK, OVERHEAD};
use mesh_abi::cache::{KnownFlow, KnownKey};
use mesh_abi::conntrack::{TCP, UDP};
use mesh_abi::counter::Path;
use mesh_abi::egress::is_node_port;
use mesh_abi::map::KNOWN_FLOWS_LEN;
use mesh_abi::{Be16, Be32, checksum};

use crate::conntrack::meter;
use crate::maps::{FLOW_EPOCHS, GENERATION, KNOWN_FLOWS};
use crate::packet::buffer::Buffer;
use crate::packet::next_hop::moment;
use crate::packet::skb::{Cover, Skb, half_at, word_at};
use crate::packet::verdict::{Verdict, count_number};
use crate::packet::{ACK, ETH_IPV4, FIN, FRAGMENTED, Packet, PacketKind, RST, SYN, nat};
use crate::shared::{Shared, store};
use crate::tunnel;

/// Kinds of places where packets are seen, in [`KnownKey::place`] beside the interface or network.
const TASK: u32 = 1 << 30;
const UPLINK: u32 = 2 << 30;
const TUNNEL: u32 = 3 << 30;
/// Bit of the same for datagrams.
const DATAGRAM: u32 = 1 << 29;

/// How far a stranger's side of a TCP flow may go before the programs see one of its packets: they have to know where it is
/// when it ends ([`mesh_abi::conntrack::Flow::is_at`]). A packet may have twice as much.
const FARTHEST: u32 = 1 << 15;

/// Offset of an inner packet behind the tunnel's headers.
pub const INNER: usize = OVERHEAD as usize;

/// The place of packets that the task behind an interface sends.
#[inline(always)]
pub const fn from_task(ifindex: u32) -> u32 {
    TASK | ifindex
}

/// The place of packets that come in by an uplink.
#[inline(always)]
pub const fn by_uplink(ifindex: u32) -> u32 {
    UPLINK | ifindex
}

/// The place of packets that come out of the tunnel.
#[inline(always)]
pub const fn by_tunnel(vni: u32) -> u32 {
    TUNNEL | vni
}

/// What is done to a packet of a task, if its flow is known. All of it is done but the sending.
#[inline(always)]
pub fn of_task(skb: Skb) -> Option<Verdict> {
    let (data, end) = skb.linear();
    if data + 12 > end {
        return None;
    }
    // SAFETY: the check above covers every offset that is read, and the offsets are even.
    let (prefix, mac) = unsafe { (half_at(data + 6), Be32::from_raw(word_at(data + 8))) };
    if prefix != u16::from_ne_bytes([0x02, INSIDE_MARK]) {
        return None;
    }
    Some(apply(skb, find::<0>(skb, from_task(skb.ifindex()), mac)?))
}

/// The same for a packet on an uplink; one of the tunnel has its headers taken off.
#[inline(always)]
pub fn on_uplink(skb: Skb) -> Option<Verdict> {
    let Some((vni, node)) = tunnel::read(skb) else {
        return Some(apply(skb, find::<0>(skb, by_uplink(skb.ifindex()), Be32::ZERO)?));
    };
    let flow = find::<INNER>(skb, by_tunnel(vni), node)?;
    if tunnel::take_off(skb) { Some(apply(skb, flow)) } else { None }
}

/// A whole TCP segment or datagram without IP options, as far as the fast path reads it.
pub struct Plain {
    /// Its flow.
    pub key: KnownKey,
    /// Bytes of the IP packet.
    pub total: u32,
    /// Bytes of IP and transport header.
    pub headers: u32,
    /// TCP: its flags.
    pub flags: u8,
    /// TCP: its sequence number.
    number: u32,
}

impl Plain {
    /// Reads the packet that begins at `AT`.
    #[inline(always)]
    pub fn read<const AT: usize>(skb: impl Buffer, place: u32) -> Option<Self> {
        let (data, end) = skb.linear();
        if data + AT + 54 > end {
            return None;
        }
        // SAFETY: the check above covers every offset that is read, and the offsets are even.
        let half = |at: usize| unsafe { half_at(data + AT + at) };
        // SAFETY: the check above covers every offset that is read, and the offsets are even.
        let word = |at: usize| unsafe { word_at(data + AT + at) };
        let plain =
            half(12) == ETH_IPV4.to_be() && half(14) as u8 == 0x45 && half(20) & FRAGMENTED.to_be() == 0;
        let (protocol, total) = ((half(22) >> 8) as u8, u32::from(u16::from_be(half(16))));
        if !plain || (protocol != TCP && protocol != UDP) || total < 40 || total + 14 + AT as u32 > skb.len()
        {
            return None;
        }
        let (src, dst) = (Be32::from_raw(word(26)), Be32::from_raw(word(30)));
        let place = if protocol == UDP { place | DATAGRAM } else { place };
        let key = KnownKey { src, dst, ports: word(34), place };
        let [offset, flags] = half(46).to_ne_bytes();
        let headers = if protocol == UDP { 28 } else { 20 + u32::from(offset >> 4) * 4 };
        Some(Self { key, total, headers, flags, number: u32::from_be(word(38)) })
    }

    /// Whether it is no datagram.
    #[inline(always)]
    pub fn is_tcp(&self) -> bool {
        self.key.place & DATAGRAM == 0
    }
}

/// The flow of the packet that begins at `AT`, if its next packet is to be treated like the last one.
#[inline(always)]
pub fn find<const AT: usize>(skb: impl Buffer, place: u32, from: Be32) -> Option<&'static Shared<KnownFlow>> {
    of_packet(skb, &Plain::read::<AT>(skb, place)?, from)
}

/// The same of a packet that was read.
#[inline(always)]
pub fn of_packet(skb: impl Buffer, packet: &Plain, from: Be32) -> Option<&'static Shared<KnownFlow>> {
    let key = &packet.key;
    if packet.is_tcp() && packet.flags & (SYN | FIN | RST) != 0 {
        return None;
    }
    let index = index_of(key);
    let flow = KNOWN_FLOWS.get(index)?;
    let same = flow.get().key.src == key.src
        && flow.get().key.dst == key.dst
        && flow.get().key.ports == key.ports
        && flow.get().key.place == key.place
        && flow.get().from == from;
    let current = same
        && flow.get().since == moment()
        && flow.get().generation == *GENERATION.get(0)?
        && flow.get().epoch == FLOW_EPOCHS.get(index)?.get();
    let far = packet.is_tcp()
        && packet.number.wrapping_sub(flow.get().number) >= FARTHEST
        && key.place & TUNNEL != TASK;
    let segment = skb.gso_size();
    let size = if segment == 0 { packet.total } else { packet.headers + segment };
    if !current || far || size > flow.get().verdict[4] { None } else { Some(flow) }
}

/// Changes the packet as the last one was changed, and counts it.
#[inline(always)]
fn apply(skb: Skb, flow: &Shared<KnownFlow>) -> Verdict {
    count(skb, flow);
    let verdict = Verdict::recall(flow.get().verdict);
    if verdict.passes() {
        return verdict;
    }
    skb.poke::<0, 6>(flow.get().macs);
    let (data, end) = skb.linear();
    if data + 48 > end {
        return Verdict::DROP;
    }
    let datagram = flow.get().key.place & DATAGRAM != 0;
    // SAFETY: the check above covers every offset that is read, and the offsets are even.
    let (total, offset) = unsafe { (u16::from_be(half_at(data + 16)), half_at(data + 46) as u8 >> 4) };
    meter::add(
        flow.get().meter,
        u32::from(total).saturating_sub(if datagram { 28 } else { 20 + u32::from(offset) * 4 }),
    );
    let check = if datagram { 40 } else { 50 };
    let (addresses, ports) = (u32::from(flow.get().addresses_sum), u32::from(flow.get().ports_sum));
    if ports != 0 {
        skb.poke::<34, 2>([flow.get().ports as u16, (flow.get().ports >> 16) as u16]);
    }
    if addresses != 0 {
        nat::poke_addresses(skb, flow.get().src, flow.get().dst, addresses);
        let _ = skb.fix_checksum(check, addresses, Cover::Pseudo, datagram);
    }
    if ports != 0 {
        let _ = skb.fix_checksum(check, ports, Cover::Body, datagram);
    }
    verdict
}

/// Counts the packet on the paths of the last one.
#[inline(always)]
pub fn count(skb: impl Buffer, flow: &Shared<KnownFlow>) {
    count_number(skb, flow.get().paths & 0xff);
    count_number(skb, flow.get().paths >> 8 & 0xff);
}

/// The key of a packet as it comes, before anything is done to it.
#[inline(always)]
pub fn key(packet: &Packet, place: u32) -> KnownKey {
    let datagram = if packet.protocol == UDP { DATAGRAM } else { 0 };
    KnownKey { src: packet.src, dst: packet.dst, ports: ports(packet), place: place | datagram }
}

#[inline(always)]
fn ports(packet: &Packet) -> u32 {
    u32::from(packet.tuple.sport.raw()) | u32::from(packet.tuple.dport.raw()) << 16
}

/// Notes what was done to a packet that came with this key, and [`KnownFlow::from`]. A SYN voids what
/// is known of earlier connections.
#[inline(always)]
pub fn note(packet: &Packet, came: &KnownKey, verdict: &Verdict, from: Be32) {
    if packet.kind != PacketKind::Transport || packet.is_fragment() || packet.has_options() {
        return;
    }
    if packet.flags & SYN != 0 {
        forget(came);
    }
    let ends = packet.flags & (FIN | RST) != 0 || packet.flags & (SYN | ACK) == SYN;
    // What may become the answer to a task's flow at any time is not left to the host for long.
    let answer = verdict.passes() && is_node_port(packet.tuple.dport.get());
    let paths = packet.skb.paths();
    if ends || packet.settled == 0 || answer || paths >= 1 << 16 || !verdict.may_be_noted() {
        return;
    }
    insert(packet, came, verdict, paths, from);
}

/// Voids what any CPU knows of a flow.
#[inline(always)]
pub fn forget(key: &KnownKey) {
    if let Some(epoch) = FLOW_EPOCHS.get(index_of(key)) {
        // If two CPUs increment concurrently, one increment is enough.
        epoch.set(epoch.get().wrapping_add(1));
    }
}

/// Notes that a packet on an uplink has got these link-layer addresses, and is as it was otherwise.
#[inline(always)]
pub fn note_unchanged(packet: &Plain, macs: [u16; 6], verdict: &Verdict, path: Path) -> Option<()> {
    let flow = place(&packet.key, packet.number)?;
    store!(
        flow,
        addresses_sum = 0,
        ports_sum = 0,
        meter = 0,
        macs = macs,
        paths = path as u32 + 1,
        verdict = verdict.words(),
        from = Be32::ZERO
    );
    Some(())
}

/// Makes its place that of the flow from this sequence number on; the caller fills in the rest.
#[inline(always)]
fn place(key: &KnownKey, number: u32) -> Option<&'static Shared<KnownFlow>> {
    let index = index_of(key);
    let (generation, epoch) = (*GENERATION.get(0)?, FLOW_EPOCHS.get(index)?.get());
    let flow = KNOWN_FLOWS.get(index)?;
    store!(flow, key = *key, number = number, since = moment(), generation = generation, epoch = epoch);
    Some(flow)
}

#[inline(always)]
fn insert(packet: &Packet, came: &KnownKey, verdict: &Verdict, paths: u32, from: Be32) -> Option<()> {
    let (data, end) = packet.skb.linear();
    if data + 12 > end {
        return None;
    }
    let flow = place(came, packet.seq)?;
    // SAFETY: the check above covers every offset that is read, and the offsets are even.
    let mac = |at: usize| unsafe { half_at(data + at) };
    store!(flow, meter = packet.meter, src = packet.src, dst = packet.dst, ports = ports(packet));
    let addresses = nat::difference(came.src, packet.src) + nat::difference(came.dst, packet.dst);
    store!(flow, addresses_sum = folded(addresses));
    let [sport, dport] = [came.ports as u16, (came.ports >> 16) as u16].map(Be16::from_raw);
    let tuple = &packet.tuple;
    store!(
        flow,
        ports_sum = folded(nat::difference16(sport, tuple.sport) + nat::difference16(dport, tuple.dport)),
        macs = [mac(0), mac(2), mac(4), mac(6), mac(8), mac(10)],
        paths = paths,
        verdict = verdict.words(),
        from = from
    );
    Some(())
}

/// A sum in 16 bits; 0 stays, and nothing else becomes 0.
#[inline(always)]
fn folded(sum: u32) -> u16 {
    !checksum::finish(sum)
}

#[inline(always)]
fn index_of(key: &KnownKey) -> u32 {
    let addresses = key.src.raw() ^ key.dst.raw().rotate_left(7);
    let mixed = (addresses ^ key.ports ^ key.place.rotate_left(20)).wrapping_mul(0x9e37_79b1);
    mixed >> (32 - KNOWN_FLOWS_LEN.trailing_zeros())
}
