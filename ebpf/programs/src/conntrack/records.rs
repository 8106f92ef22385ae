//! Reporting of flow events to the daemon through the `FLOW_RECORDS` ring buffer.

use aya_ebpf::bindings::{__sk_buff, BPF_RB_AVAIL_DATA, BPF_RB_FORCE_WAKEUP, BPF_RB_NO_WAKEUP};
use mesh_abi::Be32;
use mesh_abi::addressing::INGRESS_VNI;
use mesh_abi::conntrack::{Direction, Flow, FlowKey, ICMP, Kind, SECOND, TCP, Tuple, UDP};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{EndpointKey, PublishedKey};
use mesh_abi::record::{
    DROP_RECORD_BURST, DROP_RECORDS_PER_SECOND, DROP_SENDERS_LEN, Event, FLOW_BACKLOG_MAX, FlowRecord,
    RATE_LIMITED, RING_FULL,
};

use crate::conntrack::meter;
use crate::ipv6;
use crate::maps::{CONFIG, DROP_RECORD_RATES, FLOW_RECORDS, PUBLISHED_PORTS, TASK_INTERFACES, VIPS};
use crate::packet::buffer::Buffer;
use crate::packet::ipv6::{DESTINATION, HEADER_LEN, SOURCE, load, protocol};
use crate::packet::skb::{Skb, now};
use crate::packet::verdict::count;
use crate::packet::{ETH_ARP, ETH_IPV4, ETH_IPV6, ETH_LEN, FRAGMENT_OFFSET, Header, PacketKind, port};
use crate::scratch;
use crate::shared::{Lookup, Shared};

/// Threshold for waking the daemon, in bytes. The daemon is woken when the unread flow records in the ring buffer
/// exceed this size.
///
/// The daemon also polls the buffer ten times per second. A wakeup for every record would cost more than processing all
/// of a connection's packets.
const WAKEUP_THRESHOLD: u64 = 1 << 16;

/// Backlog in bytes from which records have the flag [`RING_FULL`]. The margin covers concurrent writers.
const NEARLY_FULL: u64 = FLOW_BACKLOG_MAX - 4096;

/// Emits a record of `event` for the flow. If the ring buffer is full, the record is lost and `RecordLost` is counted.
#[inline(never)]
pub fn record(skb: Skb, event: Event, key: &FlowKey, flow: &Shared<Flow>, now: u64) {
    let has_space = event == Event::Refused || backlog() < FLOW_BACKLOG_MAX;
    let Some(mut entry) = has_space.then(|| FLOW_RECORDS.reserve::<FlowRecord>(0)).flatten() else {
        count(skb, Path::RecordLost);
        return;
    };
    // Assign the fields one at a time. A struct expression would load them all first, which needs a larger stack frame.
    let record = entry.write(FlowRecord {
        at: now,
        event: event as u8,
        ..FlowRecord::default()
    });
    if flow.get().direction == Direction::Forward as u8 {
        record.original = key.tuple;
        record.translated = flow.get().rewrite;
        record.vni = key.vni;
    } else {
        record.original = flow.get().rewrite.reversed();
        record.translated = key.tuple.reversed();
        record.vni = flow.get().partner_vni;
    }
    record.backend = flow.get().backend;
    record.service = flow.get().service;
    record.node = flow.get().node;
    record.protocol = key.protocol;
    record.kind = flow.get().kind;
    record.opener = flow.get().opener;
    record.ends = *super::ends::ends(flow);
    if event != Event::New
        && let Some(meter) = meter::close(key, flow)
    {
        (record.handshake, record.bytes, record.is_metered) = (meter.handshake, meter.bytes, 1);
    }
    let unread = backlog();
    record.flags = if unread > NEARLY_FULL { RING_FULL } else { 0 };
    entry.submit(u64::from(if unread > WAKEUP_THRESHOLD {
        BPF_RB_FORCE_WAKEUP
    } else {
        BPF_RB_NO_WAKEUP
    }));
}

/// Returns the number of unread bytes in the ring buffer.
#[inline(always)]
fn backlog() -> u64 {
    FLOW_RECORDS.query(u64::from(BPF_RB_AVAIL_DATA))
}

/// Takes a token from the rate limiter of `sender` for `reason`. Returns the flags for the record, or `None` if the
/// record must be omitted.
#[inline(always)]
fn admit(reason: u32, sender: u32) -> Option<u32> {
    const INTERVAL: u64 = SECOND / DROP_RECORDS_PER_SECOND;
    const TOLERANCE: u64 = (DROP_RECORD_BURST - 1) * INTERVAL;
    // This is Fibonacci hashing, which gives consecutive addresses different buckets.
    let hash = sender.wrapping_mul(0x9e37_79b9) >> (u32::BITS - DROP_SENDERS_LEN.ilog2());
    let (full_at, now) = (DROP_RECORD_RATES.get(reason * DROP_SENDERS_LEN + hash)?, now());
    let debt = full_at.get().saturating_sub(now);
    if debt > TOLERANCE {
        return None;
    }
    full_at.set(now + debt + INTERVAL);
    let limited = if debt + INTERVAL > TOLERANCE {
        RATE_LIMITED
    } else {
        0
    };
    Some(if backlog() > NEARLY_FULL {
        limited | RING_FULL
    } else {
        limited
    })
}

/// Emits a flow record for a parsed packet that is rejected or audited, unless its sender exceeds the rate limit. The
/// record does not wake the daemon.
#[inline(never)]
pub fn record_packet(packet: &Header, event: Event, reason: DropReason) {
    let Some(flags) = admit(reason as u32, packet.src.get()) else {
        return;
    };
    let Some(mut entry) = FLOW_RECORDS.reserve::<FlowRecord>(0) else {
        return;
    };
    let record = entry.write(FlowRecord {
        flags,
        event: event as u8,
        ..FlowRecord::default()
    });
    (record.vni, record.reason, record.protocol) = (packet.vni, reason as u8, packet.protocol);
    if packet.kind == PacketKind::Transport {
        record.original = packet.tuple;
    } else {
        (record.original.src, record.original.dst) = (packet.src, packet.dst);
    }
    if packet.kind == PacketKind::IcmpError {
        record.protocol = ICMP;
    }
    if packet.is_ipv6()
        && let Some(addresses) = ipv6::addresses()
    {
        record.ends.outside = *ipv6::full(&addresses.source);
        record.ends.node = *ipv6::full(&addresses.destination);
        // The source of an ICMP error can be a router, whose full address is not kept.
        (record.original.src, record.original.dst) =
            (addresses.source.get().short, addresses.destination.get().short);
    }
    complete(record);
    if packet.is_denied_reply != 0 {
        record.original = record.translated.reversed();
        record.translated = record.original;
    }
    entry.submit(u64::from(BPF_RB_NO_WAKEUP));
}

/// Emits a flow record for a frame that is dropped without a reply, unless its sender exceeds the rate limit. The frame
/// can be malformed, and need not have been parsed.
#[inline(always)]
pub fn record_frame(skb: Skb, reason: DropReason) {
    record_dropped_frame(skb.0, reason as u32);
}

/// Implements [`record_frame`] as a BPF global function. Returns 0 if a record was written.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn record_dropped_frame(skb: *mut __sk_buff, reason: u32) -> i32 {
    let skb = Skb(skb);
    let ether_type = skb.load(12).map_or(0, u16::from_be_bytes);
    let address = |offset| {
        skb.load(offset)
            .map_or(Be32::ZERO, |it| Be32::from_raw(u32::from_ne_bytes(it)))
    };
    let interface = TASK_INTERFACES.lookup(skb.ifindex());
    // A task can forge its source address, so its interface identifies it.
    // The bytes at this offset are the source address in IPv4, and the end of the source's /64 prefix in IPv6.
    let sender = interface.map_or_else(|| address(ETH_LEN + 12), |interface| interface.address);
    let Some(flags) = admit(reason, sender.get()) else {
        return 1;
    };
    let Some(mut entry) = FLOW_RECORDS.reserve::<FlowRecord>(0) else {
        return 1;
    };
    let record = entry.write(FlowRecord {
        flags,
        event: Event::Dropped as u8,
        ..FlowRecord::default()
    });
    record.reason = reason as u8;
    if ether_type == ETH_IPV4 {
        (record.original.src, record.original.dst) = (address(ETH_LEN + 12), address(ETH_LEN + 16));
        read_ports(skb, record);
    } else if ether_type == ETH_IPV6 {
        read_ipv6(skb, record);
    } else if ether_type == ETH_ARP {
        (record.original.src, record.original.dst) = (address(ETH_LEN + 14), address(ETH_LEN + 24));
    }
    match interface {
        Some(interface) if reason == DropReason::HostToTask as u32 => record.vni = interface.vni,
        Some(interface) => (record.vni, record.opener) = (interface.vni, interface.endpoint),
        None => record.vni = scratch::network_of(record.original.src, record.original.dst),
    }
    complete(record);
    entry.submit(u64::from(BPF_RB_NO_WAKEUP));
    0
}

/// Copies the protocol of an IPv4 packet to `record`, and the ports if the packet has any.
#[inline(always)]
fn read_ports(skb: Skb, record: &mut FlowRecord) {
    let (Some([version]), Some([f0, f1, _, protocol])) = (skb.load(ETH_LEN), skb.load(ETH_LEN + 6)) else {
        return;
    };
    record.protocol = protocol;
    if u16::from_be_bytes([f0, f1]) & FRAGMENT_OFFSET == 0 {
        copy_ports(skb, ETH_LEN + u32::from(version & 15) * 4, record);
    }
}

/// Copies the addresses, the protocol and the ports of an IPv6 packet to `record`.
#[inline(always)]
fn read_ipv6(skb: Skb, record: &mut FlowRecord) -> Option<()> {
    let known = &ipv6::addresses()?.node;
    let read = |offset| load(skb, ETH_LEN + offset, known).then(|| ipv6::shorten(known, true));
    (record.original.src, record.ends.outside) = (read(SOURCE)?, *ipv6::full(known));
    (record.original.dst, record.ends.node) = (read(DESTINATION)?, *ipv6::full(known));
    let [next_header] = skb.load(ETH_LEN + 6)?;
    record.protocol = protocol(next_header);
    copy_ports(skb, ETH_LEN + HEADER_LEN, record);
    Some(())
}

#[inline(always)]
fn copy_ports(skb: Skb, l4: u32, record: &mut FlowRecord) {
    if matches!(record.protocol, TCP | UDP)
        && let Some([s0, s1, d0, d1]) = skb.load(l4)
    {
        (record.original.sport, record.original.dport) = (port([s0, s1]), port([d0, d1]));
    }
}

/// Fills in the time of a packet's record, and classifies the packet by its destination. The service number stays 0
/// unless the destination is a VIP or a published port.
#[inline(always)]
fn complete(record: &mut FlowRecord) {
    (record.at, record.translated) = (now(), record.original);
    let Tuple { dst, dport, .. } = record.original;
    let has_no_route =
        record.reason == DropReason::NoRoute as u8 || record.reason == DropReason::PolicyEgress as u8;
    (record.kind, record.service) = if record.vni == INGRESS_VNI {
        let address = CONFIG.get(0).map_or(Be32::ZERO, |config| config.data_path_addr);
        let key = PublishedKey {
            address,
            port: dport,
            protocol: record.protocol,
            reserved: 0,
        };
        (
            Kind::Published as u8,
            PUBLISHED_PORTS.lookup(key).map_or(0, |port| port.service),
        )
    } else {
        match VIPS.lookup(EndpointKey {
            vni: record.vni,
            address: dst,
        }) {
            Some(vip) => (Kind::Vip as u8, vip.service),
            None if has_no_route => (Kind::Egress as u8, 0),
            None => (Kind::Direct as u8, 0),
        }
    };
}
