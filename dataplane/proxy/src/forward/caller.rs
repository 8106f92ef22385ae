//! Attributes the memory of HTTP/2 connections to the client connection that they serve.
//!
//! Flow control does not bound that memory. A queued DATA frame keeps its whole read buffer alive, and a peer can fill the
//! rest of the buffer with frames that are ignored.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use tokio::io::AsyncRead;
use tokio_util::io::InspectReader;

/// A client's connection. Clones share the backlog.
#[derive(Clone)]
pub(crate) struct Caller {
    pub id: u64,
    backlog: Arc<AtomicUsize>,
}

impl Caller {
    pub fn new() -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Self { id: NEXT_ID.fetch_add(1, Relaxed), backlog: Arc::default() }
    }

    /// Returns the number of bytes that were read and not released. It is an upper bound of the buffered data.
    pub fn backlog(&self) -> usize {
        self.backlog.load(Relaxed)
    }

    /// Records that `bytes` of a metered stream were forwarded or dropped.
    pub fn release(&self, bytes: usize) {
        self.backlog.update(Relaxed, Relaxed, |backlog| backlog.saturating_sub(bytes));
    }

    /// Returns a stream that adds all bytes that it reads to the backlog.
    pub fn meter<S: AsyncRead>(&self, stream: S) -> InspectReader<S, impl FnMut(&[u8]) + use<S>> {
        let backlog = Arc::clone(&self.backlog);
        InspectReader::new(stream, move |data| {
            backlog.fetch_add(data.len(), Relaxed);
        })
    }
}
