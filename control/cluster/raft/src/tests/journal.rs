//! Tests for the write-ahead journal, which stores small commits in the header page of the Raft state file.

use std::sync::Arc;

use raft::eraftpb::{Entry, HardState};
use redb::backends::InMemoryBackend;

use crate::disk::{
    Backend, DataKey, Disk, DiskError, Encryption, KeyRing, MemoryDisk, PersistentState, RedbDisk, WriteBatch,
};
use crate::testing::initial_test_state;

/// Size of the header page in bytes.
const HEADER: usize = 4096;
/// Byte offset of the journal within the header page of the Raft state file.
const JOURNAL: usize = 1536;

const SECRET: &[u8] = b"secret";

fn encryption() -> Encryption {
    Encryption::Encrypted(KeyRing::new(DataKey { id: 1, bytes: [1; 32] }))
}

/// A Raft state file that is held in memory, and a `MemoryDisk` that holds the contents that the file should have.
struct Fixture {
    backend: Backend,
    disk: RedbDisk,
    model: MemoryDisk,
}

impl Fixture {
    fn new() -> Self {
        let (first, backend): (_, Backend) = (initial_test_state(1, &[1]), Arc::new(InMemoryBackend::new()));
        let disk = RedbDisk::create_in_memory(&encryption(), &first, Arc::clone(&backend)).unwrap();
        Self { backend, disk, model: MemoryDisk::create(first) }
    }

    fn commit(&mut self, index: u64, term: u64, repeats: usize) {
        let entries = vec![Entry { index, term, data: SECRET.repeat(repeats).into(), ..Entry::default() }];
        let hard_state = Some(HardState { term, commit: index - 1, ..HardState::default() });
        let write = WriteBatch { entries, hard_state, ..WriteBatch::default() };
        self.disk.append(&write).and_then(|()| self.disk.sync()).unwrap();
        self.model.append(&write).and_then(|()| self.model.sync()).unwrap();
    }

    /// Returns the bytes of the Raft state file as they would be if the process were killed now.
    fn file(&self) -> Vec<u8> {
        let mut bytes = vec![0; usize::try_from(self.backend.len().unwrap()).unwrap()];
        self.backend.read(0, &mut bytes).unwrap();
        bytes
    }
}

fn backend_with(file: &[u8]) -> Backend {
    let backend: Backend = Arc::new(InMemoryBackend::new());
    backend.set_len(file.len() as u64).unwrap();
    backend.write(0, file).unwrap();
    backend
}

fn open(file: &[u8]) -> Result<PersistentState, DiskError> {
    RedbDisk::open_in_memory(&encryption(), backend_with(file)).map(|(_, saved)| saved)
}

#[test]
fn most_small_commits_go_to_journal_instead_of_database() {
    let mut fixture = Fixture::new();
    let mut redb_commits = 0;
    for index in 2..14 {
        let before = fixture.file();
        fixture.commit(index, 1, 50);
        redb_commits += usize::from(before[HEADER..] != fixture.file()[HEADER..]);
    }
    assert_eq!(redb_commits, 2);
    assert!(!fixture.file().windows(SECRET.len()).any(|bytes| bytes == SECRET));
}

#[test]
fn every_commit_survives_when_process_is_killed() {
    let mut fixture = Fixture::new();
    // Write Raft log entries of different sizes to disk. Small entries take one to five sectors of the write-ahead
    // journal, and large entries go directly to the database. Every fourth entry replaces the previous one.
    for (number, repeats) in (0..30).zip([1, 100, 1, 1, 200, 400, 1, 1_000, 1].into_iter().cycle()) {
        fixture.commit(2 + number - number / 4, 1 + number / 4, repeats);
        assert!(open(&fixture.file()).unwrap() == fixture.model.crash(), "commit {number}");
    }
}

#[test]
fn journaled_commits_survive_repeated_reopen() {
    let mut fixture = Fixture::new();
    for index in 2..12 {
        fixture.commit(index, 1, 1);
        if index % 3 == 0 {
            for _ in 0..2 {
                fixture.backend = backend_with(&fixture.file());
                fixture.disk =
                    RedbDisk::open_in_memory(&encryption(), Arc::clone(&fixture.backend)).unwrap().0;
            }
        }
        assert!(open(&fixture.file()).unwrap() == fixture.model.crash(), "entry {index}");
    }
}

#[test]
fn corrupt_journal_record_is_rejected() {
    let mut fixture = Fixture::new();
    (2..8).for_each(|index| fixture.commit(index, 1, 50));
    for offset in (JOURNAL..HEADER).step_by(512).flat_map(|record| [record, record + 200]) {
        let mut file = fixture.file();
        file[offset] ^= 1;
        assert!(matches!(open(&file), Err(DiskError::Corrupt { .. })), "offset {offset}");
    }
}
