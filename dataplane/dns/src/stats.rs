//! The DNS server's query counters.

use std::sync::atomic::{AtomicU64, Ordering};

use minicbor::{Decode, Encode};

/// An event that the DNS server counts. The discriminant is an index into [`Counters`]. It is never serialized, so the
/// variants may be reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Counter {
    /// A UDP datagram or TCP message was received.
    Queries,
    /// A query was answered NOERROR from the DNS table, with or without records.
    Own,
    /// A query was answered NXDOMAIN from the DNS table, without being forwarded.
    NxDomain,
    /// A query was rejected because the client is unknown, a host process queried an external name, or `mesh.egress`
    /// denied the name.
    Refused,
    /// A packet was malformed, or contained a kind of query that the server does not support.
    Malformed,
    /// A query was answered from the cache.
    Cached,
    /// A query was forwarded to upstream resolvers.
    Forwarded,
    /// A query was answered SERVFAIL because all upstream resolvers failed, no table is loaded, or the network policy
    /// maps could not be accessed.
    Failed,
    /// A query or TCP connection was rejected by a concurrency limit.
    Limited,
    /// A TCP connection was accepted.
    Connections,
}

const COUNTERS: usize = Counter::Connections as usize + 1;

/// One atomic counter for each [`Counter`].
#[derive(Debug, Default)]
pub struct Counters([AtomicU64; COUNTERS]);

impl Counters {
    /// Increments `counter`.
    pub fn add(&self, counter: Counter) {
        self.0[counter as usize].fetch_add(1, Ordering::Relaxed);
    }

    fn get(&self, counter: Counter) -> u64 {
        self.0[counter as usize].load(Ordering::Relaxed)
    }

    /// Returns the current query and connection counts. The fields that describe the DNS table (`table_version`,
    /// `clients` and `names`) are left at 0.
    pub fn snapshot(&self) -> Stats {
        Stats {
            queries: self.get(Counter::Queries),
            own: self.get(Counter::Own),
            nxdomain: self.get(Counter::NxDomain),
            refused: self.get(Counter::Refused),
            malformed: self.get(Counter::Malformed),
            cached: self.get(Counter::Cached),
            forwarded: self.get(Counter::Forwarded),
            failed: self.get(Counter::Failed),
            limited: self.get(Counter::Limited),
            connections: self.get(Counter::Connections),
            ..Stats::default()
        }
    }
}

/// The DNS server's table size and its query counts since the process started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Stats {
    /// Version of the current DNS table, or 0 if there is none.
    #[n(0)]
    pub table_version: u64,
    /// Number of clients in the DNS table.
    #[n(1)]
    pub clients: u64,
    /// Number of names in the DNS table.
    #[n(2)]
    pub names: u64,
    /// UDP datagrams and TCP messages received.
    #[n(3)]
    pub queries: u64,
    /// Queries answered NOERROR from the DNS table, with or without records.
    #[n(4)]
    pub own: u64,
    /// Queries answered NXDOMAIN from the DNS table, without being forwarded.
    #[n(5)]
    pub nxdomain: u64,
    /// Queries rejected because the client is unknown, a host process queried an external name, or `mesh.egress` denied
    /// the name.
    #[n(6)]
    pub refused: u64,
    /// Malformed packets and unsupported kinds of query.
    #[n(7)]
    pub malformed: u64,
    /// Queries answered from the cache.
    #[n(8)]
    pub cached: u64,
    /// Queries forwarded to upstream resolvers.
    #[n(9)]
    pub forwarded: u64,
    /// Queries answered SERVFAIL because all upstream resolvers failed, no table was loaded, or the network policy maps
    /// could not be accessed.
    #[n(10)]
    pub failed: u64,
    /// Queries and TCP connections rejected by a concurrency limit.
    #[n(11)]
    pub limited: u64,
    /// TCP connections accepted.
    #[n(12)]
    pub connections: u64,
}

impl Stats {
    /// Returns the query and connection counters with their names, for display.
    pub fn by_name(&self) -> [(&'static str, u64); 10] {
        [
            ("queries", self.queries),
            ("own", self.own),
            ("nxdomain", self.nxdomain),
            ("refused", self.refused),
            ("malformed", self.malformed),
            ("cached", self.cached),
            ("forwarded", self.forwarded),
            ("failed", self.failed),
            ("limited", self.limited),
            ("connections", self.connections),
        ]
    }
}
