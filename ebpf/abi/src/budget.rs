//! Budgets that keep one task or outside client from filling [`crate::map::FLOWS`].
//!
//! The daemon counts each owner's entries and grants new budgets after every garbage collection pass
//! (`dataplane/src/flow/budgets.rs`). The programs only spend the budgets, so they need not track deletions.

use crate::byte_order::Be32;
use crate::conntrack::{Direction, Flow, FlowKey, Kind};

shared! {
    /// A task or client that opens flows, or the group of all tasks or all clients.
    pub struct Owner: 8 {
        /// 1 for clients of published ports, and 0 for tasks.
        pub is_client: u32,
        /// The client's address in host byte order, the task's endpoint ID, or 0 for the whole group.
        pub id: u32,
    }

    /// An owner's permission to add entries to [`crate::map::FLOWS`].
    pub struct Budget: 32 {
        /// Number of entries that the owner may add. Further flows stay in their LRU map.
        pub granted: u64,
        /// Number of entries that the owner has added since the grant.
        pub spent: u64,
        /// Expiry time in `CLOCK_MONOTONIC` nanoseconds. Budgets expire so that a stopped daemon blocks no traffic.
        pub expires: u64,
        /// Number of the granted entries that only TCP flows may use.
        pub tcp_reserve: u32,
        /// 1 if the owner has so many open flows that its new UDP flows and pings are dropped, otherwise 0.
        pub is_blocked: u16,
        /// 1 if the owner's new TCP connections are dropped too, otherwise 0.
        pub is_tcp_blocked: u16,
    }
}

/// Capacity of [`crate::map::FLOW_BUDGETS`].
pub const FLOW_BUDGETS_LEN: u32 = 4096;

impl Owner {
    /// The group of all tasks.
    pub const TASKS: Self = Self::task(0);
    /// The group of all clients of published ports.
    pub const CLIENTS: Self = Self::client(Be32::ZERO);

    #[inline(always)]
    pub const fn task(endpoint: u32) -> Self {
        Self { is_client: 0, id: endpoint }
    }

    #[inline(always)]
    pub const fn client(address: Be32) -> Self {
        Self { is_client: 1, id: address.get() }
    }

    /// Returns the initiator of a flow, given either of its entries.
    #[inline(always)]
    pub const fn of(key: &FlowKey, flow: &Flow) -> Self {
        if !flow.is_outside(true) {
            return Self::task(flow.opener);
        }
        Self::client(if flow.direction == Direction::Reverse as u8 { key.tuple.dst } else { key.tuple.src })
    }

    /// Returns [`Self::TASKS`] for a task and [`Self::CLIENTS`] for a client.
    #[inline(always)]
    #[must_use]
    pub const fn group(self) -> Self {
        Self { id: 0, ..self }
    }
}

/// Returns the number of conntrack entries of a flow whose [`Flow::kind`] is `kind`.
#[inline(always)]
pub const fn entries_per_flow(kind: u8) -> u64 {
    if kind == Kind::Remote as u8 { 1 } else { 2 }
}
