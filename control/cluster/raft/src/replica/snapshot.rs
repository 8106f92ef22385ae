//! The encoding of a snapshot's data: the membership metadata followed by the store.

use mesh_core::store::Store;
use raft::eraftpb::Snapshot;

use super::ReplicaError;
use crate::members::{MemberMetadata, Members, decode_metadata};

/// Encodes the membership metadata and the store as snapshot data.
pub(super) fn encode_snapshot(metadata: &MemberMetadata, store: &Store) -> Vec<u8> {
    [mesh_encoding::encode(metadata), store.to_snapshot()].concat()
}

/// Decodes the store and the membership from a snapshot.
pub(super) fn decode_snapshot(snapshot: &Snapshot) -> Result<(Store, Members), ReplicaError> {
    let meta = snapshot.get_metadata();
    let index = meta.index;
    let (metadata, store) =
        decode_metadata(snapshot.get_data()).map_err(|source| ReplicaError::Members { index, source })?;
    let store = Store::from_snapshot(store).map_err(|source| ReplicaError::Snapshot { index, source })?;
    Ok((store, Members::new(meta.get_conf_state(), metadata)))
}
