//! Updates the per-flow byte counters and handshake times. `mesh_abi::meter` defines their layout.

use mesh_abi::conntrack::{Direction, Flow, FlowKey, Kind, SECOND, State, TCP};
use mesh_abi::meter::{Meter, slots, tag};

use crate::maps::METERS;
use crate::packet::skb::microseconds;
use crate::packet::{Header, Packet};
use crate::shared::{Shared, atomic_add, store};

/// Idle time, in seconds, after which an established TCP connection may lose its slot in the table of per-flow byte
/// counters.
const RESERVATION_SECS: u32 = 3600;
/// Time in seconds for which an idle flow keeps its slot in the table of per-flow byte counters. This value applies to
/// UDP flows, ICMP flows and half-open TCP connections.
const UNPROVEN_RESERVATION_SECS: u32 = 3;

/// Allocates an entry in the `METERS` map for a new flow's byte counters, and counts the flow's first packet.
#[inline(always)]
pub fn open(packet: &mut Packet, key: &FlowKey, flow: &Shared<Flow>) {
    meter_packet(packet.header, key, flow, flow.get().seen, 1);
}

/// Adds a packet to its flow's counters. Call this before the packet updates the flow's state.
#[inline(always)]
pub fn count_packet(packet: &mut Packet, key: &FlowKey, flow: &Shared<Flow>, now: u64) {
    meter_packet(packet.header, key, flow, now, 0);
}

/// Adds a packet to its flow's counters. If `is_new` is non-zero, allocates the counters first. Returns 0 if the packet
/// was counted, and 1 otherwise. This is the BPF global function that implements [`open`] and [`count_packet`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn meter_packet(
    header: *mut Header,
    key: *const FlowKey,
    flow: *const Shared<Flow>,
    now: u64,
    is_new: u32,
) -> i32 {
    // SAFETY: the only callers, `open` and `count_packet`, pass references.
    let (Some(header), Some(key)) = (unsafe { header.as_mut() }, unsafe { key.as_ref() }) else {
        return 1;
    };
    // SAFETY: the only callers, `open` and `count_packet`, pass references.
    //
    // The filter skips a flow whose backend is on another node, because that node counts the flow's bytes.
    let Some(flow) = (unsafe { flow.as_ref() }).filter(|flow| flow.get().kind != Kind::Remote as u8) else {
        return 1;
    };
    let (tag, now) = (tag(key, &flow.get()), (now / SECOND) as u32);
    let Some((slot, meter)) = (if is_new == 0 { find(tag) } else { claim(tag, now) }) else {
        return 1;
    };
    let is_forward = flow.get().direction == Direction::Forward as u8;
    if flow.get().state == State::Replied as u8
        && is_forward
        && header.is_mid_stream()
        && flow.get().is_proven_by(header.ack)
    {
        store!(
            meter,
            handshake = microseconds().wrapping_sub(meter.get().opened).max(1),
            kept_until = now + RESERVATION_SECS
        );
    } else if flow.get().state != State::Closing as u8 {
        let is_proven = key.protocol == TCP && flow.get().state == State::Established as u8;
        store!(
            meter,
            kept_until = now
                + if is_proven {
                    RESERVATION_SECS
                } else {
                    UNPROVEN_RESERVATION_SECS
                }
        );
    }
    header.meter = counter(slot, flow);
    add(header.meter, header.payload());
    0
}

/// Releases a closed flow's entry in the `METERS` map, and returns the flow's final counters.
#[inline(always)]
pub fn close(key: &FlowKey, flow: &Shared<Flow>) -> Option<Meter> {
    let (_, meter) = find(tag(key, &flow.get()))?;
    store!(meter, kept_until = 0);
    Some(meter.get())
}

/// Returns a non-zero handle for the byte counter of `flow`. `slot` is the flow's index in the `METERS` map. Each entry
/// of that map has one counter per direction, so the handle encodes both the index and the direction.
#[inline(always)]
fn counter(slot: u32, flow: &Shared<Flow>) -> u32 {
    (slot + 1) << 1 | u32::from(flow.get().direction != Direction::Forward as u8)
}

/// Atomically adds `bytes` to the byte counter identified by a handle from [`counter`]. A handle of 0 is ignored.
#[inline(always)]
pub fn add(counter: u32, bytes: u32) {
    if bytes != 0
        && let Some(meter) = METERS.get((counter >> 1).wrapping_sub(1))
    {
        // SAFETY: the pointer points to an aligned `u64` inside a value of the `METERS` map.
        unsafe {
            atomic_add(
                &raw mut (*meter.as_ptr()).bytes[(counter & 1) as usize],
                bytes.into(),
            );
        };
    }
}

#[inline(always)]
fn find(tag: u32) -> Option<(u32, &'static Shared<Meter>)> {
    first(tag, |meter| meter.get().tag == tag)
}

#[inline(always)]
fn claim(tag: u32, now: u32) -> Option<(u32, &'static Shared<Meter>)> {
    let (slot, meter) = first(tag, |meter| {
        meter.get().tag == tag || meter.get().kept_until < now
    })?;
    // Claim the counter slot for this flow without locking. If two flows claim the same slot concurrently, the traffic
    // of only one of them is counted.
    meter.set(Meter {
        bytes: [0, 0],
        tag,
        kept_until: now,
        opened: microseconds(),
        handshake: 0,
    });
    Some((slot, meter))
}

#[inline(always)]
fn first(tag: u32, fits: impl Fn(&Shared<Meter>) -> bool) -> Option<(u32, &'static Shared<Meter>)> {
    let [one, other] = slots(tag);
    let slot = if fits(METERS.get(one)?) { one } else { other };
    METERS
        .get(slot)
        .filter(|meter| fits(meter))
        .map(|meter| (slot, meter))
}
