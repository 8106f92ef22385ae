//! Bytes and handshake times of flows (`mesh_abi::meter`).

use core::arch::asm;

use aya_ebpf::helpers::bpf_ktime_get_ns;
use mesh_abi::conntrack::{Direction, Flow, FlowKey, Kind, SECOND, State, TCP};
use mesh_abi::meter::{Meter, places, tag};

use crate::maps::METERS;
use crate::packet::{Header, Packet};
use crate::shared::{Shared, store};

/// Seconds for which a silent connection keeps its meter,
const KEPT: u32 = 3600;
/// and a flow that has proven nothing.
const KEPT_UNPROVEN: u32 = 3;

/// Begins to measure a new flow with its first packet.
#[inline(always)]
pub fn open(packet: &mut Packet, key: &FlowKey, flow: &Shared<Flow>) {
    meter_packet(packet.header, key, flow, flow.get().seen, 1);
}

/// Counts a packet, before it changes its flow's state.
#[inline(always)]
pub fn count_packet(packet: &mut Packet, key: &FlowKey, flow: &Shared<Flow>, now: u64) {
    meter_packet(packet.header, key, flow, now, 0);
}

/// A global function; see [`Packet`].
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
    let (Some(header), Some(key)) = (unsafe { header.as_mut() }, unsafe { key.as_ref() }) else { return 1 };
    // SAFETY: the only callers, `open` and `count_packet`, pass references.
    // A forwarded flow is measured on its backend's node.
    let Some(flow) = (unsafe { flow.as_ref() }).filter(|flow| flow.get().kind != Kind::Remote as u8) else {
        return 1;
    };
    let (tag, now) = (tag(key, &flow.get()), (now / SECOND) as u32);
    let Some((place, meter)) = (if is_new == 0 { find(tag) } else { claim(tag, now) }) else { return 1 };
    let is_forward = flow.get().direction == Direction::Forward as u8;
    if flow.get().state == State::Replied as u8
        && is_forward
        && header.goes_on()
        && flow.get().is_proven_by(header.ack)
    {
        store!(
            meter,
            handshake = microseconds().wrapping_sub(meter.get().opened).max(1),
            kept_until = now + KEPT
        );
    } else if flow.get().state != State::Closing as u8 {
        let is_proven = key.protocol == TCP && flow.get().state == State::Established as u8;
        store!(meter, kept_until = now + if is_proven { KEPT } else { KEPT_UNPROVEN });
    }
    header.meter = counter(place, flow);
    add(header.meter, header.payload());
    0
}

/// Counts what a joined socket hands over.
#[inline(always)]
pub fn count_write(key: &FlowKey, flow: &Shared<Flow>, bytes: u32) -> Option<()> {
    let (place, meter) = find(tag(key, &flow.get()))?;
    store!(meter, kept_until = (flow.get().seen / SECOND) as u32 + KEPT);
    add(counter(place, flow), bytes);
    Some(())
}

/// The figures of a flow that is over; another one may take their place.
#[inline(always)]
pub fn close(key: &FlowKey, flow: &Shared<Flow>) -> Option<Meter> {
    let (_, meter) = find(tag(key, &flow.get()))?;
    store!(meter, kept_until = 0);
    Some(meter.get())
}

/// Names the bytes of the entry's direction at a place; never 0.
#[inline(always)]
fn counter(place: u32, flow: &Shared<Flow>) -> u32 {
    (place + 1) << 1 | u32::from(flow.get().direction != Direction::Forward as u8)
}

/// Adds to a [`counter`]; 0 is none.
#[inline(always)]
pub fn add(counter: u32, bytes: u32) {
    if bytes != 0
        && let Some(meter) = METERS.get((counter >> 1).wrapping_sub(1))
    {
        // SAFETY: `sum` points to an aligned `u64` inside the meter. Assembly is needed because `core` has no atomic
        // addition on this target.
        unsafe {
            let sum = &raw mut (*meter.as_ptr()).bytes[(counter & 1) as usize];
            asm!("lock *(u64 *)({sum} + 0) += {bytes}", sum = in(reg) sum, bytes = in(reg) u64::from(bytes), options(nostack));
        }
    }
}

#[inline(always)]
fn find(tag: u32) -> Option<(u32, &'static Shared<Meter>)> {
    first(tag, |meter| meter.get().tag == tag)
}

#[inline(always)]
fn claim(tag: u32, now: u32) -> Option<(u32, &'static Shared<Meter>)> {
    let (place, meter) = first(tag, |meter| meter.get().tag == tag || meter.get().kept_until < now)?;
    // If two flows claim the same meter concurrently, only one of them is measured.
    meter.set(Meter { bytes: [0, 0], tag, kept_until: now, opened: microseconds(), handshake: 0 });
    Some((place, meter))
}

#[inline(always)]
fn first(tag: u32, fits: impl Fn(&Shared<Meter>) -> bool) -> Option<(u32, &'static Shared<Meter>)> {
    let [one, other] = places(tag);
    let place = if fits(METERS.get(one)?) { one } else { other };
    METERS.get(place).filter(|meter| fits(meter)).map(|meter| (place, meter))
}

#[inline(always)]
fn microseconds() -> u32 {
    // SAFETY: the helper takes no arguments.
    (unsafe { bpf_ktime_get_ns() } / 1_000) as u32
}
