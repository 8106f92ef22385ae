//! Tests for the write-ahead journal, which stores small commits in the header of the Raft state file.

use std::sync::Arc;

use raft::eraftpb::{Entry, HardState};
use redb::backends::InMemoryBackend;

use crate::disk::{
    Backend, DataKey, Disk, DiskError, Encryption, HEADER_BYTES, KeyRing, MemoryDisk, PersistentState,
    RedbDisk, WriteBatch,
};
use crate::testing::{TempDir, initial_test_state};

/// Byte offset of the journal within the header of the Raft state file.
const JOURNAL: usize = 1536;

const SECRET: &[u8] = b"secret";
const KEY: DataKey = DataKey {
    id: 1,
    bytes: [1; 32],
};

fn encryption() -> Encryption {
    Encryption::Encrypted(KeyRing::new(KEY))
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
        Self {
            backend,
            disk,
            model: MemoryDisk::create(first),
        }
    }

    fn commit(&mut self, index: u64, term: u64, repeats: usize) {
        let entries = vec![Entry {
            index,
            term,
            data: SECRET.repeat(repeats).into(),
            ..Entry::default()
        }];
        let hard_state = Some(HardState {
            term,
            commit: index - 1,
            ..HardState::default()
        });
        let write = WriteBatch {
            entries,
            hard_state,
            ..WriteBatch::default()
        };
        self.disk.append(&write).and_then(|()| self.disk.sync()).unwrap();
        self.model
            .append(&write)
            .and_then(|()| self.model.sync())
            .unwrap();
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

/// Makes `commits` small commits and returns how many of them changed the database.
fn count_redb_commits(commits: u64) -> usize {
    let (mut fixture, header) = (Fixture::new(), HEADER_BYTES);
    let mut redb_commits = 0;
    for index in 2..2 + commits {
        let before = fixture.file();
        fixture.commit(index, 1, 50);
        redb_commits += usize::from(before[header..] != fixture.file()[header..]);
    }
    assert!(!fixture.file().windows(SECRET.len()).any(|bytes| bytes == SECRET));
    redb_commits
}

#[test]
fn most_small_commits_go_to_journal_instead_of_database() {
    assert_eq!(count_redb_commits(252), 2);
}

#[test]
fn deferred_sync_moves_long_journal_to_database() {
    let mut fixture = Fixture::new();
    (2..20).for_each(|index| fixture.commit(index, 1, 50));
    fixture.disk.sync_deferred().unwrap();
    let mut file = fixture.file();
    file[JOURNAL..HEADER_BYTES].fill(0);
    assert_eq!(open(&file).unwrap(), fixture.model.crash());
}

#[test]
fn key_rotation_erases_journal() {
    let mut fixture = Fixture::new();
    (2..200).for_each(|index| fixture.commit(index, 1, 50));
    let keys = KeyRing::new(DataKey {
        id: 2,
        bytes: [2; 32],
    });
    fixture
        .disk
        .reencrypt(&Encryption::Encrypted(keys.clone().with_previous(KEY)))
        .unwrap();
    while !fixture.disk.reencrypt_some().unwrap() {}
    let file = fixture.file();
    assert!(file[JOURNAL..HEADER_BYTES].iter().all(|byte| *byte == 0));
    let (_, saved) = RedbDisk::open_in_memory(&Encryption::Encrypted(keys), backend_with(&file)).unwrap();
    assert_eq!(saved, fixture.model.crash());
}

#[test]
fn records_discarded_by_rollback_do_not_return() {
    let (mut fixture, dir) = (Fixture::new(), TempDir::new("rollback"));
    (2..40).for_each(|index| fixture.commit(index, 1, 50));
    let mut file = fixture.file();
    // Corrupt log entry 13. The journal starts with entry 3, and each entry occupies one 512-byte sector.
    file[JOURNAL + 10 * 512] ^= 1;
    std::fs::write(dir.file(), file).unwrap();
    let (disk, saved) = RedbDisk::open_rolled_back(&dir.file(), &encryption()).unwrap();
    assert_eq!(saved.entries.last().unwrap().index, 12);
    (fixture.disk, fixture.model) = (disk, MemoryDisk::create(saved));
    for index in 13..30 {
        fixture.commit(index, 2, 50);
        assert!(
            open(&std::fs::read(dir.file()).unwrap()).unwrap() == fixture.model.crash(),
            "entry {index}"
        );
    }
}

#[test]
fn every_commit_survives_when_process_is_killed() {
    let mut fixture = Fixture::new();
    // Write Raft log entries that take one sector of the journal, several sectors, or more than the whole journal.
    // Every fourth entry replaces the previous one.
    let sizes = [1, 100, 1, 1, 200, 400, 1, 1_000, 1, 5_000, 5_000, 1, 11_000];
    for (number, repeats) in (0..30).zip(sizes.into_iter().cycle()) {
        fixture.commit(2 + number - number / 4, 1 + number / 4, repeats);
        assert!(
            open(&fixture.file()).unwrap() == fixture.model.crash(),
            "commit {number}"
        );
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
                fixture.disk = RedbDisk::open_in_memory(&encryption(), Arc::clone(&fixture.backend))
                    .unwrap()
                    .0;
            }
        }
        assert!(
            open(&fixture.file()).unwrap() == fixture.model.crash(),
            "entry {index}"
        );
    }
}

#[test]
fn corrupt_journal_record_is_rejected() {
    let mut fixture = Fixture::new();
    let records = (JOURNAL..HEADER_BYTES).step_by(512);
    // The first commit goes to the database, and the others fill the journal.
    (2..3 + records.len() as u64).for_each(|index| fixture.commit(index, 1, 50));
    assert_eq!(open(&fixture.file()).unwrap(), fixture.model.crash());
    for offset in records.flat_map(|record| [record, record + 200]) {
        let mut file = fixture.file();
        file[offset] ^= 1;
        assert!(
            matches!(open(&file), Err(DiskError::Corrupt { .. })),
            "offset {offset}"
        );
    }
}
