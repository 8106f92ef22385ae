//! The encoding of membership metadata in configuration changes and snapshots.

use mesh_encoding::DecodeError;
use minicbor::{Decode, Encode};

use super::{MemberChange, MemberMetadata};
use crate::proposal::ProposalId;

/// An error decoding membership metadata.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid membership metadata: {0}")]
pub struct MetadataError(#[from] DecodeError);

/// The data stored in the `context` field of a configuration change, which the `raft` crate treats as opaque.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChangeContext {
    pub id: ProposalId,
    pub change: MemberChange,
}

/// The encoded form of a [`ChangeContext`]. CBOR has no 128-bit integers, so the ID is stored as little-endian bytes.
#[derive(Encode, Decode)]
struct StoredContext {
    #[cbor(n(0), with = "minicbor::bytes")]
    id: [u8; 16],
    #[n(1)]
    change: MemberChange,
}

impl ChangeContext {
    pub fn encode(self) -> Vec<u8> {
        mesh_encoding::encode(&StoredContext {
            id: self.id.0.to_le_bytes(),
            change: self.change,
        })
    }

    /// Decodes a context. Returns `None` for an empty context, as found in the entry that leaves a joint configuration.
    pub fn decode(context: &[u8]) -> Result<Option<Self>, MetadataError> {
        if context.is_empty() {
            return Ok(None);
        }
        let StoredContext { id, change } = mesh_encoding::decode(context)?;
        Ok(Some(Self {
            id: ProposalId(u128::from_le_bytes(id)),
            change,
        }))
    }
}

/// Splits a snapshot's data into the decoded membership metadata and the still encoded store.
pub(crate) fn decode_metadata(data: &[u8]) -> Result<(MemberMetadata, &[u8]), MetadataError> {
    Ok(mesh_encoding::decode_prefix(data)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn membership_change_round_trips_and_invalid_encoding_is_rejected() {
        let addr = "192.0.2.1:2377".parse().expect("address should parse");
        let context = ChangeContext {
            id: ProposalId(7),
            change: MemberChange::AddLearner { id: 2, addr },
        };
        let bytes = context.encode();
        assert_eq!(ChangeContext::decode(&bytes), Ok(Some(context)));
        assert_eq!(ChangeContext::decode(&[]), Ok(None));
        assert!(ChangeContext::decode(&bytes[..3]).is_err());
    }

    #[test]
    fn snapshot_is_split_into_member_metadata_and_store() {
        let metadata = MemberMetadata {
            addrs: [(1, "192.0.2.1:1".parse().expect("address should parse"))].into(),
            removed: [4].into(),
        };
        let data = [mesh_encoding::encode(&metadata), b"store".to_vec()].concat();
        assert_eq!(decode_metadata(&data), Ok((metadata, &b"store"[..])));
        assert!(decode_metadata(&data[..3]).is_err());
    }
}
