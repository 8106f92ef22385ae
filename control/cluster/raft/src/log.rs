//! The in-memory copy of the Raft log since the last compaction, which implements the `raft` crate's `Storage`.
//!
//! The log is kept in memory because a disk read could fail in the middle of a Raft step. Compaction keeps it small
//! (see [`crate::replica::CompactionPolicy`]). Entries are appended here only after they are durable.

use std::cell::Cell;
use std::collections::VecDeque;

use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::disk::PersistentState;
use crate::position::LogPosition;

/// The log entries since the last compaction, the latest snapshot and the hard state.
#[derive(Debug, Clone)]
pub(crate) struct Log {
    hard_state: HardState,
    snapshot: Snapshot,
    /// Position of the last entry removed by log compaction.
    compacted: LogPosition,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Set when a peer needs a newer snapshot than the one that this log holds.
    wants_newer_snapshot: Cell<bool>,
}

impl Log {
    /// Creates the in-memory log from the Raft state on disk. If the stored commit index or term is lower than the
    /// snapshot's, it is raised to match, because a snapshot contains only committed entries.
    pub fn new(saved: PersistentState) -> Self {
        let mut hard_state = saved.hard_state;
        let meta = saved.snapshot.get_metadata();
        hard_state.commit = hard_state.commit.max(meta.index);
        hard_state.term = hard_state.term.max(meta.term);
        let bytes = saved.entries.iter().map(size).sum();
        Self {
            hard_state,
            snapshot: saved.snapshot,
            compacted: saved.compacted,
            entries: saved.entries.into(),
            bytes,
            wants_newer_snapshot: Cell::new(false),
        }
    }

    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    pub fn newest_snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Returns whether a peer is waiting for a newer snapshot than the current one.
    pub fn wants_snapshot(&self) -> bool {
        self.wants_newer_snapshot.get()
    }

    /// Returns the total encoded size of the entries in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns how many consecutive log entries, counting backwards from index `last`, have a total size of at most
    /// `bytes`.
    pub fn entries_within(&self, last: u64, bytes: usize) -> u64 {
        let entries = self.entries.iter().rev().skip_while(|entry| entry.index > last);
        let fitting = entries.scan(bytes, |remaining, entry| {
            remaining.checked_sub(size(entry)).map(|left| *remaining = left)
        });
        fitting.count() as u64
    }

    pub fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }

    pub fn set_commit(&mut self, commit: u64) {
        self.hard_state.commit = commit;
    }

    /// Appends `entries`, first removing any existing entries at or after the first new index.
    pub fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        while self.entries.back().is_some_and(|last| last.index >= first.index) {
            self.bytes -= self.entries.pop_back().as_ref().map_or(0, size);
        }
        self.bytes += entries.iter().map(size).sum::<usize>();
        self.entries.extend(entries);
    }

    /// Replaces the entire log with a snapshot received from the leader.
    pub fn install(&mut self, snapshot: Snapshot) {
        let meta = snapshot.get_metadata();
        self.compacted = LogPosition {
            index: meta.index,
            term: meta.term,
        };
        self.hard_state.commit = self.hard_state.commit.max(meta.index);
        self.snapshot = snapshot;
        self.entries.clear();
        self.bytes = 0;
    }

    /// Stores a newer, locally created snapshot and removes the entries up to and including `compact`.
    pub fn checkpoint(&mut self, snapshot: Snapshot, compact: LogPosition) {
        self.snapshot = snapshot;
        self.wants_newer_snapshot.set(false);
        while self
            .entries
            .front()
            .is_some_and(|first| first.index <= compact.index)
        {
            self.bytes -= self.entries.pop_front().as_ref().map_or(0, size);
        }
        self.compacted = self.compacted.max(compact);
    }

    fn first(&self) -> u64 {
        self.compacted.index + 1
    }

    fn last(&self) -> u64 {
        self.entries
            .back()
            .map_or(self.compacted.index, |entry| entry.index)
    }

    /// Returns the offset of log index `index` in `entries`. The index must not have been compacted.
    fn offset(&self, index: u64) -> usize {
        usize::try_from(index - self.first()).unwrap_or(usize::MAX)
    }
}

fn is_member(conf: &ConfState, peer: u64) -> bool {
    [&conf.voters, &conf.learners, &conf.voters_outgoing]
        .iter()
        .any(|peers| peers.contains(&peer))
}

fn size(entry: &Entry) -> usize {
    usize::try_from(entry.compute_size()).unwrap_or(usize::MAX)
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let conf: ConfState = self.snapshot.get_metadata().get_conf_state().clone();
        Ok(RaftState::new(self.hard_state.clone(), conf))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.first() {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let limit = max_size.into().unwrap_or(u64::MAX);
        let mut taken = 0_u64;
        let fits = |entry: &&Entry| {
            let first = taken == 0;
            taken = taken.saturating_add(u64::from(entry.compute_size()).max(1));
            first || taken <= limit
        };
        Ok(self
            .entries
            .range(self.offset(low)..self.offset(high))
            .take_while(fits)
            .cloned()
            .collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.compacted.index {
            return Ok(self.compacted.term);
        }
        if index < self.first() {
            return Err(StorageError::Compacted.into());
        }
        self.entries
            .get(self.offset(index))
            .map(|entry| entry.term)
            .ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let meta = self.snapshot.get_metadata();
        // Request a newer snapshot if the stored snapshot is older than `request_index`. A newer one is also needed if
        // the stored snapshot does not list the peer `to` as a member, because that peer would reject it.
        if meta.index < request_index || !is_member(meta.get_conf_state(), to) {
            self.wants_newer_snapshot.set(true);
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        Ok(self.snapshot.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry {
            index,
            term,
            data: vec![7; 10].into(),
            ..Entry::default()
        }
    }

    fn snapshot(index: u64, term: u64) -> Snapshot {
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = index;
        snapshot.mut_metadata().term = term;
        snapshot.mut_metadata().mut_conf_state().set_voters(vec![1, 2]);
        snapshot
    }

    fn log(entries: Vec<Entry>) -> Log {
        Log::new(PersistentState {
            raft_id: 1,
            hard_state: HardState::default(),
            compacted: LogPosition { index: 1, term: 1 },
            entries,
            snapshot: snapshot(1, 1),
        })
    }

    fn read(log: &Log, low: u64, high: u64, max: Option<u64>) -> Vec<(u64, u64)> {
        let entries = log
            .entries(low, high, max, GetEntriesContext::empty(false))
            .expect("entries should be in range");
        entries.iter().map(|entry| (entry.index, entry.term)).collect()
    }

    #[test]
    fn append_replaces_conflicting_entries() {
        let mut log = log(vec![entry(2, 1), entry(3, 1), entry(4, 1)]);
        log.append(vec![entry(3, 2)]);
        assert_eq!(read(&log, 2, 4, None), [(2, 1), (3, 2)]);
        assert_eq!(log.last_index(), Ok(3));
        assert_eq!(log.bytes(), 2 * size(&entry(2, 1)));
    }

    #[test]
    fn reading_log_returns_first_entry_even_if_it_exceeds_size_limit() {
        let log = log(vec![entry(2, 1), entry(3, 1), entry(4, 1)]);
        assert_eq!(read(&log, 2, 5, Some(0)), [(2, 1)]);
        let two = 2 * u64::try_from(size(&entry(2, 1))).expect("value should fit the integer type");
        assert_eq!(read(&log, 2, 5, Some(two)), [(2, 1), (3, 1)]);
    }

    #[test]
    fn checkpoint_compacts_log_and_keeps_term_of_last_removed_entry() {
        let mut log = log(vec![entry(2, 1), entry(3, 2), entry(4, 3)]);
        log.checkpoint(snapshot(4, 3), LogPosition { index: 3, term: 2 });
        assert_eq!(log.first_index(), Ok(4));
        assert_eq!(log.term(3), Ok(2));
        assert_eq!(log.term(2), Err(StorageError::Compacted.into()));
        assert_eq!(log.snapshot(4, 2).map(|kept| kept.get_metadata().index), Ok(4));
        assert!(!log.wants_snapshot());
        for (index, peer) in [(5, 2), (4, 3)] {
            assert_eq!(
                log.snapshot(index, peer),
                Err(StorageError::SnapshotTemporarilyUnavailable.into())
            );
        }
        assert!(
            log.wants_snapshot(),
            "a newer snapshot should be requested for these peers"
        );
    }

    #[test]
    fn installed_snapshot_replaces_log() {
        let mut log = log(vec![entry(2, 1), entry(3, 1)]);
        log.install(snapshot(9, 4));
        assert_eq!((log.first_index(), log.last_index()), (Ok(10), Ok(9)));
        assert_eq!(log.term(9), Ok(4));
        assert_eq!(log.hard_state().commit, 9);
    }
}
