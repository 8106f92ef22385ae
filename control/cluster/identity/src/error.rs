//! Errors for keys, certificates and join tokens.

use std::io;
use std::path::PathBuf;

use crate::autolock::LockError;

/// An error creating, parsing or storing a key, certificate or join token.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The text is not a valid join token.
    #[error("invalid join token: {reason}; the expected format is SWMTKN-1-<50 characters>-<25 characters>")]
    InvalidToken { reason: &'static str },
    /// The manager did not present a root certificate that matches the digest in the join token.
    #[error(
        "remote CA does not match fingerprint. Expected: {expected}; check that the join token is current \
         and that the address belongs to a manager of the same cluster"
    )]
    FingerprintMismatch {
        /// The root digest from the join token, in base36.
        expected: String,
    },
    /// A certificate, key or TLS configuration could not be created or parsed.
    #[error("{what}: {reason}")]
    Certificate {
        /// Description of the operation that failed.
        what: &'static str,
        /// The underlying error message.
        reason: String,
    },
    /// The certificate subject lacks a valid node ID, role or cluster ID.
    #[error("certificate subject has a missing or invalid {field}: {value:?}")]
    InvalidSubject {
        /// The subject attribute: `CN`, `OU` or `O`.
        field: &'static str,
        /// The invalid value. Empty if the attribute is missing or repeated.
        value: String,
    },
    /// The private key does not match the certificate's public key.
    #[error("the private key does not match the certificate")]
    KeyMismatch,
    /// The cross-signed certificate does not contain the new root's key or is not signed by the old root.
    #[error(
        "invalid cross-signed certificate: it must contain the new root's key and be signed by the old root"
    )]
    CrossSignature,
    /// The manager's key file is locked or corrupt.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// A file could not be read or written.
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    /// A file has invalid contents.
    #[error("{path} is corrupt: {source}")]
    Corrupt {
        path: PathBuf,
        source: Box<IdentityError>,
    },
}

impl IdentityError {
    /// Returns a closure for `map_err` that wraps an error's message in [`IdentityError::Certificate`].
    pub(crate) fn certificate<E: std::fmt::Display>(what: &'static str) -> impl FnOnce(E) -> Self {
        move |error| Self::Certificate {
            what,
            reason: error.to_string(),
        }
    }
}
