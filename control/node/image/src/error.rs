//! What goes wrong with images.

use std::io;
use std::path::PathBuf;

use crate::digest::Digest;

/// An image could not be read, stored or removed. A failure leaves the store as it was.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// Neither a reference nor an id of an image here.
    #[error("No such image: {name}")]
    NoSuchImage {
        /// What was asked for.
        name: String,
    },
    /// The name of an image is none.
    #[error(transparent)]
    Reference(#[from] mesh_core::image::ImageError),
    /// The image cannot be removed as asked. The text is Docker's.
    #[error("conflict: unable to {doing} {name} ({remedy}) - {reason}")]
    Conflict {
        /// What was tried, as a verb.
        doing: &'static str,
        /// The reference or the short id.
        name: String,
        /// Whether it can be forced.
        remedy: &'static str,
        /// Why not.
        reason: String,
    },
    /// What was sent is not the archive of an image, or a broken one.
    #[error("invalid image archive: {reason}")]
    Archive {
        /// What is wrong with it.
        reason: String,
    },
    /// What a registry says of an image does not lead to one for this machine.
    #[error("invalid manifest: {reason}")]
    Manifest {
        /// What is wrong with it.
        reason: String,
    },
    /// A file of a layer cannot be made.
    #[error("invalid layer: {path}: {reason}")]
    Layer {
        /// The entry of the layer's archive.
        path: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The content is not what its name promises.
    #[error("wrong content: its digest is {found}, not {expected}")]
    Digest {
        /// Digest that it was named by.
        expected: Digest,
        /// Digest of the content.
        found: Digest,
    },
    /// A change of the configuration (`--change`) that is not understood.
    #[error("invalid change {text:?}: {reason}")]
    Change {
        /// As written.
        text: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The disk has no room beyond what is kept for everything else.
    #[error("no space left for the image: {free_mb} MB are free at {}, {reserve_mb} MB of them are kept", path.display())]
    Full {
        /// The store.
        path: PathBuf,
        /// What is free, in 10⁶ bytes.
        free_mb: u64,
        /// What is kept free, in 10⁶ bytes.
        reserve_mb: u64,
    },
    /// What was to be read from somebody else did not come, or could not be sent.
    #[error("cannot {doing} the archive: {source}")]
    Transfer {
        /// What was tried, as a verb.
        doing: &'static str,
        /// Why it failed.
        source: io::Error,
    },
    /// A call to the system failed.
    #[error("cannot {doing} {}: {source}", path.display())]
    Io {
        /// What was tried, as a verb.
        doing: &'static str,
        /// On what.
        path: PathBuf,
        /// Why it failed.
        source: io::Error,
    },
    /// A file of the store holds something else than was written.
    #[error("{} is damaged ({reason}): remove the image and load it again", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
}

impl ImageError {
    /// An input or output error while doing `doing` to `path`. One that carries an error of this kind, from a reader or
    /// writer within, is that error.
    pub(crate) fn io<E: Into<io::Error>>(
        doing: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(E) -> Self {
        let path = path.into();
        move |error| Self::carried(error.into()).unwrap_or_else(|source| Self::Io { doing, path, source })
    }

    /// An error of what was sent.
    pub(crate) fn archive(reason: impl Into<String>) -> Self {
        Self::Archive { reason: reason.into() }
    }

    /// Takes out what [`io::Error::other`] was given.
    pub(crate) fn carried(error: io::Error) -> Result<Self, io::Error> {
        error.downcast::<Self>()
    }
}
