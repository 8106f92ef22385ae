//! A common trait for Unix and TCP listeners.

use std::io;
use std::os::fd::AsRawFd;

use mesh_shares::Owner;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// The user ID of a Unix socket's client. The server adds it to the extensions of each request.
#[derive(Debug, Clone, Copy)]
pub struct PeerUid(pub u32);

/// A listening socket.
pub trait Listener: Send + Sync + 'static {
    /// An accepted connection.
    type Stream: AsyncRead + AsyncWrite + AsRawFd + Unpin + Send + 'static;

    /// Maximum number of concurrent connections of one owner, even if its share would allow more.
    const CONNECTIONS_PER_OWNER: usize;

    /// Waits for the next connection.
    fn accept(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// Returns the client against whose share the connection counts.
    fn owner(stream: &Self::Stream) -> Owner;

    /// Returns the user ID of the peer's process. TCP sockets return `None`.
    fn peer_uid(_: &Self::Stream) -> Option<PeerUid> {
        None
    }
}

impl Listener for UnixListener {
    type Stream = UnixStream;

    const CONNECTIONS_PER_OWNER: usize = usize::MAX;

    fn owner(stream: &UnixStream) -> Owner {
        stream.peer_cred().map_or_default(Owner::of_process)
    }

    fn peer_uid(stream: &UnixStream) -> Option<PeerUid> {
        Some(PeerUid(stream.peer_cred().ok()?.uid()))
    }

    async fn accept(&self) -> io::Result<UnixStream> {
        Ok(Self::accept(self).await?.0)
    }
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    const CONNECTIONS_PER_OWNER: usize = 4;

    fn owner(stream: &TcpStream) -> Owner {
        stream.peer_addr().map_or_default(|addr| Owner::client(addr.ip()))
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
