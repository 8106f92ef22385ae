//! The origins of requests, which own the connections to the tasks.
//!
//! Flow control does not bound the memory of HTTP/2 connections. A queued DATA frame keeps its whole read buffer alive, and
//! a peer can fill the rest of the buffer with frames that are ignored. A [`Caller`] therefore counts the bytes read.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use tokio::io::AsyncRead;
use tokio::task::coop;
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;

/// Size below which the data of a frame is copied out of its read buffer, in bytes.
const SMALL_FRAME: usize = 8 << 10;
/// Number of bytes that cost one of the 128 units of a Tokio task's budget. A connection thus yields after 32 KiB, because
/// h2 decodes all that it can read at once, and compressed headers grow a hundredfold.
const BYTES_PER_BUDGET_UNIT: usize = 256;

/// The sender of a request, as users know it.
#[derive(Clone)]
pub(crate) enum Client {
    Outside(IpAddr),
    /// The task with this name.
    Task(Arc<str>),
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Outside(address) => address.fmt(f),
            Self::Task(name) => name.fmt(f),
        }
    }
}

/// A client's connection. Clones share the state.
#[derive(Clone)]
pub(crate) struct Caller {
    pub id: u64,
    /// The signal that closes the connection, and the connections to tasks that it owns.
    pub closed: CancellationToken,
    /// A reference of which each upload holds a weak copy while the client may be ahead of the task.
    pub(super) unread_uploads: Arc<()>,
    /// Each metered stream holds a weak reference.
    backlog: Arc<AtomicUsize>,
}

impl Caller {
    pub fn new() -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let (closed, unread_uploads, backlog) = Default::default();
        Self {
            id: NEXT_ID.fetch_add(1, Relaxed),
            closed,
            unread_uploads,
            backlog,
        }
    }

    /// Returns the number of bytes that were read and not released. It is an upper bound of the buffered data.
    pub fn backlog(&self) -> usize {
        self.backlog.load(Relaxed)
    }

    /// Returns the number of metered streams.
    pub fn connections(&self) -> usize {
        Arc::weak_count(&self.backlog)
    }

    pub fn has_unread_uploads(&self) -> bool {
        Arc::weak_count(&self.unread_uploads) > 0
    }

    /// Records that `bytes` of a metered stream were forwarded or dropped.
    pub fn release(&self, bytes: usize) {
        self.backlog
            .update(Relaxed, Relaxed, |backlog| backlog.saturating_sub(bytes));
    }

    /// Releases the data of a frame. The result keeps little more than its own size alive.
    pub fn release_frame(&self, data: Bytes) -> Bytes {
        self.release(data.len());
        if data.len() < SMALL_FRAME {
            Bytes::copy_from_slice(&data)
        } else {
            data
        }
    }

    /// Returns a stream that adds all bytes that it reads to the backlog.
    pub fn meter<S: AsyncRead>(&self, stream: S) -> InspectReader<S, impl FnMut(&[u8]) + use<S>> {
        let backlog = Arc::downgrade(&self.backlog);
        InspectReader::new(stream, move |data| {
            for _ in 0..data.len() / BYTES_PER_BUDGET_UNIT {
                let Poll::Ready(unit) = coop::poll_proceed(&mut Context::from_waker(Waker::noop())) else {
                    break;
                };
                unit.made_progress();
            }
            if let Some(backlog) = backlog.upgrade() {
                backlog.fetch_add(data.len(), Relaxed);
            }
        })
    }
}

/// The source address with which the request proxy connects on behalf of a task. The task's connections share it.
///
/// Dropping the alias closes its HTTP/1 connections. After the task's removal, the backends could no longer be notified.
pub(crate) struct Alias {
    pub address: Ipv4Addr,
    pub owner: Caller,
}

impl Drop for Alias {
    fn drop(&mut self) {
        self.owner.closed.cancel();
    }
}
