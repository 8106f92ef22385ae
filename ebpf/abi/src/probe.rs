//! Probes between nodes: a datagram from one tunnel address to another, which the receiver's program sends back as it is. They
//! tell of the path and the dataplane, not of the daemon.

/// UDP port that probes go to, and that their answers come from.
pub const PROBE_PORT: u16 = 7946;

shared! {
    /// A node that this one probes ([`crate::map::PROBED_PEERS`]).
    pub struct ProbedPeer: 16 {
        /// All that its probes carry, in the byte order of memory. No third one knows it, and answers in its place.
        pub token: u64,
        /// Counts up with every answer.
        pub answers: u64,
    }
}
