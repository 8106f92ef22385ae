//! Tests for the confidentiality, tamper detection and key rotation of an encrypted state file.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use raft::eraftpb::{Entry, Snapshot};
use redb::ReadableTable as _;

use crate::disk::birth::{creation_time, record_path};
use crate::disk::{
    Body, Compact, DataKey, Disk, DiskError, Encryption, KeyRing, PersistentState, RedbDisk, WriteBatch,
};
use crate::testing::{TempDir, has, initial_test_state, put};
use crate::{LogPosition, OpenError, Raft, RaftConfig, ReencryptError};

const SECRET: &[u8] = b"service-that-nobody-may-read";

fn key(id: u32) -> DataKey {
    DataKey {
        id,
        bytes: std::array::from_fn(|at| {
            u8::try_from(at).expect("value should fit the integer type") ^ id.to_le_bytes()[0]
        }),
    }
}

fn encrypted_with(id: u32) -> Encryption {
    Encryption::Encrypted(KeyRing::new(key(id)))
}

fn entry(index: u64) -> Entry {
    Entry {
        index,
        term: 1,
        data: SECRET.to_vec().into(),
        ..Entry::default()
    }
}

fn snapshot(index: u64) -> WriteBatch {
    let mut snapshot = Snapshot {
        data: SECRET.repeat(100).into(),
        ..Snapshot::default()
    };
    let meta = snapshot.mut_metadata();
    (meta.index, meta.term) = (index, 1);
    meta.mut_conf_state().set_voters(vec![1]);
    let compact = Some(Compact::UpTo(LogPosition { index, term: 1 }));
    WriteBatch {
        snapshot: Some(snapshot),
        compact,
        ..WriteBatch::default()
    }
}

/// Creates a state file whose entries and snapshot contain `SECRET`, and returns its state.
fn fill(path: &Path, encryption: &Encryption) -> PersistentState {
    let mut disk = RedbDisk::create_encrypted(path, encryption, &initial_test_state(1, &[1]))
        .expect("state file should be created");
    let mut write = |write: &WriteBatch| {
        disk.append(write)
            .and_then(|()| disk.sync())
            .expect("write should succeed");
    };
    write(&WriteBatch {
        entries: (2..30).map(entry).collect(),
        ..WriteBatch::default()
    });
    write(&snapshot(10));
    drop(disk);
    open(path, encryption).expect("file should open")
}

fn open(path: &Path, encryption: &Encryption) -> Result<PersistentState, DiskError> {
    RedbDisk::open_encrypted(path, encryption).map(|(_, saved)| saved)
}

fn holds(path: &Path, what: &[u8]) -> bool {
    fs::read(path)
        .expect("read should succeed")
        .windows(what.len())
        .any(|found| found == what)
}

#[test]
fn encrypted_file_contains_no_plaintext() {
    let dir = TempDir::new("clear");
    let plain = dir.path().join("plain");
    fill(&plain, &Encryption::Plaintext);
    assert!(
        holds(&plain, SECRET),
        "the secret should be visible in a plaintext file"
    );
    let saved = fill(&dir.file(), &encrypted_with(1));
    assert!(saved.entries.len() == 19 && saved.entries.iter().all(|entry| entry.data[..] == *SECRET));
    assert!(!holds(&dir.file(), SECRET));
}

#[test]
fn encrypted_file_cannot_be_opened_if_key_is_missing_or_wrong() {
    let dir = TempDir::new("key");
    let saved = fill(&dir.file(), &encrypted_with(1));
    for encryption in [Encryption::Plaintext, encrypted_with(2)] {
        let refused = open(&dir.file(), &encryption).expect_err("opening without the key should fail");
        assert!(
            matches!(refused, DiskError::MissingKey { id: 1, .. }),
            "{refused}"
        );
    }
    let wrong = Encryption::Encrypted(KeyRing::new(DataKey {
        id: 1,
        bytes: [0; 32],
    }));
    assert!(matches!(
        open(&dir.file(), &wrong),
        Err(DiskError::Corrupt { .. })
    ));
    assert_eq!(
        open(&dir.file(), &encrypted_with(1)).expect("file should open"),
        saved
    );
}

#[test]
fn reencrypted_file_opens_without_old_key() {
    let dir = TempDir::new("rotate");
    let saved = fill(&dir.file(), &encrypted_with(3));
    let (mut disk, _) = RedbDisk::open_encrypted(&dir.file(), &encrypted_with(3)).expect("file should open");
    for (encryption, next) in [
        (
            Encryption::Encrypted(KeyRing::new(key(1)).with_previous(key(3))),
            encrypted_with(1),
        ),
        (
            Encryption::Encrypted(KeyRing::new(key(2)).with_previous(key(1))),
            encrypted_with(2),
        ),
    ] {
        let refused = disk
            .reencrypt(&encrypted_with(7))
            .expect_err("a key ring without the old key should be rejected");
        assert!(matches!(refused, DiskError::MissingKey { .. }), "{refused}");
        disk.reencrypt(&encryption)
            .expect("a key ring with both keys should be accepted");
        let steps =
            std::iter::from_fn(|| (!disk.reencrypt_some().expect("write should succeed")).then_some(()));
        assert!(steps.count() > 1, "re-encryption should take several steps");
        drop(disk);
        assert_eq!(
            open(&dir.file(), &next).expect("the file should open with only the new key"),
            saved
        );
        (disk, _) = RedbDisk::open_encrypted(&dir.file(), &next).expect("file should open");
    }
}

/// Copies log row `from` to row `to`, optionally flipping a bit. Writes through redb so that its checksums stay valid,
/// as an attacker with write access could.
fn forge(path: &Path, from: u64, to: u64, flip: bool) {
    const LOG: redb::TableDefinition<'static, u64, &[u8]> = redb::TableDefinition::new("log");
    let file = fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .expect("file should open");
    let behind = Body(Arc::new(redb::backends::FileBackend::new(file)));
    let database = redb::Database::builder()
        .create_with_backend(behind)
        .expect("file should open");
    let txn = database.begin_write().expect("transaction should begin");
    {
        let mut log = txn.open_table(LOG).expect("log table and row should exist");
        let mut row = log
            .get(from)
            .expect("read should succeed")
            .expect("log table and row should exist")
            .value()
            .to_vec();
        let last = row.len() - 1;
        row[last] ^= u8::from(flip);
        log.insert(to, row.as_slice()).expect("write should succeed");
    }
    txn.commit().expect("transaction should commit");
}

#[test]
fn opening_state_file_fails_if_log_row_was_modified_or_copied() {
    for (from, to, flip) in [(15, 15, true), (15, 16, false)] {
        let dir = TempDir::new("forged");
        fill(&dir.file(), &encrypted_with(1));
        forge(&dir.file(), from, to, flip);
        let refused = open(&dir.file(), &encrypted_with(1))
            .expect_err("a forged row should be rejected")
            .to_string();
        assert!(
            refused.contains(&format!("row {to} of log failed its integrity check")),
            "{refused}"
        );
    }
}

#[tokio::test]
async fn encrypted_manager_restarts_only_with_its_key() {
    let dir = TempDir::new("manager");
    let config = |encryption| RaftConfig {
        encryption,
        ..RaftConfig::new(dir.file(), 1, 3)
    };
    let raft = Raft::bootstrap(config(encrypted_with(1)), put(0))
        .await
        .expect("state should be created");
    raft.propose(put(1)).await.expect("transaction should commit");
    raft.shutdown().await;
    let refused = Raft::open(config(Encryption::Plaintext))
        .await
        .err()
        .expect("opening without the key should fail");
    assert!(
        matches!(refused, OpenError::Disk(DiskError::MissingKey { id: 1, .. })),
        "{refused}"
    );
    let raft = Raft::open(config(encrypted_with(1)))
        .await
        .expect("file should open");
    assert!(has(&raft.store(), 1));
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_rotation_succeeds_during_proposals() {
    let dir = TempDir::new("reencrypt");
    let config = |encryption| RaftConfig {
        encryption,
        ..RaftConfig::new(dir.file(), 1, 3)
    };
    let raft = Raft::bootstrap(config(encrypted_with(1)), put(0))
        .await
        .expect("state should be created");
    for number in 1..50 {
        raft.propose(put(number))
            .await
            .expect("transaction should commit");
    }
    let refused = raft
        .reencrypt(KeyRing::new(key(2)))
        .await
        .expect_err("a key ring without the old key should be rejected");
    assert!(
        matches!(refused, ReencryptError::Disk(DiskError::MissingKey { id: 1, .. })),
        "{refused}"
    );
    let (reencrypted, proposed) = tokio::join!(
        raft.reencrypt(KeyRing::new(key(2)).with_previous(key(1))),
        raft.propose(put(50))
    );
    reencrypted.expect("re-encryption should succeed");
    proposed.expect("transaction should commit");
    raft.shutdown().await;
    let raft = Raft::open(config(encrypted_with(2)))
        .await
        .expect("the file should open with only the new key");
    assert!((0..=50).all(|number| has(&raft.store(), number)));
    raft.shutdown().await;
}

#[tokio::test]
async fn key_rotation_leaves_no_row_under_old_key() {
    const OLD: u32 = 0x5eed_c0de;
    // An encrypted row starts with the format byte and the key ID.
    const OLD_ROW: &[u8] = &[2, 0xde, 0xc0, 0xed, 0x5e];
    let dir = TempDir::new("old-rows");
    let config = |encryption| RaftConfig {
        encryption,
        ..RaftConfig::new(dir.file(), 1, 3)
    };
    let raft = Raft::bootstrap(config(encrypted_with(OLD)), put(0))
        .await
        .unwrap();
    for number in 1..50 {
        raft.propose(put(number)).await.unwrap();
    }
    assert!(holds(&dir.file(), OLD_ROW));
    raft.reencrypt(KeyRing::new(key(2)).with_previous(key(OLD)))
        .await
        .unwrap();
    assert!(!holds(&dir.file(), OLD_ROW));
    raft.propose(put(50)).await.unwrap();
    raft.shutdown().await;
    let raft = Raft::open(config(encrypted_with(2))).await.unwrap();
    assert!((0..=50).all(|number| has(&raft.store(), number)));
    raft.shutdown().await;
}

#[test]
fn rewrite_ignores_leftover_file_and_records_creation_time() {
    let dir = TempDir::new("rewrite");
    let (path, encryption) = (dir.file(), encrypted_with(1));
    let saved = fill(&path, &encryption);
    fs::hard_link(&path, path.with_extension("new")).unwrap();
    fs::write(record_path(&path), "1").unwrap();
    let (mut disk, _) = RedbDisk::open_encrypted(&path, &encryption).unwrap();
    disk.rewrite().unwrap();
    drop(disk);
    assert_eq!(open(&path, &encryption).unwrap(), saved);
    assert_eq!(
        fs::read_to_string(record_path(&path)).ok(),
        creation_time(&path).map(|time| time.to_string())
    );
}
