//! Conventions for the packets of encrypted networks.
//!
//! The eBPF programs redirect these packets to a TAP device. A userspace process (`dataplane/encryption`) reads them,
//! encrypts them and sends them to the destination node.
//!
//! Frames on the TAP device carry metadata in their MAC addresses (see [`marked_mac`](crate::addressing::marked_mac)).
//! The destination MAC holds the remote node's address, and the source MAC holds the VNI. This applies to both incoming
//! and outgoing frames. The first two bytes of the source MAC are the low 16 bits of the sender's endpoint ID.

/// Marker that identifies frames on the encryption TAP device. It is the second byte of the destination MAC address.
pub const ENCRYPTED_MARK: u8 = 0x65;

/// UDP source and destination port of encrypted traffic. Liveness probes between nodes use the same port. The receiver
/// recognises a probe by its length, because a probe is shorter than any encrypted packet.
pub const ENCRYPTION_PORT: u16 = crate::probe::PROBE_PORT;
