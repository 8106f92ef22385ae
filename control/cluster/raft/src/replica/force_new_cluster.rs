//! Recovery from a permanent loss of quorum (`--force-new-cluster`) by making one manager the only member.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use mesh_core::store::Store;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};

use super::snapshot::{decode_snapshot, encode_snapshot};
use super::{ReplicaError, State};
use crate::disk::{Compact, PersistentState, WriteBatch};
use crate::members::{ChangeContext, MemberChange};
use crate::position::LogPosition;
use crate::raft_node::{RaftNodeError, StateMachine as _, context_of};

/// A summary of what `--force-new-cluster` did to the Raft state. In a preview, the summary describes what it would do.
#[derive(Debug, Clone)]
pub struct ForcedCluster {
    /// Raft ID of the remaining manager.
    pub raft_id: u64,
    /// Addresses of the removed managers, by Raft ID. These IDs are never reused.
    pub dropped: BTreeMap<u64, Option<SocketAddr>>,
    /// Number of log entries that may or may not have been committed. They are kept because the old leader may have
    /// committed them and reported success to a client.
    pub uncertain: u64,
    /// Position of the last log entry, which the new snapshot includes.
    pub last: LogPosition,
    /// The store after applying the entire log.
    pub store: Store,
}

/// Applies the entire Raft log in `saved`, and makes the manager that saved it the only voter. Returns the writes to
/// persist and a description of the new cluster.
///
/// Fails if `saved` cannot be decoded or the manager never finished joining.
pub fn force_new_cluster(saved: &PersistentState) -> Result<(WriteBatch, ForcedCluster), ReplicaError> {
    let (store, members) = decode_snapshot(&saved.snapshot)?;
    let meta = saved.snapshot.get_metadata();
    let first = LogPosition {
        index: meta.index,
        term: meta.term,
    };
    let mut others: BTreeMap<u64, Option<SocketAddr>> =
        members.iter().map(|(id, member)| (id, member.addr)).collect();
    let mut metadata = members.metadata().clone();
    let mut state = State::new(store, members, first);
    for entry in saved.entries.iter().filter(|entry| entry.index > first.index) {
        let at = LogPosition {
            index: entry.index,
            term: entry.term,
        };
        if entry.get_entry_type() == EntryType::EntryNormal {
            state.apply(at, entry.get_data())?;
            continue;
        }
        state.applied = at;
        match decode_member_change(entry)? {
            Some(MemberChange::AddLearner { id, addr } | MemberChange::UpdateAddress { id, addr }) => {
                others.insert(id, Some(addr));
            }
            Some(MemberChange::Remove { id }) => {
                others.remove(&id);
                metadata.removed.insert(id);
            }
            Some(MemberChange::Promote { .. }) | None => {}
        }
    }
    let last = state.applied;
    if last.index == 0 {
        return Err(ReplicaError::NeverJoined);
    }
    let own = others.remove(&saved.raft_id).flatten();
    metadata.removed.extend(others.keys());
    metadata.removed.remove(&saved.raft_id);
    metadata.addrs = own.map(|addr| (saved.raft_id, addr)).into_iter().collect();
    let mut snapshot = Snapshot {
        data: encode_snapshot(&metadata, &state.store).into(),
        ..Snapshot::default()
    };
    let meta = snapshot.mut_metadata();
    (meta.index, meta.term) = (last.index, last.term);
    meta.set_conf_state(ConfState::from((vec![saved.raft_id], Vec::new())));
    let term = saved.hard_state.term.max(last.term) + 1;
    let write = WriteBatch {
        snapshot: Some(snapshot),
        compact: Some(Compact::All(last)),
        entries: Vec::new(),
        hard_state: Some(HardState {
            term,
            commit: last.index,
            ..HardState::default()
        }),
    };
    let uncertain = last
        .index
        .saturating_sub(saved.hard_state.commit.max(first.index));
    let forced = ForcedCluster {
        raft_id: saved.raft_id,
        dropped: others,
        uncertain,
        last,
        store: state.store,
    };
    Ok((write, forced))
}

fn decode_member_change(entry: &Entry) -> Result<Option<MemberChange>, ReplicaError> {
    let context = context_of(entry).map_err(|source| RaftNodeError::Change {
        index: entry.index,
        source,
    })?;
    let context = ChangeContext::decode(&context).map_err(|source| ReplicaError::Members {
        index: entry.index,
        source,
    })?;
    Ok(context.map(|context| context.change))
}
