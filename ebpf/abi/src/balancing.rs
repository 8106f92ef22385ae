//! How a frontend chooses among its backends: the bits of [`Frontend::flags`], and what its slice holds.
//!
//! Without a method backends take turns, but for what may be forgotten: that goes by a hash.

use crate::byte_order::Be32;
use crate::conntrack::SECOND;
use crate::net::Frontend;

/// Method: one after the other, always.
pub const ROUND_ROBIN: u16 = 1;
/// Method: by a hash of the flow, the same on every node.
pub const HASH: u16 = 2;
/// Method: of two backends the one with fewer connections ([`crate::map::CONNECTIONS`]).
pub const LEAST: u16 = 4;
/// A client stays with its backend ([`crate::map::AFFINITIES`]), and hashes are of its address alone.
pub const AFFINITY: u16 = 8;
/// The slice ends in a Maglev table, which hashes index in place of the backends.
pub const TABLE: u16 = 16;
/// That table is the one of few backends, although their weights give them many places.
pub const SMALL_TABLE: u16 = 32;

/// How long a client that opens nothing stays with its backend, in nanoseconds: as in Kubernetes.
pub const AFFINITY_LIMIT: u64 = 3 * 3600 * SECOND;

shared! {
    /// A client of a frontend ([`crate::map::AFFINITIES`]).
    pub struct AffinityKey: 12 {
        /// [`Frontend::service`].
        pub service: u32,
        /// [`Frontend::round_robin`].
        pub frontend: u32,
        /// Its address.
        pub client: Be32,
    }

    /// The backend of a client.
    pub struct Affinity: 16 {
        /// When it opened a flow last, `CLOCK_MONOTONIC` nanoseconds.
        pub seen: u64,
        /// Id of the endpoint.
        pub backend: u32,
        /// Zero.
        pub reserved: u32,
    }
}

/// Slots of the Maglev table of so many backends: a prime, a hundred and more for each of up to 655. All flows are dealt anew
/// when it changes, so there are only two.
#[inline(always)]
pub const fn table_len(backends: u32) -> u32 {
    if backends <= 40 { 4_093 } else { 65_521 }
}

impl Frontend {
    /// Whether a published port's connections to other nodes go by their hash alone.
    #[inline(always)]
    pub const fn is_hashed(&self) -> bool {
        self.flags & (HASH | AFFINITY) == HASH
    }

    /// Places of its backends and owners, which come before a table.
    #[inline(always)]
    pub const fn listed(&self) -> u32 {
        self.count.saturating_add(self.owners as u32)
    }

    /// Slots of its table, if it has one.
    #[inline(always)]
    pub const fn table_len(&self) -> u32 {
        table_len(if self.flags & SMALL_TABLE == 0 { self.count } else { 0 })
    }

    /// Places of its whole slice.
    pub const fn places(&self) -> u32 {
        self.listed().saturating_add(if self.flags & TABLE == 0 { 0 } else { self.table_len() })
    }
}

/// Spreads the bits of a number (murmur3's finish).
#[inline(always)]
pub const fn mix(mut number: u32) -> u32 {
    number ^= number >> 16;
    number = number.wrapping_mul(0x85eb_ca6b);
    number ^= number >> 13;
    number = number.wrapping_mul(0xc2b2_ae35);
    number ^ number >> 16
}
