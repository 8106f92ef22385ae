//! Collects outgoing datagrams into batches that one system call can send. Performs no I/O.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;

use crate::protocol::Route;

/// Maximum number of datagrams and maximum total bytes in one `UDP_SEGMENT` send.
const MAX_BATCH: (usize, usize) = (64, 65_487);

/// A [`Route`] with everything that is needed to send a datagram on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hop {
    /// The kernel selects the source if `local` is `None`. A NAT accepts replies only from the address that its client
    /// has contacted.
    Direct {
        remote: SocketAddr,
        local: Option<IpAddr>,
    },
    Relayed {
        relay: Ipv4Addr,
        peer: Ipv4Addr,
    },
}

impl Hop {
    pub fn route(self) -> Route {
        match self {
            Self::Direct { remote, .. } => Route::Direct(remote),
            Self::Relayed { relay, .. } => Route::Relayed(relay),
        }
    }
}

impl From<SocketAddr> for Hop {
    fn from(remote: SocketAddr) -> Self {
        Self::Direct { remote, local: None }
    }
}

/// Datagrams that wait to be sent.
#[derive(Default)]
pub struct Outbox {
    bytes: Vec<u8>,
    /// The route, the position in `bytes` and the datagram size of each batch. The last datagram may be shorter.
    batches: Vec<(Hop, Range<usize>, usize)>,
}

impl Outbox {
    /// Returns the number of bytes that are waiting.
    pub fn len(&self) -> usize {
        self.batches.last().map_or(0, |(_, range, _)| range.end)
    }

    /// Adds a datagram of `length` bytes if `write` succeeds in filling it. `length` must not be 0.
    pub fn push_with(&mut self, hop: Hop, length: usize, write: impl FnOnce(&mut [u8]) -> bool) {
        let new = self.len()..self.len() + length;
        self.bytes.resize(self.bytes.len().max(new.end), 0);
        if !write(&mut self.bytes[new.clone()]) {
            return;
        }
        match self.batches.last_mut() {
            Some((last, range, size))
                if *last == hop
                    && length <= *size
                    && range.len().is_multiple_of(*size)
                    && range.len() + length <= MAX_BATCH.1.min(MAX_BATCH.0 * *size) =>
            {
                range.end = new.end;
            }
            _ => self.batches.push((hop, new, length)),
        }
    }

    pub fn push(&mut self, hop: Hop, datagram: &[u8]) {
        self.push_with(hop, datagram.len(), |space| {
            space.copy_from_slice(datagram);
            true
        });
    }

    /// Removes the batches. Each consists of its route, its concatenated datagrams and their size.
    pub fn drain(&mut self) -> impl Iterator<Item = (Hop, &[u8], usize)> {
        self.batches
            .drain(..)
            .map(|(hop, range, size)| (hop, &self.bytes[range], size))
    }
}
