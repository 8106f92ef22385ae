//! The initial persistent state of a new manager.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use mesh_core::store::Store;
use raft::eraftpb::{ConfState, HardState, Snapshot};

use super::snapshot::encode_snapshot;
use crate::disk::PersistentState;
use crate::members::MemberMetadata;
use crate::position::LogPosition;

/// Returns the initial state of a founding member of a new Raft group. `store` must already contain the group's first
/// transaction, which counts as log entry `index` of term 1 on every voter.
pub(crate) fn first_member_state(
    raft_id: u64,
    voters: &[u64],
    addrs: BTreeMap<u64, SocketAddr>,
    store: &Store,
    index: u64,
) -> PersistentState {
    let metadata = MemberMetadata {
        addrs,
        ..MemberMetadata::default()
    };
    initial_state(raft_id, LogPosition { index, term: 1 }, voters, &metadata, store)
}

/// Returns the initial state of a manager that joins an existing group. The manager knows the voters but is not one of
/// them. Its store is empty until the leader sends a snapshot.
pub fn joiner_state(raft_id: u64, voters: &[u64], addrs: &BTreeMap<u64, SocketAddr>) -> PersistentState {
    let others: Vec<u64> = voters.iter().copied().filter(|id| *id != raft_id).collect();
    let metadata = MemberMetadata {
        addrs: addrs.clone(),
        ..MemberMetadata::default()
    };
    initial_state(
        raft_id,
        LogPosition::default(),
        &others,
        &metadata,
        &Store::default(),
    )
}

fn initial_state(
    raft_id: u64,
    first: LogPosition,
    voters: &[u64],
    metadata: &MemberMetadata,
    store: &Store,
) -> PersistentState {
    let mut snapshot = Snapshot {
        data: encode_snapshot(metadata, store).into(),
        ..Snapshot::default()
    };
    let meta = snapshot.mut_metadata();
    (meta.index, meta.term) = (first.index, first.term);
    meta.set_conf_state(ConfState::from((voters.to_vec(), Vec::new())));
    let hard_state = HardState {
        term: first.term,
        commit: first.index,
        ..HardState::default()
    };
    PersistentState {
        raft_id,
        hard_state,
        compacted: first,
        entries: Vec::new(),
        snapshot,
    }
}

/// Returns the initial state for a founding member of a Raft group in tests. The group's members have no network
/// addresses. `store` becomes the snapshot at index 1.
#[cfg(any(test, feature = "testing"))]
pub fn bootstrap_state(raft_id: u64, voters: &[u64], store: &Store) -> PersistentState {
    first_member_state(raft_id, voters, BTreeMap::new(), store, 1)
}
