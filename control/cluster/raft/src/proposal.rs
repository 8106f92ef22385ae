//! The encoding of a proposed transaction as the data of a log entry.
//!
//! The layout is a version byte, the proposal ID (16 bytes, little-endian) and the encoded transaction.

use mesh_core::store::{TRANSACTION_MAX, Transaction};
use mesh_model::format::DecodeError;
use mesh_model::version::{ClusterVersion, NeedsUpgrade};

/// Format version of an encoded proposal. Other versions are rejected.
pub const VERSION: u8 = 1;

const HEADER_BYTES: usize = 17;

/// A proposal identifier that is unique across managers and restarts.
///
/// Committed entries are matched to their proposals by ID, because proposals can be overwritten when the leader
/// changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u128);

/// An error encoding a transaction as a log entry.
#[derive(Debug, thiserror::Error)]
pub enum ProposalEncodeError {
    /// The encoded transaction exceeds the size limit.
    #[error("transaction of {bytes} bytes exceeds the limit of {limit} bytes")]
    TooLarge {
        bytes: usize,
        /// Maximum size of an encoded transaction, in bytes.
        limit: usize,
    },
    /// The transaction uses a field that some nodes may not support yet.
    #[error(transparent)]
    Version(#[from] NeedsUpgrade),
}

/// An error decoding the data of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposalDecodeError {
    /// The entry has an unknown format version, usually because a newer meshd wrote it.
    #[error(
        "log entry has format version {found}, but this meshd supports version {VERSION}; upgrade meshd \
         on this node"
    )]
    UnknownVersion { found: u8 },
    /// The entry is shorter than the proposal header.
    #[error("log entry of {bytes} bytes is too short")]
    TooShort { bytes: usize },
    /// The transaction cannot be decoded.
    #[error("invalid transaction: {0}")]
    Transaction(#[from] DecodeError),
}

/// Encodes a proposal as the data of a log entry. Fails if the transaction is too large, or if it requires a later
/// cluster version than `version`.
pub fn encode(
    id: ProposalId,
    transaction: &Transaction,
    version: ClusterVersion,
) -> Result<Vec<u8>, ProposalEncodeError> {
    let body = transaction.to_bytes();
    NeedsUpgrade::check(&body, version)?;
    if body.len() > TRANSACTION_MAX {
        return Err(ProposalEncodeError::TooLarge {
            bytes: body.len(),
            limit: TRANSACTION_MAX,
        });
    }
    let mut entry = Vec::with_capacity(HEADER_BYTES + body.len());
    entry.push(VERSION);
    entry.extend_from_slice(&id.0.to_le_bytes());
    entry.extend_from_slice(&body);
    Ok(entry)
}

/// Decodes the data of a log entry. Fails if the data is malformed or has an unknown version.
pub fn decode(entry: &[u8]) -> Result<(ProposalId, Transaction), ProposalDecodeError> {
    match entry.first() {
        Some(&VERSION) => {}
        Some(&found) => return Err(ProposalDecodeError::UnknownVersion { found }),
        None => return Err(ProposalDecodeError::TooShort { bytes: 0 }),
    }
    let Some((id, body)) = entry[1..].split_first_chunk::<16>() else {
        return Err(ProposalDecodeError::TooShort { bytes: entry.len() });
    };
    Ok((
        ProposalId(u128::from_le_bytes(*id)),
        Transaction::from_bytes(body)?,
    ))
}

#[cfg(test)]
mod tests {
    use mesh_model::time::Timestamp;

    use super::*;

    #[test]
    fn proposal_round_trips() {
        let transaction = Transaction {
            at: Timestamp(7),
            writes: Vec::new(),
        };
        let entry =
            encode(ProposalId(9), &transaction, ClusterVersion::MAX).expect("encoding should succeed");
        assert_eq!(decode(&entry), Ok((ProposalId(9), transaction)));
    }

    #[test]
    fn decode_rejects_unknown_version_and_truncated_entry() {
        let entry = encode(ProposalId(9), &Transaction::default(), ClusterVersion::MAX)
            .expect("encoding should succeed");
        let newer = [&[2], &entry[1..]].concat();
        assert_eq!(
            decode(&newer),
            Err(ProposalDecodeError::UnknownVersion { found: 2 })
        );
        assert_eq!(decode(&[]), Err(ProposalDecodeError::TooShort { bytes: 0 }));
        assert_eq!(
            decode(&entry[..5]),
            Err(ProposalDecodeError::TooShort { bytes: 5 })
        );
        assert!(matches!(
            decode(&entry[..HEADER_BYTES]),
            Err(ProposalDecodeError::Transaction(_))
        ));
    }
}
