//! A connection from a node or a joiner, as gRPC gets it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_rustls::server::TlsStream;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::transport::server::Connected;

use super::{Peer, Place};

/// A TLS connection, which ends at its deadline or when its place is needed.
#[derive(Debug)]
pub struct NodeStream {
    stream: TlsStream<TcpStream>,
    peer: Peer,
    place: Place,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
    deadline: Option<Pin<Box<Sleep>>>,
}

impl NodeStream {
    pub(super) fn new(
        stream: TlsStream<TcpStream>,
        peer: Peer,
        place: Place,
        deadline: Option<Instant>,
    ) -> Self {
        let evicted = Box::pin(place.evicted.clone().cancelled_owned());
        Self { stream, peer, place, evicted, deadline: deadline.map(|at| Box::pin(sleep_until(at))) }
    }

    /// An error when the connection is over. Asked by writes too: whoever never reads what it is sent keeps HTTP/2 from
    /// reading any more.
    fn check_time(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let late = self.deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(context).is_ready());
        let is_over =
            late || self.place.evicted.is_cancelled() || self.evicted.as_mut().poll(context).is_ready();
        if is_over { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
    }
}

impl Connected for NodeStream {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer
    }
}

impl AsyncRead for NodeStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_time(context)?;
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for NodeStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_time(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_time(context)?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_time(context)?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
