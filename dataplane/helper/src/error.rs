//! The error type of both halves of a helper.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// An error in starting a helper process or communicating with it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The connection to the control socket failed, usually because no helper is running.
    #[error("cannot connect to {}: {error}", .path.display())]
    Connect { path: PathBuf, error: io::Error },
    /// The helper belongs to another release.
    #[error("the helper process uses control protocol version {protocol}, expected {expected}")]
    Incompatible { protocol: u16, expected: u16 },
    /// The peer has exited, or an earlier request failed or was cancelled.
    #[error("the control connection is closed")]
    Closed,
    #[error("the helper process did not respond within {} s", .limit.as_secs())]
    TimedOut { limit: Duration },
    /// A message was not sent, and the connection remains usable.
    #[error("a control message of {length} bytes exceeds the limit of {limit} bytes")]
    TooLarge { length: usize, limit: u32 },
    #[error("received a control frame with the invalid length {length}")]
    Length { length: u32 },
    #[error("received a malformed control message: {0}")]
    Malformed(#[from] mesh_encoding::DecodeError),
    #[error("the helper process sent an unexpected reply")]
    Unexpected,
    #[error("cannot start the {name}: {reason}")]
    Start { name: &'static str, reason: String },
    /// A system call failed. `action` is a verb phrase.
    #[error("cannot {action}: {error}")]
    Io { action: String, error: io::Error },
}

impl Error {
    /// Returns a function that wraps the error of `action`, which is a verb phrase.
    pub fn io<E: Into<io::Error>>(action: impl Into<String>) -> impl FnOnce(E) -> Self {
        move |error| Self::Io {
            action: action.into(),
            error: error.into(),
        }
    }

    /// Returns a function that wraps the error of an operation on the file at `path`.
    pub fn file<E: Into<io::Error>>(verb: &str, path: &Path) -> impl FnOnce(E) -> Self {
        Self::io(format!("{verb} {}", path.display()))
    }
}
