//! Liveness probes between nodes.
//!
//! A probe is a UDP datagram from one tunnel address to another, and the receiver's eBPF program echoes its payload. It
//! tests the network path and the dataplane, not the daemon. The sender is in `dataplane/src/probes.rs`.
//!
//! While some of the receiver's tasks do not serve, it appends its [`WithdrawalReport`] to the reply.

/// UDP destination port of probes, and source port of their replies.
pub const PROBE_PORT: u16 = 7946;

/// Socket mark (`SO_MARK`) that identifies path checks. A path check is a probe that the daemon sends through the
/// tunnel to a peer, for example to measure the MTU. Such a probe can have any size and must not be fragmented.
pub const CHECK_MARK: u32 = 0x6d65_7369;

/// VXLAN network identifier (VNI) for path checks. The daemon sends packets with this VNI to test the path to another
/// node, for example to measure the path MTU. This VNI is never assigned to a network.
pub const CHECK_VNI: u32 = 0x00ff_fffd;

/// Payload of the probe that tests whether this node's NIC supports `XDP_TX`. A peer echoes the probe. This node's XDP
/// program receives the echo, swaps the two halves of the payload, and uses `XDP_TX` to send the packet back to the
/// peer.
pub const XDP_TEST_REQUEST: [u8; 8] = *b"xdp?sent";

/// Payload of the final reply in the `XDP_TX` self-test. The value is `XDP_TEST_REQUEST` with its two halves swapped.
/// If this node receives the reply, its NIC can transmit `XDP_TX` frames.
pub const XDP_TEST_REPLY: [u8; 8] = *b"sentxdp?";

/// First two bytes of a probe whose sender accepts a [`WithdrawalReport`] in the reply. Other probes get a plain echo,
/// because their senders would not recognize a longer reply.
pub const ACCEPTS_REPORT: [u8; 2] = [0xd7, 0x1d];

/// Size of a [`WithdrawalReport`] in bytes. A reply with a report fits the 576 bytes that every path carries (RFC 791).
pub const REPORT_LEN: usize = size_of::<WithdrawalReport>();

shared! {
    /// The endpoints of one node that should get no new flows, in the encoding of
    /// `dataplane/src/probes/withdrawals.rs`.
    pub struct WithdrawalReport: 512 {
        /// The encoded report, padded with zeros. The report is empty if the first byte is 0. Otherwise its 16-bit
        /// words add up to zero (RFC 1071), so it does not affect the checksum of a datagram.
        pub bytes: [[u8; 32]; 16],
    }

    /// Probe state for one peer ([`crate::map::PROBED_PEERS`]).
    pub struct ProbedPeer: 528 {
        /// Secret value that this node sends as the payload of its probes to the peer, in native byte order. A third
        /// party does not know the value, and so cannot forge a reply.
        pub token: u64,
        /// Number of valid probe replies that this node has received from the peer.
        pub answers: u64,
        /// The report in the peer's latest reply.
        pub report: WithdrawalReport,
    }
}
