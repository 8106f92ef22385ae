//! A common trait for Unix and TCP listeners.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// The user ID of a Unix socket's client. The server adds it to the extensions of each request.
#[derive(Debug, Clone, Copy)]
pub struct PeerUid(pub u32);

/// A listening socket.
pub trait Listener: Send + Sync + 'static {
    /// An accepted connection.
    type Stream: AsyncRead + AsyncWrite + AsRawFd + Unpin + Send + 'static;

    /// Waits for the next connection.
    fn accept(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// Returns the peer's IP address, for the per-address connection limit. Unix sockets return `None`.
    fn source(_: &Self::Stream) -> Option<IpAddr> {
        None
    }

    /// Returns the user ID of the peer's process. TCP sockets return `None`.
    fn peer_uid(_: &Self::Stream) -> Option<PeerUid> {
        None
    }
}

impl Listener for UnixListener {
    type Stream = UnixStream;

    fn peer_uid(stream: &UnixStream) -> Option<PeerUid> {
        Some(PeerUid(stream.peer_cred().ok()?.uid()))
    }

    async fn accept(&self) -> io::Result<UnixStream> {
        Ok(Self::accept(self).await?.0)
    }
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    fn source(stream: &TcpStream) -> Option<IpAddr> {
        Some(stream.peer_addr().ok()?.ip())
    }

    async fn accept(&self) -> io::Result<TcpStream> {
        Ok(Self::accept(self).await?.0)
    }
}

/// The proof of a client's identity. The listener adds it to the extensions of each request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credential {
    /// A connection to the API socket, whose file permissions restrict access.
    ApiSocket,
    /// A connection to the discovery socket.
    DiscoverySocket,
    /// A TLS connection with a client certificate from the user CA. The field is the certificate's fingerprint.
    Certificate([u8; 32]),
}
