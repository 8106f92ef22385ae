//! Packets of encrypted networks go to other nodes through a TAP device, whose reader encrypts them. Both of their link-layer
//! addresses are a [`marked_mac`](crate::addressing::marked_mac): the destination names the other node, whichever way the packet
//! goes, and the source names the network.

/// Mark of both addresses.
pub const ENCRYPTED_MARK: u8 = 0x65;

/// UDP port that they travel from and to. It is that of probes, which are shorter than any of them.
pub const ENCRYPTION_PORT: u16 = crate::probe::PROBE_PORT;
