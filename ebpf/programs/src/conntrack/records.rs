//! Reporting of flow events to the daemon through the `FLOW_RECORDS` ring buffer.

use aya_ebpf::bindings::{BPF_RB_AVAIL_DATA, BPF_RB_FORCE_WAKEUP, BPF_RB_NO_WAKEUP};
use mesh_abi::Be32;
use mesh_abi::addressing::INGRESS_VNI;
use mesh_abi::conntrack::{Direction, Flow, FlowKey, Kind};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{EndpointKey, PublishedKey};
use mesh_abi::record::{Event, FlowRecord};

use crate::conntrack::meter;
use crate::maps::{CONFIG, FLOW_RECORDS, PUBLISHED_PORTS, VIPS};
use crate::packet::skb::{Skb, now};
use crate::packet::verdict::count;
use crate::packet::{Header, PacketKind};
use crate::shared::{Lookup, Shared};

/// Threshold for waking the daemon, in bytes. The daemon is woken when the unread flow records in the ring buffer
/// exceed this size.
///
/// The daemon also polls the buffer ten times per second. A wakeup for every record would cost more than processing all
/// of a connection's packets.
const WAKEUP_THRESHOLD: u64 = 1 << 16;

/// Emits a record of `event` for the flow. If the ring buffer is full, the record is lost and `RecordLost` is counted.
#[inline(never)]
pub fn record(skb: Skb, event: Event, key: &FlowKey, flow: &Shared<Flow>, now: u64) {
    let Some(mut entry) = FLOW_RECORDS.reserve::<FlowRecord>(0) else {
        count(skb, Path::RecordLost);
        return;
    };
    // Assign the fields one at a time. A struct expression would load them all first, which needs a larger stack frame.
    let record = entry.write(FlowRecord { at: now, event: event as u8, ..FlowRecord::default() });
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
    if event != Event::New
        && let Some(meter) = meter::close(key, flow)
    {
        (record.handshake, record.bytes, record.is_metered) = (meter.handshake, meter.bytes, 1);
    }
    let unread = FLOW_RECORDS.query(u64::from(BPF_RB_AVAIL_DATA));
    entry.submit(u64::from(if unread > WAKEUP_THRESHOLD { BPF_RB_FORCE_WAKEUP } else { BPF_RB_NO_WAKEUP }));
}

/// Emits a flow record for a packet that is rejected or audited. Skips the record if the ring buffer has a backlog of
/// unread records, so that a flood of such packets cannot displace other records or wake the daemon.
#[inline(never)]
pub fn record_packet(packet: &Header, event: Event, reason: DropReason) {
    if packet.kind != PacketKind::Transport
        || FLOW_RECORDS.query(u64::from(BPF_RB_AVAIL_DATA)) > WAKEUP_THRESHOLD / 8
    {
        return;
    }
    let (kind, service) = intended_target(packet, reason);
    let Some(mut entry) = FLOW_RECORDS.reserve::<FlowRecord>(0) else { return };
    let record = entry.write(FlowRecord {
        at: now(),
        original: packet.tuple,
        translated: packet.tuple,
        vni: packet.vni,
        backend: 0,
        service,
        node: Be32::ZERO,
        protocol: packet.protocol,
        event: event as u8,
        kind: kind as u8,
        reason: reason as u8,
        handshake: 0,
        bytes: [0, 0],
        is_metered: 0,
        opener: 0,
        reserved: 0,
    });
    if packet.is_denied_reply != 0 {
        record.original = packet.tuple.reversed();
        record.translated = record.original;
    }
    entry.submit(u64::from(BPF_RB_NO_WAKEUP));
}

/// Classifies a rejected packet by its destination, and returns the flow kind and the service number. The service
/// number is 0 unless the destination is a VIP or a published port.
#[inline(always)]
fn intended_target(packet: &Header, reason: DropReason) -> (Kind, u32) {
    if packet.vni == INGRESS_VNI {
        let address = CONFIG.get(0).map_or(Be32::ZERO, |config| config.data_path_addr);
        let key = PublishedKey { address, port: packet.tuple.dport, protocol: packet.protocol, reserved: 0 };
        return (Kind::Published, PUBLISHED_PORTS.lookup(key).map_or(0, |port| port.service));
    }
    match VIPS.lookup(EndpointKey { vni: packet.vni, address: packet.dst }) {
        Some(vip) => (Kind::Vip, vip.service),
        None if matches!(reason, DropReason::NoRoute | DropReason::PolicyEgress) => (Kind::Egress, 0),
        None => (Kind::Direct, 0),
    }
}
