//! The control protocol on a helper's Unix socket.
//!
//! A frame consists of the length of the rest of the frame (4 bytes, big endian), a protocol number (2 bytes, big
//! endian) and a body in the encoding of [`mesh_encoding`].
//!
//! Protocol [`LIFECYCLE`] stays compatible, so any two releases can perform the handshake, hand over the sockets and
//! request an exit. All other messages use [`crate::Helper::PROTOCOL`].

use std::fs::{self, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use minicbor::{Decode, Encode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::Error;
use crate::process::Process;

/// Protocol number of [`Lifecycle`] and [`LifecycleReply`] frames.
pub const LIFECYCLE: u16 = 0;
/// Maximum time to wait for a helper's reply.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The line that a helper prints to standard output once it serves. Any other line is an error message.
pub(crate) const READY: &str = "ready";

/// Maximum length of a frame to a helper, in bytes.
const REQUEST_MAX: u32 = 64 << 20;
/// Maximum length of a frame from a helper, in bytes. It bounds the memory that a helper can make meshd allocate.
const REPLY_MAX: u32 = 2 << 20;
/// Maximum length of a [`LIFECYCLE`] frame, in bytes.
const LIFECYCLE_MAX: u32 = 256;

/// The body of a frame.
pub trait Message: Encode<()> + for<'b> Decode<'b, ()> + Send + Sync {}

impl<T: Encode<()> + for<'b> Decode<'b, ()> + Send + Sync> Message for T {}

/// A request that every helper understands, from meshd or from the helper's successor.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Lifecycle {
    /// Requests the helper's [`Identity`]. The helper does not reply while one of its packet loops is stuck.
    #[n(0)]
    Hello,
    /// Requests the helper's descriptors. The helper saves its state and replies with [`LifecycleReply::Sockets`]. It
    /// then sends one more byte, which carries the descriptors as `SCM_RIGHTS` ancillary data.
    #[n(1)]
    HandOver,
    /// Requests that the helper finish its pending work and exit, without saving its state.
    #[n(2)]
    Exit,
}

/// A reply to a [`Lifecycle`] request.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum LifecycleReply {
    #[n(0)]
    Hello(#[n(0)] Identity),
    /// The descriptors follow this frame.
    #[n(1)]
    Sockets,
    #[n(2)]
    Exiting,
    /// The helper does not support the frame's protocol number or cannot decode its body.
    #[n(3)]
    Unsupported,
}

/// A helper's description of itself.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Identity {
    /// The helper's value of [`crate::Helper::PROTOCOL`].
    #[n(0)]
    pub protocol: u16,
    #[n(2)]
    pub listen: SocketAddr,
    /// Inode number of the network namespace in [`crate::Location::netns`].
    #[n(3)]
    pub netns: u64,
    /// Device and inode number of the helper's executable.
    #[n(4)]
    pub executable: (u64, u64),
    /// The optional sockets that the helper could not bind. Each helper defines its own numbers.
    #[n(5)]
    pub unbound: Option<Vec<u8>>,
    #[n(6)]
    pub second_port: Option<u16>,
}

impl Identity {
    pub(crate) fn listens_like(&self, other: &Self) -> bool {
        (self.listen, self.second_port, self.netns) == (other.listen, other.second_port, other.netns)
    }
}

/// One end of a control connection. It is unusable after a send or receive was cancelled.
#[derive(Debug)]
pub struct Channel {
    pub(crate) stream: UnixStream,
    send_max: u32,
    receive_max: u32,
}

impl Channel {
    /// Wraps a connection that a helper has accepted.
    pub fn accepted(stream: UnixStream) -> Self {
        Self {
            stream,
            send_max: REPLY_MAX,
            receive_max: REQUEST_MAX,
        }
    }

    /// Wraps a connection to a helper.
    pub fn connected(stream: UnixStream) -> Self {
        Self {
            stream,
            send_max: REQUEST_MAX,
            receive_max: REPLY_MAX,
        }
    }

    pub(crate) async fn connect(control: &Path) -> Result<(Self, Process), Error> {
        let failed = |error| Error::Connect {
            path: control.to_owned(),
            error,
        };
        let stream = UnixStream::connect(control).await.map_err(failed)?;
        let process = Process::peer_of(&stream).map_err(failed)?;
        Ok((Self::connected(stream), process))
    }

    /// Sends one frame. Fails if it is too large or the connection is closed.
    pub async fn send(&mut self, protocol: u16, body: &impl Message) -> Result<(), Error> {
        let mut bytes = [&[0; 4][..], &protocol.to_be_bytes()].concat();
        mesh_encoding::append(body, &mut bytes);
        let (length, limit) = (bytes.len() - 4, self.send_max);
        let announced = u32::try_from(length).ok().filter(|length| *length <= limit);
        bytes[..4].copy_from_slice(&announced.ok_or(Error::TooLarge { length, limit })?.to_be_bytes());
        self.stream.write_all(&bytes).await.map_err(|_| Error::Closed)
    }

    /// Returns the protocol number and the body of the next frame.
    pub(crate) async fn frame(&mut self) -> Result<(u16, Vec<u8>), Error> {
        let length = self.stream.read_u32().await.map_err(|_| Error::Closed)?;
        let protocol = self.stream.read_u16().await.map_err(|_| Error::Closed)?;
        let limit = if protocol == LIFECYCLE {
            LIFECYCLE_MAX
        } else {
            self.receive_max
        };
        if !(2..=limit).contains(&length) {
            return Err(Error::Length { length });
        }
        let mut body = vec![0; length as usize - 2];
        self.stream
            .read_exact(&mut body)
            .await
            .map_err(|_| Error::Closed)?;
        Ok((protocol, body))
    }

    /// Waits for the next message. Fails if it is malformed or has another protocol number.
    pub async fn receive<T: Message>(&mut self, protocol: u16) -> Result<T, Error> {
        let (received, body) = self.frame().await?;
        if received == protocol {
            Ok(mesh_encoding::decode(&body)?)
        } else {
            Err(Error::Unexpected)
        }
    }

    /// Waits until the peer closes the connection or sends data, which is discarded.
    pub async fn closed(&mut self) {
        drop(self.stream.read_u8().await);
    }

    /// Sends a request and waits up to five seconds for the reply.
    pub async fn request<T: Message>(&mut self, protocol: u16, request: &impl Message) -> Result<T, Error> {
        let exchange = async {
            self.send(protocol, request).await?;
            self.receive(protocol).await
        };
        within(REPLY_TIMEOUT, exchange).await?
    }

    pub(crate) async fn hello(&mut self) -> Result<Identity, Error> {
        match self.request(LIFECYCLE, &Lifecycle::Hello).await? {
            LifecycleReply::Hello(identity) => Ok(identity),
            _ => Err(Error::Unexpected),
        }
    }

    /// Requests the exit of `helper`, the peer of this connection, and kills it unless it acknowledges the request.
    pub(crate) async fn request_exit(mut self, helper: &Process) -> Result<(), Error> {
        match self.request(LIFECYCLE, &Lifecycle::Exit).await {
            Ok(LifecycleReply::Exiting) => Ok(()),
            _ => helper.kill().await,
        }
    }
}

/// Binds a root-only socket at a temporary path, and then atomically replaces any socket at `path`.
pub(crate) fn bind(path: &Path) -> io::Result<UnixListener> {
    let new = path.with_added_extension("new");
    let _usually_missing = fs::remove_file(&new);
    let listener = UnixListener::bind(&new)?;
    listener.set_nonblocking(true)?;
    fs::set_permissions(&new, Permissions::from_mode(0o600))?;
    fs::rename(&new, path)?;
    Ok(listener)
}

/// Runs `work` with a timeout. The timeout is counted in steps of one second, so that a pause of the whole machine does
/// not make a helper look unresponsive.
pub(crate) async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T, Error> {
    let mut work = pin!(work);
    for _ in 0..limit.as_secs() {
        if let Ok(output) = timeout(Duration::from_secs(1), &mut work).await {
            return Ok(output);
        }
    }
    Err(Error::TimedOut { limit })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn receive(bytes: &[u8]) -> Result<Lifecycle, Error> {
        let (mut helper, daemon) = UnixStream::pair().unwrap();
        helper.write_all(bytes).await.unwrap();
        drop(helper);
        Channel::connected(daemon).receive(LIFECYCLE).await
    }

    #[tokio::test]
    async fn lifecycle_frames_keep_their_released_encoding() {
        let ((mut helper, daemon), mut bytes) = (UnixStream::pair().unwrap(), Vec::new());
        Channel::connected(daemon)
            .send(LIFECYCLE, &Lifecycle::HandOver)
            .await
            .unwrap();
        helper.read_to_end(&mut bytes).await.unwrap();
        assert_eq!(bytes, [0, 0, 0, 3, 0, 0, 1]);
        assert_eq!(receive(&bytes).await.unwrap(), Lifecycle::HandOver);
    }

    #[tokio::test]
    async fn malformed_and_oversized_replies_are_rejected() {
        assert!(matches!(receive(&[0, 0]).await, Err(Error::Closed)));
        assert!(matches!(
            receive(&[0, 0, 0, 9, 0, 0, 1]).await,
            Err(Error::Closed)
        ));
        assert!(matches!(
            receive(&[0, 0, 0, 4, 0, 0, 0, 0]).await,
            Err(Error::Malformed(_))
        ));
        assert!(matches!(
            receive(&[0, 0, 0, 3, 0, 1, 0]).await,
            Err(Error::Unexpected)
        ));
        for frame in [
            &[0, 0, 0, 1, 0, 0],
            &[0, 0, 1, 1, 0, 0],
            &[0, 0x20, 0, 1, 0, 1],
            b"{\"addr",
        ] {
            assert!(
                matches!(receive(frame).await, Err(Error::Length { .. })),
                "{frame:?}"
            );
        }
    }
}
