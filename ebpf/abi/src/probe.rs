//! Probes between nodes: a datagram from one tunnel address to another, which the receiver's program sends back as it is. They
//! tell of the path and the dataplane, not of the daemon.

/// UDP port that probes go to, and that their answers come from.
pub const PROBE_PORT: u16 = 7946;

/// Mark of the daemon's sockets whose probes, of any size, go through the tunnel and are not to be cut: checks of the path.
pub const CHECK_MARK: u32 = 0x6d65_7369;

/// VNI that they travel with; never given to a network.
pub const CHECK_VNI: u32 = 0x00ff_fffd;

/// A probe whose answer XDP sends out once more, with its halves swapped,
pub const XDP_QUESTION: [u8; 8] = *b"xdp?sent";

/// so that this comes back if the card sends what XDP gives it.
pub const XDP_ANSWER: [u8; 8] = *b"sentxdp?";

shared! {
    /// A node that this one probes ([`crate::map::PROBED_PEERS`]).
    pub struct ProbedPeer: 16 {
        /// All that its probes carry, in the byte order of memory. No third one knows it, and answers in its place.
        pub token: u64,
        /// Counts up with every answer.
        pub answers: u64,
    }
}
