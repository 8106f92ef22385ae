//! What is measured of flows. Each has one of two places in an array, so that a packet of a known flow adds to it without a
//! look-up. A flow that finds both taken is not measured.

use crate::balancing::mix;
use crate::conntrack::{Direction, Flow, FlowKey};

/// Entries of [`crate::map::METERS`].
pub const METERS_LEN: u32 = 1 << 16;

shared! {
    /// The figures of one flow.
    pub struct Meter: 32 {
        /// Bytes of payload from the opener, and to it. What is sent again counts again.
        pub bytes: [u64; 2],
        /// Whose it is: [`tag`].
        pub tag: u32,
        /// Until when no other flow takes it, `CLOCK_MONOTONIC` seconds.
        pub kept_until: u32,
        /// When the flow began, the lower half of `CLOCK_MONOTONIC` microseconds.
        pub opened: u32,
        /// TCP: microseconds from then to the opener's ACK; 0 before.
        pub handshake: u32,
    }
}

/// Tells a flow from others, by either of its entries. Never 0.
#[inline(always)]
pub fn tag(key: &FlowKey, flow: &Flow) -> u32 {
    let is_forward = flow.direction == Direction::Forward as u8;
    let (vni, tuple) =
        if is_forward { (key.vni, key.tuple) } else { (flow.partner_vni, flow.rewrite.reversed()) };
    let ports = u32::from(tuple.sport.raw()) << 16 | u32::from(tuple.dport.raw());
    let client = mix(tuple.src.raw() ^ vni.rotate_left(8) ^ u32::from(key.protocol));
    mix(mix(client ^ tuple.dst.raw()).wrapping_add(flow.created) ^ ports).max(1)
}

/// The places that a flow with this tag may have.
#[inline(always)]
pub const fn places(tag: u32) -> [u32; 2] {
    [tag % METERS_LEN, (tag ^ 1) % METERS_LEN]
}
