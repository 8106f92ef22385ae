//! HTTP request and response bodies.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, Interval};

/// A block of `x` bytes that is sent repeatedly to produce an HTTP body of a requested size.
const CHUNK: &[u8] = &[b'x'; 16 * 1024];

/// An HTTP body: fixed text, a given number of `x` bytes, or lines that are sent at a fixed interval.
#[derive(Debug)]
pub enum Content {
    Text(Bytes),
    /// A body that is filled with the letter "x". The value is the number of bytes left to send.
    Filler(u64),
    /// A body that streams numbered lines at a fixed interval. Overdue lines are sent at once, so none is lost.
    Ticks {
        /// The timer that ticks whenever the next line of the HTTP body is due.
        interval: Interval,
        /// The time from which no further line is due.
        until: Instant,
        /// Number of lines sent so far.
        count: u64,
    },
}

impl From<String> for Content {
    fn from(text: String) -> Self {
        Self::Text(text.into())
    }
}

impl Body for Content {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let data = match &mut *self {
            Self::Text(text) => std::mem::take(text),
            Self::Filler(left) => {
                let length = usize::try_from(*left).unwrap_or(CHUNK.len()).min(CHUNK.len());
                *left -= u64::try_from(length).unwrap_or(*left);
                Bytes::from_static(&CHUNK[..length])
            }
            Self::Ticks {
                interval,
                until,
                count,
            } => {
                if ready!(interval.poll_tick(context)) < *until {
                    *count += 1;
                    Bytes::from(format!("n={count}\n"))
                } else {
                    Bytes::new()
                }
            }
        };
        Poll::Ready((!data.is_empty()).then(|| Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.size_hint().exact() == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Text(text) => SizeHint::with_exact(u64::try_from(text.len()).unwrap_or(u64::MAX)),
            Self::Filler(left) => SizeHint::with_exact(*left),
            Self::Ticks { .. } => SizeHint::default(),
        }
    }
}
