//! Decodes log entries, snapshots and the values in messages between nodes. See [`mesh_encoding`] for the rules that keep
//! them compatible.

use minicbor::Decode;

use crate::version::{ClusterVersion, VersionRange};

/// The error returned when a transaction or snapshot cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The data was written by a newer version of meshd.
    #[error(
        "the data requires cluster version {required}, but this meshd supports {}; upgrade meshd",
        VersionRange::SUPPORTED
    )]
    Newer { required: ClusterVersion },
    /// The snapshot is older than the first supported cluster version.
    #[error(
        "it was written by release 0.3.0 or earlier, which this meshd does not support; restore it with that release \
         to read its contents"
    )]
    Obsolete,
    /// The data exceeds the maximum size.
    #[error("the data is too large ({bytes} bytes; the limit is {limit} bytes)")]
    TooLarge { bytes: usize, limit: usize },
    /// The data is corrupt.
    #[error("corrupt data: {reason}")]
    Damaged { reason: String },
}

impl From<mesh_encoding::DecodeError> for DecodeError {
    fn from(error: mesh_encoding::DecodeError) -> Self {
        Self::Damaged {
            reason: error.to_string(),
        }
    }
}

/// Decodes a stored value, such as a transaction or snapshot.
///
/// Fails if the input is larger than `limit` bytes or is corrupt. Also fails if the input has fields from a cluster
/// version that this meshd does not support, because decoding would silently drop them.
pub fn decode<'b, T: Decode<'b, ()>>(bytes: &'b [u8], limit: usize) -> Result<T, DecodeError> {
    if bytes.len() > limit {
        return Err(DecodeError::TooLarge {
            bytes: bytes.len(),
            limit,
        });
    }
    match mesh_encoding::required_version(bytes)? {
        required if required > VersionRange::SUPPORTED.max => Err(DecodeError::Newer { required }),
        _ => Ok(mesh_encoding::decode(bytes)?),
    }
}
