//! TCP sockets of two tasks of one node, joined by sockmap: what one sends is put into the other's queue, and makes no packets.

use crate::byte_order::Be32;

shared! {
    /// An address in a network namespace ([`crate::map::SOCKET_OWNERS`]).
    pub struct SocketOwner: 16 {
        /// The kernel's cookie of the namespace.
        pub netns: u64,
        /// The address.
        pub address: Be32,
        /// Zero.
        pub reserved: u32,
    }

    /// A joined socket, as its peer sees it ([`crate::map::READERS`]).
    pub struct Reader: 16 {
        /// Where the kernel has its `struct tcp_sock`. The peer's program may not look a socket up.
        pub address: u64,
        /// Writes that it was handed since it was last seen with nothing to read.
        pub writes: u64,
    }

    /// Offsets in bytes within `struct tcp_sock` of the running kernel.
    pub struct SocketLayout: 16 {
        /// `sk_rmem_alloc`: bytes that wait to be read.
        pub unread: u32,
        /// `rcv_nxt`: the sequence number up to which it has received.
        pub received: u32,
        /// `write_seq`: the sequence number up to which it was written to.
        pub written: u32,
        /// `copied_seq`: the one up to which it was read.
        pub read: u32,
    }
}

/// Name of the constant [`SocketLayout`] in the object, which the loader sets.
pub const SOCKET_LAYOUT: &str = "SOCKET_LAYOUT";

/// Unread bytes from which on a socket is sent to by TCP again. Only that makes its peer wait.
pub const UNREAD_MAX: u32 = 1 << 20;

/// The same in writes: each takes a kilobyte of the kernel's memory, however short it is.
pub const WRITES_MAX: u64 = 128;
