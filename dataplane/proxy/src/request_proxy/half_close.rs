//! Tells a caller that has finished sending, such as `nc`, from a caller that has cancelled its request. Both send a FIN.
//! A first request that is cancelled at once looks like the former, so its task learns of that late.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use mesh_abi::edge::ABANDONED_AFTER;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

use crate::serve::clients::ConnectionPermit;

/// Maximum time for the response to a caller that has closed its sending side.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A stream that hides an end of input right after the first request, until that request has its response.
pub struct HalfClosable {
    stream: TcpStream,
    permit: Arc<ConnectionPermit>,
    has_read: bool,
    /// The time at which the caller first paused after sending data.
    paused: Option<Instant>,
    has_written: bool,
    /// The timer that runs while the end of input is hidden.
    hidden: Option<Pin<Box<Sleep>>>,
}

impl HalfClosable {
    pub fn new(stream: TcpStream, permit: Arc<ConnectionPermit>) -> Self {
        Self {
            stream,
            permit,
            has_read: false,
            paused: None,
            has_written: false,
            hidden: None,
        }
    }
}

impl AsyncRead for HalfClosable {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if Pin::new(&mut self.stream)
            .poll_read(context, buffer)?
            .is_pending()
        {
            self.paused = self.paused.or_else(|| self.has_read.then(Instant::now));
            return Poll::Pending;
        }
        if buffer.filled().len() > before {
            self.has_read = true;
            return Poll::Ready(Ok(()));
        }
        if !self.has_written
            && self.has_read
            && self
                .paused
                .is_none_or(|at| at.elapsed().as_micros() < ABANDONED_AFTER.into())
        {
            self.hidden
                .get_or_insert_with(|| Box::pin(sleep(RESPONSE_TIMEOUT)));
        }
        let is_answered = self.has_written && !self.permit.has_requests();
        self.hidden
            .as_mut()
            .filter(|_| !is_answered)
            .map_or(Poll::Ready(()), |timer| timer.as_mut().poll(context))
            .map(Ok)
    }
}

impl AsyncWrite for HalfClosable {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, data));
        self.has_written = true;
        if self.hidden.is_some() {
            // The response may be complete, which the reader has to check.
            context.waker().wake_by_ref();
        }
        Poll::Ready(written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
