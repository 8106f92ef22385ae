//! Connected UDP sockets for hickory.
//!
//! hickory's default sockets are unconnected and therefore do not receive ICMP errors. A query to an upstream server
//! that is not running would wait for a timeout instead of moving to the next server at once.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use hickory_proto::op::{Header, ResponseCode};
use hickory_proto::serialize::binary::BinDecodable as _;
use hickory_resolver::net::runtime::{
    DnsUdpSocket, RuntimeProvider, TokioHandle, TokioRuntimeProvider, TokioTime,
};
use tokio::net::UdpSocket;

type Opening<T> = Pin<Box<dyn Send + Future<Output = io::Result<T>>>>;

/// hickory's Tokio runtime provider, with UDP sockets that are connected to their server.
#[derive(Clone, Default)]
pub struct ConnectedSockets(TokioRuntimeProvider);

impl RuntimeProvider for ConnectedSockets {
    type Handle = TokioHandle;
    type Timer = TokioTime;
    type Udp = ConnectedSocket;
    type Tcp = <TokioRuntimeProvider as RuntimeProvider>::Tcp;

    fn create_handle(&self) -> TokioHandle {
        self.0.create_handle()
    }

    fn connect_tcp(
        &self,
        to: SocketAddr,
        from: Option<SocketAddr>,
        wait: Option<Duration>,
    ) -> Opening<Self::Tcp> {
        self.0.connect_tcp(to, from, wait)
    }

    fn bind_udp(&self, local: SocketAddr, server: SocketAddr) -> Opening<ConnectedSocket> {
        Box::pin(async move {
            let socket = UdpSocket::bind(local).await?;
            socket.connect(server).await?;
            Ok(ConnectedSocket(socket))
        })
    }
}

/// A UDP socket that is connected to one upstream server.
pub struct ConnectedSocket(UdpSocket);

#[async_trait::async_trait]
impl DnsUdpSocket for ConnectedSocket {
    type Time = TokioTime;

    /// Receives a datagram. Unlike Tokio's `poll_recv_from`, this also wakes up for a socket error.
    ///
    /// Fails with `Unsupported` for a FORMERR response without a question, which servers without EDNS may send
    /// (RFC 6891 section 7). hickory would discard it as spoofed.
    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (length, server) = self.0.recv_from(buffer).await?;
        let rejects_edns = Header::from_bytes(&buffer[..length])
            .is_ok_and(|header| header.counts.queries == 0 && header.response_code == ResponseCode::FormErr);
        if rejects_edns { Err(io::ErrorKind::Unsupported.into()) } else { Ok((length, server)) }
    }

    fn poll_recv_from(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        DnsUdpSocket::poll_recv_from(&self.0, cx, buffer)
    }

    fn poll_send_to(&self, cx: &mut Context<'_>, buffer: &[u8], _: SocketAddr) -> Poll<io::Result<usize>> {
        self.0.poll_send(cx, buffer)
    }
}
