//! Conventions for the packets that travel between nodes encrypted.
//!
//! The eBPF programs redirect these packets to a TAP device. A userspace process (`dataplane/encryption`) reads them,
//! encrypts them and sends them to the destination node.
//!
//! Frames on the TAP device carry metadata in their MAC addresses (see [`marked_mac`](crate::addressing::marked_mac)).
//! The destination MAC holds a marker and the remote node's number, for both incoming and outgoing frames.
//!
//! | Traffic | Marker | First two bytes of the source MAC | Last four bytes |
//! |---|---|---|---|
//! | Between tasks | [`ENCRYPTED_MARK`] | The low 16 bits of the sender's endpoint ID | The VNI |
//! | Published port | As in VXLAN | 0 if replies must pass the ingress node | The backend's endpoint ID |

/// The first byte of a node number that the managers have assigned. Any other number is the node's IPv4 address.
pub const ASSIGNED_NUMBER_PREFIX: u8 = 240;

/// Marker of a frame between tasks on the encryption TAP device. It is the second byte of the destination MAC address.
pub const ENCRYPTED_MARK: u8 = 0x65;

/// UDP source and destination port of encrypted traffic. Liveness probes between nodes use the same port. The receiver
/// recognises a probe by its length, because a probe is shorter than any encrypted packet.
pub const ENCRYPTION_PORT: u16 = crate::probe::PROBE_PORT;
