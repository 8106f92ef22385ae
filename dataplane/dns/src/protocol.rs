//! The control protocol between the daemon and the DNS server, over the server's Unix socket.
//!
//! A frame consists of the length of the rest of the frame (4 bytes, big endian), a protocol number (2 bytes, big
//! endian) and a body in the encoding of [`mesh_encoding`].
//!
//! Protocol [`LIFECYCLE`] never changes, so any two releases can perform the handshake, hand over the sockets and
//! request an exit. All other messages use [`PROTOCOL`].

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use minicbor::{Decode, Encode};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::destinations::DestinationNames;
use crate::question::{AnsweredQuery, Explanation, Question};
use crate::stats::Stats;
use crate::table::{Table, TableUpdate};

/// Protocol number of [`Lifecycle`] and [`LifecycleReply`] frames. Their encoding must never change.
pub const LIFECYCLE: u16 = 0;
/// Protocol number of [`Command`] and [`CommandReply`] frames. Increment it when these types or [`Table`] change.
pub const PROTOCOL: u16 = 6;
/// Maximum length of a frame in bytes, excluding the length field.
pub const FRAME_MAX: usize = 64 << 20;

const PROTOCOL_LENGTH: usize = size_of::<u16>();

/// A control request to the DNS server, from the daemon or from a new server that replaces the running one. These
/// requests never change, so a server of any release understands them.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Lifecycle {
    /// Requests the server's [`Identity`].
    #[n(0)]
    Hello,
    /// Requests the listening sockets. The server persists its DNS table and replies with [`LifecycleReply::Sockets`].
    /// It then sends one more byte, which carries the UDP and TCP descriptors as `SCM_RIGHTS` ancillary data.
    #[n(1)]
    HandOver,
    /// Requests that the server finish its pending queries and exit. The server does not write its state file before
    /// exiting.
    #[n(2)]
    Exit,
}

/// A reply to a [`Lifecycle`] request.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum LifecycleReply {
    #[n(0)]
    Hello(#[n(0)] Identity),
    /// The socket descriptors follow this frame.
    #[n(1)]
    Sockets,
    /// The server is about to exit.
    #[n(2)]
    Exiting,
    /// The server does not support the frame's protocol number or cannot decode its body.
    #[n(3)]
    Unsupported,
}

/// Information about a running DNS server. The server sends it during the handshake.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Identity {
    /// The server's value of [`PROTOCOL`].
    #[n(0)]
    pub protocol: u16,
    #[n(1)]
    pub pid: u32,
    /// Address at which the server receives queries from tasks.
    #[n(2)]
    pub listen: SocketAddr,
    /// Inode number of the network namespace that the server listens in.
    #[n(3)]
    pub netns: u64,
    /// Device and inode number of the server's executable.
    #[n(4)]
    pub executable: (u64, u64),
}

/// A request from the daemon to the DNS server. Both must use the same [`PROTOCOL`] version.
#[derive(Debug, Encode, Decode)]
pub enum Command {
    /// Replaces the server's DNS table.
    #[n(0)]
    Publish(#[n(0)] Table),
    /// Requests the server's counters.
    #[n(1)]
    Stats,
    /// Resolves a name on behalf of a task, and reports where the answer came from.
    #[n(2)]
    Explain(#[n(0)] Question),
    /// Subscribes to the query log. The connection cannot be used for other requests afterwards.
    #[n(3)]
    Watch,
    /// Applies these changes to the last table sent on this connection, and makes the result the server's DNS table.
    #[n(4)]
    Update(#[n(0)] TableUpdate),
    /// Looks up the DNS names of external addresses. Each pair has a calling service and an address that it received in
    /// a DNS answer.
    #[n(5)]
    Destinations(#[n(0)] Vec<(String, Ipv4Addr)>),
}

/// A reply to a [`Command`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum CommandReply {
    /// The server has activated the table that the client sent, and answers all new queries from it.
    #[n(0)]
    Published(#[n(0)] Published),
    #[n(1)]
    Stats(#[n(0)] Stats),
    /// The result of [`Command::Explain`].
    #[n(2)]
    Explained(#[n(0)] Explanation),
    /// The query log subscription has started. [`CommandReply::Answered`] frames follow.
    #[n(3)]
    Watching,
    /// An entry of the query log.
    #[n(4)]
    Answered(#[n(0)] AnsweredQuery),
    /// The result of [`Command::Destinations`].
    #[n(5)]
    Destinations(#[n(0)] DestinationNames),
}

/// The DNS server's acknowledgement that it has activated a new DNS table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Published {
    /// The [`Table::version`] that the server now serves.
    #[n(0)]
    pub version: u64,
    /// Number of new names that the server left out of its DNS table because they are not valid DNS names. The server
    /// logs them.
    #[n(1)]
    pub unusable: u32,
}

/// An error in sending, receiving or decoding a frame.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("I/O error on the control socket: {0}")]
    Io(#[from] io::Error),
    /// The frame is too short or longer than [`FRAME_MAX`].
    #[error("invalid frame length {length}; must be between 2 and {FRAME_MAX} bytes")]
    Length {
        /// The frame's length in bytes.
        length: usize,
    },
    /// The body could not be decoded.
    #[error("malformed frame: {0}")]
    Body(#[from] mesh_encoding::DecodeError),
}

/// A received frame whose body has not been decoded yet.
#[derive(Debug)]
pub struct Frame {
    /// The protocol number, which determines the type of the body.
    pub protocol: u16,
    body: Vec<u8>,
}

impl Frame {
    /// Reads the next frame. Returns `None` if the peer closed the connection between frames. Fails if the frame is
    /// truncated or its length is out of range.
    pub async fn read(from: &mut (impl AsyncRead + Unpin)) -> Result<Option<Self>, FrameError> {
        let mut length = [0; 4];
        if from.read(&mut length[..1]).await? == 0 {
            return Ok(None);
        }
        from.read_exact(&mut length[1..]).await?;
        let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
        if !(PROTOCOL_LENGTH..=FRAME_MAX).contains(&length) {
            return Err(FrameError::Length { length });
        }
        let protocol = from.read_u16().await?;
        let announced = length - PROTOCOL_LENGTH;
        // The buffer grows as data arrives, so a large length field cannot force a large allocation.
        let mut body = Vec::new();
        from.take(announced as u64).read_to_end(&mut body).await?;
        if body.len() < announced {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        Ok(Some(Self { protocol, body }))
    }

    /// Decodes the body. Fails if it is malformed or has trailing bytes.
    pub fn decode<T: for<'b> Decode<'b, ()>>(&self) -> Result<T, FrameError> {
        Ok(mesh_encoding::decode(&self.body)?)
    }

    /// Encodes a complete frame. Fails if it would exceed [`FRAME_MAX`].
    pub fn encode<T: Encode<()>>(protocol: u16, body: &T) -> Result<Vec<u8>, FrameError> {
        let mut bytes = [&[0; 4][..], &protocol.to_be_bytes()].concat();
        mesh_encoding::append(body, &mut bytes);
        let length = bytes.len() - 4;
        let announced = u32::try_from(length).ok().filter(|_| length <= FRAME_MAX);
        bytes[..4].copy_from_slice(&announced.ok_or(FrameError::Length { length })?.to_be_bytes());
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(mut bytes: &[u8]) -> Result<Option<Frame>, FrameError> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(Frame::read(&mut bytes))
    }

    #[test]
    fn protocol_frame_is_unchanged_after_encoding_and_decoding() {
        let bytes = Frame::encode(LIFECYCLE, &Lifecycle::HandOver).unwrap();
        assert_eq!(bytes, [0, 0, 0, 3, 0, 0, 1], "the lifecycle protocol never changes");
        let frame = read(&bytes).unwrap().unwrap();
        assert_eq!(frame.protocol, LIFECYCLE);
        assert_eq!(frame.decode::<Lifecycle>().unwrap(), Lifecycle::HandOver);
        let table = Table { version: 3, ..Table::default() };
        let bytes = Frame::encode(PROTOCOL, &Command::Publish(table.clone())).unwrap();
        let Command::Publish(back) = read(&bytes).unwrap().unwrap().decode().unwrap() else {
            panic!("expected a Publish command")
        };
        assert_eq!(back, table);
    }

    #[test]
    fn malformed_frames_are_rejected() {
        assert!(read(&[]).unwrap().is_none());
        assert!(matches!(read(&[0, 0]), Err(FrameError::Io(_))));
        assert!(matches!(read(&[0, 0, 0, 1, 0]), Err(FrameError::Length { length: 1 })));
        assert!(matches!(read(&[0xff; 8]), Err(FrameError::Length { .. })));
        assert!(matches!(read(&[0, 0, 1, 0, 0, 0, 1]), Err(FrameError::Io(_))));
        let trailing = read(&[0, 0, 0, 4, 0, 0, 0, 0]).unwrap().unwrap();
        assert!(matches!(trailing.decode::<Lifecycle>(), Err(FrameError::Body(_))));
    }

    proptest! {
        #[test]
        fn decoding_control_frame_with_random_body_does_not_panic(variant in 0_u8..5, rest in prop::collection::vec(0_u8..8, 0..64)) {
            // Build a frame with a valid header and a random body. The body contains only bytes below 8, because small
            // values are often valid enum tags or lengths. With larger values, decoding would usually fail at the first
            // byte.
            let length = u32::try_from(PROTOCOL_LENGTH + 1 + rest.len()).unwrap();
            let bytes = [&length.to_be_bytes()[..], &PROTOCOL.to_be_bytes(), &[variant], &rest].concat();
            let frame = read(&bytes).unwrap().unwrap();
            let _ = frame.decode::<Command>();
            prop_assert_eq!(frame.decode::<Lifecycle>().is_ok(), variant < 3 && rest.is_empty());
        }
    }
}
