//! Allowances that keep one task or outside client from evicting the entries of others from an LRU map.
//!
//! Each [`Owner`] has a token bucket for each [`Table`]. The bucket pays for an eighth of the map at a time. An owner
//! with an empty bucket is not slowed down. Instead, each of its new entries needs a slot in
//! [`crate::map::EXCESS_ENTRIES`], and evicts the entry that had the slot. The slots cover half of the map, so floods
//! evict only each other. A table without slots refuses the owner.

use crate::budget::Owner;
use crate::conntrack::{FlowKey, SECOND};

/// Capacity of [`crate::map::FRAGMENTS`].
pub const FRAGMENTS_LEN: u32 = 4_096;
/// Capacity of [`crate::map::PINGS`].
pub const PINGS_LEN: u32 = 1_024;
/// Number of variants of [`Table`], and capacity of [`crate::map::SHARES`].
pub const TABLES_LEN: u32 = 7;

/// A map or queue for which each owner has an allowance. The discriminant is the index into [`crate::map::SHARES`].
#[repr(u32)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Table {
    /// [`crate::map::FLOWS_OPENING`].
    Opening,
    /// [`crate::map::REQUEST_FLOWS`].
    Requests,
    /// [`crate::map::FRAGMENTS`].
    Fragments,
    /// [`crate::map::PINGS`].
    Pings,
    /// The queries that [`crate::map::SEARCH_RATE`] limits.
    Searches,
    /// [`crate::map::EARLY_FRAGMENTS`], while it has a backlog.
    EarlyFragments,
    /// The source ports for egress. [`crate::egress`] limits them, so only [`Allowance::limited_at`] is used.
    SourcePorts,
}

shared! {
    /// Key of [`crate::map::ALLOWANCES`].
    pub struct AllowanceKey: 12 {
        pub owner: Owner,
        /// Discriminant of the [`Table`].
        pub table: u32,
    }

    /// A token bucket. Both times are `CLOCK_MONOTONIC` nanoseconds.
    pub struct Allowance: 16 {
        /// Time at which the bucket is full again. The bucket is empty if this is [`Share::period`] or more ahead.
        pub full_at: u64,
        /// Time at which the owner was last refused or evicted an entry that was still in use, or 0.
        pub limited_at: u64,
    }

    /// The parameters of one [`Table`].
    pub struct Share: 32 {
        /// Number of entries that an owner may add in each `period`, or 0 for no limit.
        pub entries: u64,
        /// Time in which an empty bucket fills, in nanoseconds.
        pub period: u64,
        /// Index of the table's first slot in [`crate::map::EXCESS_ENTRIES`].
        pub first_slot: u32,
        /// Number of the table's slots.
        pub slots: u32,
        /// Number of slots that the programs have taken so far. The remainder by `slots` is the oldest slot.
        pub cursor: u64,
    }

    /// An entry that its owner has added with an empty bucket.
    pub struct ExcessEntry: 40 {
        /// Key of the entry. The shorter keys of other maps than the conntrack maps occupy the first bytes.
        pub key: FlowKey,
        pub allowance: AllowanceKey,
        /// Time of the insertion, in `CLOCK_MONOTONIC` nanoseconds.
        pub added_at: u64,
    }
}

/// Returns the contents of [`crate::map::SHARES`] and the capacity of [`crate::map::EXCESS_ENTRIES`]. `opening` and
/// `requests` are the capacities of the two LRU maps of conntrack.
pub fn shares(opening: u32, requests: u32) -> ([Share; TABLES_LEN as usize], u32) {
    let mut total = 0;
    let rate = |entries, seconds: u64| Share {
        entries,
        period: seconds * SECOND,
        ..Share::default()
    };
    let mut map = |capacity: u32, seconds| {
        let (first_slot, slots) = (total, capacity / 2);
        total += slots;
        Share {
            first_slot,
            slots,
            ..rate(u64::from(capacity / 8), seconds)
        }
    };
    let shares = [
        map(opening, 15),
        map(requests, 15),
        map(FRAGMENTS_LEN, 1),
        map(PINGS_LEN, 10),
        // All clients together may send 65,536 queries at once, and about 7,600 per second.
        rate(40_960, 10),
        rate(16, 1),
        Share::default(),
    ];
    (shares, total)
}
