//! Fragments that arrive before the first one of their packet, which alone has the ports.

use crate::byte_order::Be32;
use crate::conntrack::FragmentKey;

/// Bytes of the largest frame that is kept: a jumbo frame.
pub const FRAME_MAX: usize = 9_216;

/// Fragments that the daemon keeps at once; entries of [`crate::map::AWAITED_FRAGMENTS`].
pub const KEPT_MAX: u32 = 1_024;

/// Bytes of [`crate::map::EARLY_FRAGMENTS`].
pub const RING_BYTES: u32 = 512 << 10;

/// Where a fragment came in.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct Origin {
    /// The interface.
    pub ifindex: u32,
    /// The node out of whose tunnel it came; 0 for none.
    pub node: Be32,
}

/// Copy of such a fragment. In [`crate::map::EARLY_FRAGMENTS`] it ends with the last byte of its frame.
#[repr(C)]
#[derive(Debug)]
pub struct EarlyFragment {
    /// Its packet.
    pub key: FragmentKey,
    /// Where it came in.
    pub origin: Origin,
    /// Bytes of `frame` that count.
    pub length: u64,
    /// The fragment from its Ethernet header on, without a tunnel's headers.
    pub frame: [u8; FRAME_MAX],
}
