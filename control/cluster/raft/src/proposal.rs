//! A proposal as a log entry carries it: a transaction, and the id by which its proposer recognises it.
//!
//! Layout: one byte of version, 16 bytes of proposal id (little endian), the transaction's own encoding.

use mesh_core::store::{DecodeError, TRANSACTION_MAX, Transaction};

/// The encoding's version: the one that is written, and the newest that is read.
pub const VERSION: u8 = 1;

const HEADER_BYTES: usize = 17;

/// Identifies a proposal among all managers and restarts. The entry that was committed is matched with the proposal
/// by it, since the order of proposals says nothing once the leader has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u128);

/// Why a transaction cannot be proposed at all.
#[derive(Debug, thiserror::Error)]
pub enum ProposalEncodeError {
    /// It is too large.
    #[error("transaction of {bytes} bytes is larger than the {limit} allowed")]
    TooLarge {
        /// Its size.
        bytes: usize,
        /// The largest allowed.
        limit: usize,
    },
    /// The encoder failed.
    #[error("transaction cannot be encoded: {reason}")]
    Encoding {
        /// What the encoder says.
        reason: String,
    },
}

/// Why a log entry cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposalDecodeError {
    /// Written by a newer meshd.
    #[error("log entry of version {found}, and this meshd knows versions up to {VERSION}: upgrade it")]
    UnknownVersion {
        /// Version found.
        found: u8,
    },
    /// Shorter than any entry.
    #[error("{bytes} bytes are too few for a log entry")]
    TooShort {
        /// Its length.
        bytes: usize,
    },
    /// The transaction cannot be read.
    #[error("transaction: {0}")]
    Transaction(#[from] DecodeError),
}

/// Encodes a proposal as the data of a log entry.
pub fn encode(id: ProposalId, transaction: &Transaction) -> Result<Vec<u8>, ProposalEncodeError> {
    let body = transaction
        .to_bytes()
        .map_err(|error| ProposalEncodeError::Encoding { reason: error.to_string() })?;
    if body.len() > TRANSACTION_MAX {
        return Err(ProposalEncodeError::TooLarge { bytes: body.len(), limit: TRANSACTION_MAX });
    }
    let mut entry = Vec::with_capacity(HEADER_BYTES + body.len());
    entry.push(VERSION);
    entry.extend_from_slice(&id.0.to_le_bytes());
    entry.extend_from_slice(&body);
    Ok(entry)
}

/// Decodes the data of a log entry.
pub fn decode(entry: &[u8]) -> Result<(ProposalId, Transaction), ProposalDecodeError> {
    match entry.first() {
        Some(&VERSION) => {}
        Some(&found) => return Err(ProposalDecodeError::UnknownVersion { found }),
        None => return Err(ProposalDecodeError::TooShort { bytes: 0 }),
    }
    let Some((id, body)) = entry[1..].split_first_chunk::<16>() else {
        return Err(ProposalDecodeError::TooShort { bytes: entry.len() });
    };
    Ok((ProposalId(u128::from_le_bytes(*id)), Transaction::from_bytes(body)?))
}

#[cfg(test)]
mod tests {
    use mesh_core::time::Timestamp;

    use super::*;

    #[test]
    fn a_proposal_reads_back() {
        let transaction = Transaction { at: Timestamp(7), writes: Vec::new() };
        let entry = encode(ProposalId(9), &transaction).expect("encodes");
        assert_eq!(decode(&entry), Ok((ProposalId(9), transaction)));
    }

    #[test]
    fn what_is_not_known_is_refused() {
        let entry = encode(ProposalId(9), &Transaction::default()).expect("encodes");
        let newer = [&[2], &entry[1..]].concat();
        assert_eq!(decode(&newer), Err(ProposalDecodeError::UnknownVersion { found: 2 }));
        assert_eq!(decode(&[]), Err(ProposalDecodeError::TooShort { bytes: 0 }));
        assert_eq!(decode(&entry[..5]), Err(ProposalDecodeError::TooShort { bytes: 5 }));
        assert!(matches!(decode(&entry[..HEADER_BYTES]), Err(ProposalDecodeError::Transaction(_))));
    }
}
