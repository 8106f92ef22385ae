//! Per-flow counters for bytes and handshake time.
//!
//! The counters are in an array, so that the fast path can update them without a hash lookup. Each flow has two
//! candidate slots. If both are in use, the flow is not measured.

use crate::balancing::mix;
use crate::conntrack::{Direction, Flow, FlowKey};

/// Number of entries in [`crate::map::METERS`].
pub const METERS_LEN: u32 = 1 << 16;

shared! {
    /// Byte counters and handshake time of one flow.
    pub struct Meter: 32 {
        /// Number of payload bytes sent, including retransmissions. The first element counts the initiator's bytes, and
        /// the second counts the responder's.
        pub bytes: [u64; 2],
        /// Hash that identifies the flow to which these counters belong. The function [`tag`] computes it.
        pub tag: u32,
        /// Time until which this entry of the `METERS` map is reserved for its flow, in `CLOCK_MONOTONIC` seconds.
        pub kept_until: u32,
        /// Start time of the flow, as the low 32 bits of `CLOCK_MONOTONIC` in microseconds.
        pub opened: u32,
        /// Duration of the TCP handshake in microseconds, from the first packet to the initiator's ACK. It is 0 until
        /// the handshake completes.
        pub handshake: u32,
    }
}

/// Returns a non-zero hash that identifies a flow. A flow has one conntrack entry for each direction, and either entry
/// gives the same hash.
#[inline(always)]
pub fn tag(key: &FlowKey, flow: &Flow) -> u32 {
    let is_forward = flow.direction == Direction::Forward as u8;
    let (vni, tuple) = if is_forward {
        (key.vni, key.tuple)
    } else {
        (flow.partner_vni, flow.rewrite.reversed())
    };
    let ports = u32::from(tuple.sport.raw()) << 16 | u32::from(tuple.dport.raw());
    let client = mix(tuple.src.raw() ^ vni.rotate_left(8) ^ u32::from(key.protocol));
    mix(mix(client ^ tuple.dst.raw()).wrapping_add(flow.created) ^ ports).max(1)
}

/// Returns the two indices in [`crate::map::METERS`] at which a flow's counters may be stored. `tag` is the hash that
/// identifies the flow.
#[inline(always)]
pub const fn slots(tag: u32) -> [u32; 2] {
    [tag % METERS_LEN, (tag ^ 1) % METERS_LEN]
}
