//! Connected UDP sockets for the hickory DNS library.
//!
//! hickory's default sockets are unconnected and therefore do not receive ICMP errors. With them, a query to an
//! upstream server that is not running would wait for a timeout instead of moving to the next server at once.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU16, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use hickory_proto::op::{Header, Message, ResponseCode};
use hickory_proto::serialize::binary::BinDecodable as _;
use hickory_resolver::net::runtime::{
    DnsUdpSocket, RuntimeProvider, TokioHandle, TokioRuntimeProvider, TokioTime,
};
use tokio::net::UdpSocket;

type IoFuture<T> = Pin<Box<dyn Send + Future<Output = io::Result<T>>>>;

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
    ) -> IoFuture<Self::Tcp> {
        self.0.connect_tcp(to, from, wait)
    }

    fn bind_udp(&self, local: SocketAddr, server: SocketAddr) -> IoFuture<ConnectedSocket> {
        Box::pin(async move {
            let socket = UdpSocket::bind(local).await?;
            socket.connect(server).await?;
            Ok(ConnectedSocket {
                socket,
                query_id: AtomicU16::new(0),
            })
        })
    }
}

/// A UDP socket that is connected to one upstream server.
pub struct ConnectedSocket {
    socket: UdpSocket,
    /// The ID of the query that was sent. hickory uses a new socket for each query.
    query_id: AtomicU16,
}

#[async_trait::async_trait]
impl DnsUdpSocket for ConnectedSocket {
    type Time = TokioTime;

    /// Receives a datagram. Unlike Tokio's `poll_recv_from`, this also wakes up for a socket error.
    ///
    /// hickory would discard two kinds of response as spoofed, so this method reports them as errors:
    ///
    /// - `Unsupported`: a FORMERR response without a question section, from a server without EDNS (RFC 6891 section 7).
    /// - `InvalidData`: a response that the server or `buffer` has cut off within a record.
    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (length, server) = self.socket.recv_from(buffer).await?;
        let datagram = &buffer[..length];
        if let Ok(header) = Header::from_bytes(datagram)
            && header.id == self.query_id.load(Ordering::Relaxed)
        {
            if header.counts.queries == 0 && header.response_code == ResponseCode::FormErr {
                return Err(io::ErrorKind::Unsupported.into());
            }
            if (header.truncation || length == buffer.len()) && Message::from_vec(datagram).is_err() {
                return Err(io::ErrorKind::InvalidData.into());
            }
        }
        Ok((length, server))
    }

    fn poll_recv_from(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        DnsUdpSocket::poll_recv_from(&self.socket, cx, buffer)
    }

    fn poll_send_to(&self, cx: &mut Context<'_>, buffer: &[u8], _: SocketAddr) -> Poll<io::Result<usize>> {
        if let Some(id) = buffer.first_chunk() {
            self.query_id.store(u16::from_be_bytes(*id), Ordering::Relaxed);
        }
        self.socket.poll_send(cx, buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn formerr_response_with_wrong_query_id_does_not_disable_edns() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let (local, address) = ("127.0.0.1:0".parse().unwrap(), server.local_addr().unwrap());
        let client = ConnectedSockets::default()
            .bind_udp(local, address)
            .await
            .unwrap();
        client.send_to(&[0, 7], address).await.unwrap();
        let (_, from) = server.recv_from(&mut [0; 2]).await.unwrap();
        for (id, expected) in [(8, None), (7, Some(io::ErrorKind::Unsupported))] {
            server
                .send_to(&[0, id, 0x80, 1, 0, 0, 0, 0, 0, 0, 0, 0], from)
                .await
                .unwrap();
            assert_eq!(
                client
                    .recv_from(&mut [0; 512])
                    .await
                    .err()
                    .map(|error| error.kind()),
                expected
            );
        }
    }
}
