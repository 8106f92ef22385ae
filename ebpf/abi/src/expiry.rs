//! Batches of idle flows, which the daemon deletes by running [`crate::program::EXPIRE_FLOWS`].
//!
//! A new connection can reuse the key of a closed one at any time. `BPF_MAP_DELETE_BATCH` would delete that connection,
//! whereas the program checks each flow again directly before deleting it.

use crate::conntrack::FlowKey;

/// Maximum number of [`Expiry`] records in one frame.
pub const EXPIRY_BATCH: usize = 64;
/// Offset of the first [`Expiry`] record in the frame, in bytes. It leaves space for an Ethernet header.
pub const EXPIRY_OFFSET: usize = size_of::<Expiry>();

shared! {
    /// A request to delete both entries of a flow, and its result.
    pub struct Expiry: 32 {
        /// Key of either entry.
        pub key: FlowKey,
        /// Index of the entry's map in [`crate::map::FLOW_MAPS`].
        pub table: u8,
        /// The program sets this field to 1 if the map no longer contains `key`.
        pub is_gone: u8,
        /// Number of entries that the program has deleted.
        pub deleted: u16,
        /// The flow is kept if either entry has seen a packet at or after this `CLOCK_MONOTONIC` time in nanoseconds.
        pub cutoff: u64,
    }
}
