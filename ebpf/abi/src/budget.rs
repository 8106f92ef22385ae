//! Budgets that keep one task or outside client from filling [`crate::map::FLOWS`].
//!
//! The daemon counts each owner's entries and grants new budgets after every garbage collection pass
//! (`dataplane/src/flow/budgets.rs`). The programs only spend the budgets, so they need not track deletions.

use crate::byte_order::Be32;
use crate::conntrack::{Direction, Flow, FlowKey, Kind};
use crate::ipv6::{Address, is_handle};

shared! {
    /// A task or client that opens flows, or the group of all tasks or all clients.
    pub struct Owner: 8 {
        /// 0 for tasks, 1 for IPv4 clients of published ports, or the first half of an IPv6 client's /64 prefix.
        pub class: u32,
        /// The task's endpoint ID, the IPv4 address or the second half of the prefix, in host byte order. It is 0 for a group.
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
        Self {
            class: 0,
            id: endpoint,
        }
    }

    #[inline(always)]
    pub const fn client(address: Be32) -> Self {
        Self {
            class: 1,
            id: address.get(),
        }
    }

    /// Returns the client with this address. All addresses in a /64 are one client, because a host can choose any of them.
    /// Behind NAT64, each IPv4 address is a client.
    #[inline(always)]
    pub const fn ipv6_client(address: &Address) -> Self {
        match address.embedded() {
            Some(embedded) => Self::client(embedded),
            None => Self {
                class: address.words[0].get(),
                id: address.words[1].get(),
            },
        }
    }

    /// Returns the initiator of a flow, given either of its entries.
    #[inline(always)]
    pub const fn of(key: &FlowKey, flow: &Flow) -> Self {
        if !flow.is_outside(true) {
            return Self::task(flow.opener);
        }
        let client = if flow.direction == Direction::Reverse as u8 {
            key.tuple.dst
        } else {
            key.tuple.src
        };
        if is_handle(client) {
            Self::ipv6_client(&flow.ends.outside)
        } else {
            Self::client(client)
        }
    }

    /// Returns [`Self::TASKS`] for a task and [`Self::CLIENTS`] for a client.
    #[inline(always)]
    #[must_use]
    pub const fn group(self) -> Self {
        Self {
            class: (self.class != 0) as u32,
            id: 0,
        }
    }
}

/// Returns the number of conntrack entries of a flow whose [`Flow::kind`] is `kind`.
#[inline(always)]
pub const fn entries_per_flow(kind: u8) -> u64 {
    if kind == Kind::Remote as u8 { 1 } else { 2 }
}
