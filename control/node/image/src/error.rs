//! Errors of the image store.

use std::io;
use std::path::PathBuf;

use crate::digest::Digest;

/// An error in reading, storing or removing an image.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// No local image has this reference or ID.
    #[error("No such image: {name}")]
    NoSuchImage { name: String },
    /// The image reference is invalid.
    #[error(transparent)]
    Reference(#[from] mesh_model::image::ImageError),
    /// An image cannot be removed because a container uses it or it has several tags. The message matches Docker's.
    #[error("conflict: unable to {doing} {name} ({remedy}) - {reason}")]
    Conflict {
        /// The rejected operation: `delete` or `remove repository reference`.
        doing: &'static str,
        /// The image's reference or short ID.
        name: String,
        /// Docker's hint on whether the removal can be forced.
        remedy: &'static str,
        reason: String,
    },
    /// The input is not a valid image archive.
    #[error("invalid image archive: {reason}")]
    Archive { reason: String },
    /// A registry's manifest is invalid or has no image for this platform.
    #[error("invalid manifest: {reason}")]
    Manifest { reason: String },
    /// An entry of a layer cannot be unpacked.
    #[error("invalid layer: {path}: {reason}")]
    Layer {
        /// Path of the entry within the layer.
        path: String,
        reason: String,
    },
    /// The content does not match its expected digest.
    #[error("digest mismatch: expected {expected}, found {found}")]
    Digest { expected: Digest, found: Digest },
    /// A `--change` instruction is invalid.
    #[error("invalid change {text:?}: {reason}")]
    Change {
        /// The invalid `--change` instruction, truncated to 256 characters.
        text: String,
        reason: ChangeError,
    },
    /// Storing the image would leave the disk with less than the reserved amount of free space or inodes.
    #[error("no space left for the image: {} has {free_mb} MB free, and {reserve_mb} MB must stay free; \
         remove unused images or other files", path.display())]
    Full {
        /// Directory of the image store.
        path: PathBuf,
        /// Free space, in units of 10⁶ bytes.
        free_mb: u64,
        /// Disk space that must stay free, in units of 10⁶ bytes.
        reserve_mb: u64,
    },
    /// Reading the incoming archive or writing the outgoing archive failed.
    #[error("cannot {doing} the archive: {source}")]
    Transfer {
        /// The failed operation, as a verb.
        doing: &'static str,
        source: io::Error,
    },
    /// A file system operation failed.
    #[error("cannot {doing} {}: {source}", path.display())]
    Io {
        /// The failed operation, as a verb.
        doing: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// A file in the store is corrupt.
    #[error("{} is corrupt ({reason}); run `meshctl image pull IMAGE` or `meshctl image load --input FILE` on this \
         node to repair the image", path.display())]
    Damaged { path: PathBuf, reason: String },
}

const INSTRUCTIONS: &str =
    "CMD, ENTRYPOINT, ENV, EXPOSE, HEALTHCHECK, LABEL, STOPSIGNAL, USER, VOLUME or WORKDIR";

/// The reason why a `--change` instruction is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error("expected an instruction and a value; use {INSTRUCTIONS}")]
    Incomplete,
    #[error("use {INSTRUCTIONS}")]
    UnknownInstruction,
    #[error("expected {0}")]
    Expected(&'static str),
    #[error("unterminated quote")]
    UnterminatedQuote,
    #[error("unknown option {option}")]
    UnknownOption { option: String },
    #[error("expected {option}=VALUE")]
    NoValue { option: String },
    #[error("invalid port {text:?}: expected a value such as 80 or 53/udp")]
    Port { text: String },
    #[error("invalid duration {text:?}: expected a value such as 30s")]
    Duration { text: String },
    #[error("invalid number {text:?}")]
    Number { text: String },
}

impl ImageError {
    /// Returns a function that converts an I/O error into an `ImageError`. `doing` is the verb in the message, as in
    /// "cannot open PATH". If the I/O error already wraps an `ImageError`, the function returns the wrapped error
    /// instead.
    pub(crate) fn io<E: Into<io::Error>>(
        doing: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(E) -> Self {
        let path = path.into();
        move |error| {
            Self::from_wrapped(error.into()).unwrap_or_else(|source| Self::Io { doing, path, source })
        }
    }

    /// Creates an error for an invalid archive.
    pub(crate) fn archive(reason: impl Into<String>) -> Self {
        Self::Archive {
            reason: reason.into(),
        }
    }

    /// Extracts an `ImageError` that was wrapped with [`io::Error::other`]. Any other error is returned as `Err`.
    pub(crate) fn from_wrapped(error: io::Error) -> Result<Self, io::Error> {
        error.downcast::<Self>()
    }
}
