//! Load-balancing methods: the bits of [`Frontend::flags`], and the layout of the backend list of a frontend (a VIP or
//! published port).
//!
//! If no method is set, new flows are distributed round robin. The exception is a flow to a published port whose
//! conntrack entry might be evicted. Such a flow selects its backend by hash, so that it reaches the same backend after
//! an eviction.

use crate::budget::Owner;
use crate::conntrack::SECOND;
use crate::net::Frontend;

/// Balancing method that always selects backends in round-robin order.
pub const ROUND_ROBIN: u16 = 1;
/// Balancing method that selects the backend by a hash of the flow. Every node computes the same hash.
pub const HASH: u16 = 2;
/// Balancing method that compares two candidate backends and selects the one with fewer connections. The connection
/// counts are stored in [`crate::map::CONNECTIONS`].
pub const LEAST: u16 = 4;
/// Flag for session affinity, which sends all flows of a client to the same backend ([`crate::map::AFFINITIES`]). When
/// a backend is selected by hash, only the client's address is hashed.
pub const AFFINITY: u16 = 8;
/// Flag indicating that a Maglev consistent hashing table follows the frontend's backend list. A flow's hash then
/// selects an entry of that table instead of an entry of the list.
pub const TABLE: u16 = 16;
/// Flag that selects the smaller of the two Maglev table sizes, even if the backend list is long. The small table can
/// be enough for a long list, because weights are implemented by listing the same backend several times.
pub const SMALL_TABLE: u16 = 32;
/// Flag that restricts a published port to host processes that connect to 127.0.0.1.
pub const LOOPBACK_ONLY: u16 = 64;
/// Flag of a published port whose tasks all require encryption between nodes.
pub const ENCRYPTED_ONLY: u16 = 128;
/// Flag of a VIP that has ports in [`crate::map::PROXIED_PORTS`].
pub const PROXIED: u16 = 256;

/// Session affinity timeout in nanoseconds, counted from the client's most recent new flow. Three hours is also the
/// Kubernetes default.
pub const AFFINITY_LIMIT: u64 = 3 * 3600 * SECOND;

shared! {
    /// Key of [`crate::map::AFFINITIES`]: one client of one frontend.
    pub struct AffinityKey: 16 {
        /// Number that identifies the service to which the frontend belongs ([`Frontend::service`]).
        pub service: u32,
        /// Index of the frontend's round-robin counter ([`Frontend::round_robin`]). Each frontend has its own counter,
        /// so the index identifies the frontend.
        pub frontend: u32,
        pub client: Owner,
    }

    /// Value of [`crate::map::AFFINITIES`]: the backend to which a client is bound.
    pub struct Affinity: 16 {
        /// Time at which the client last opened a flow to the frontend (a VIP or published port), in `CLOCK_MONOTONIC`
        /// nanoseconds.
        pub seen: u64,
        /// Endpoint ID of the backend.
        pub backend: u32,
        /// Padding; always zero.
        pub reserved: u32,
    }
}

/// Returns the number of slots in the Maglev table for this many backends.
///
/// The result is a prime. With up to 655 backends, each backend gets at least 100 slots. There are only two table
/// sizes, because a change of size redistributes all flows.
#[inline(always)]
pub const fn table_len(backends: u32) -> u32 {
    if backends <= 40 { 4_093 } else { 65_521 }
}

impl Frontend {
    /// Returns whether clients can reach this published port at addresses other than 127.0.0.1.
    pub const fn is_public(&self) -> bool {
        self.flags & LOOPBACK_ONLY == 0
    }

    /// Returns whether the frontend selects backends by hash and has no session affinity. If so, a published port
    /// forwards TCP connections to other nodes without creating a conntrack entry.
    #[inline(always)]
    pub const fn is_hashed(&self) -> bool {
        self.flags & (HASH | AFFINITY) == HASH
    }

    /// Returns the number of entries in this frontend's list in the `BACKEND_SLICES` map, excluding the Maglev table.
    /// The list starts with `self.count` backends. It ends with `self.owners` entries that identify the other nodes on
    /// which the service runs.
    #[inline(always)]
    pub const fn listed(&self) -> u32 {
        self.count.saturating_add(self.owners as u32)
    }

    /// Returns the number of slots in the Maglev table. The result is meaningful only if [`TABLE`] is set.
    #[inline(always)]
    pub const fn table_len(&self) -> u32 {
        table_len(if self.flags & SMALL_TABLE == 0 {
            self.count
        } else {
            0
        })
    }

    /// Returns the total number of entries that this frontend occupies in the `BACKEND_SLICES` map, including its
    /// Maglev table.
    pub const fn slice_len(&self) -> u32 {
        self.listed().saturating_add(if self.flags & TABLE == 0 {
            0
        } else {
            self.table_len()
        })
    }
}

/// Mixes the bits of `number` with the murmur3 finalizer.
#[inline(always)]
pub const fn mix(mut number: u32) -> u32 {
    number ^= number >> 16;
    number = number.wrapping_mul(0x85eb_ca6b);
    number ^= number >> 13;
    number = number.wrapping_mul(0xc2b2_ae35);
    number ^ number >> 16
}
