//! Tests that `RedbDisk` matches the `MemoryDisk` model and never loses data silently.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use raft::eraftpb::{Entry, HardState, Snapshot};

use crate::LogPosition;
use crate::disk::{Compact, Disk, DiskError, MemoryDisk, PersistentState, RedbDisk, WriteBatch};
use crate::raft_node::splitmix64;
use crate::testing::{TempDir, initial_test_state};

fn entry(index: u64, term: u64, bytes: usize) -> Entry {
    Entry {
        index,
        term,
        data: vec![u8::try_from(index % 251).expect("value should fit the integer type"); bytes].into(),
        ..Entry::default()
    }
}

fn snapshot(index: u64, term: u64, bytes: usize) -> Snapshot {
    let mut snapshot = Snapshot {
        data: vec![0x5a; bytes].into(),
        ..Snapshot::default()
    };
    let meta = snapshot.mut_metadata();
    (meta.index, meta.term) = (index, term);
    meta.mut_conf_state().set_voters(vec![1]);
    snapshot
}

fn appends(entries: Vec<Entry>) -> WriteBatch {
    WriteBatch {
        entries,
        ..WriteBatch::default()
    }
}

/// Creates a state file and a `MemoryDisk` with the same contents. The contents include overwritten entries, a
/// compacted log and a snapshot that spans several database rows.
fn populate(path: &Path) -> (RedbDisk, MemoryDisk) {
    let first = initial_test_state(1, &[1]);
    let mut disk = RedbDisk::create(path, &first).expect("state file should be created");
    let mut model = MemoryDisk::create(first);
    let mut both = |write: &WriteBatch| {
        disk.append(write)
            .and_then(|()| disk.sync())
            .expect("write should succeed");
        model
            .append(write)
            .and_then(|()| model.sync())
            .expect("write should succeed");
    };
    for index in 2..40 {
        both(&appends(vec![entry(index, 1, 100)]));
    }
    both(&appends(vec![entry(20, 2, 5_000), entry(21, 2, 10)]));
    both(&WriteBatch {
        hard_state: Some(HardState {
            term: 2,
            vote: 1,
            commit: 21,
            ..HardState::default()
        }),
        ..WriteBatch::default()
    });
    both(&WriteBatch {
        snapshot: Some(snapshot(20, 2, (1 << 20) + 100)),
        compact: Some(Compact::UpTo(LogPosition { index: 10, term: 1 })),
        ..WriteBatch::default()
    });
    both(&appends((22..30).map(|index| entry(index, 2, 200)).collect()));
    (disk, model)
}

fn open(path: &Path) -> Result<PersistentState, DiskError> {
    RedbDisk::open(path).map(|(_, saved)| saved)
}

#[test]
fn state_file_and_in_memory_disk_are_equal_after_same_writes() {
    let dir = TempDir::new("model");
    let (disk, mut model) = populate(&dir.file());
    drop(disk);
    let (mut disk, saved) = RedbDisk::open(&dir.file()).expect("file should open");
    assert_eq!(saved, model.crash());
    let installed = WriteBatch {
        snapshot: Some(snapshot(90, 3, 10)),
        compact: Some(Compact::All(LogPosition { index: 90, term: 3 })),
        ..WriteBatch::default()
    };
    disk.append(&installed)
        .and_then(|()| disk.sync())
        .expect("write should succeed");
    model
        .append(&installed)
        .and_then(|()| model.sync())
        .expect("write should succeed");
    drop(disk);
    assert_eq!(open(&dir.file()).expect("file should open"), model.crash());
}

#[test]
fn compacting_already_compacted_entries_changes_nothing() {
    let dir = TempDir::new("behind");
    let (mut disk, mut model) = populate(&dir.file());
    let compact = Some(Compact::UpTo(LogPosition { index: 5, term: 1 }));
    disk.append(&WriteBatch {
        compact,
        ..WriteBatch::default()
    })
    .and_then(|()| disk.sync())
    .expect("write should succeed");
    drop(disk);
    assert_eq!(open(&dir.file()).expect("file should open"), model.crash());
}

#[test]
fn only_synced_appends_survive_reopen() {
    let dir = TempDir::new("unsynced");
    let mut disk =
        RedbDisk::create(&dir.file(), &initial_test_state(1, &[1])).expect("state file should be created");
    disk.append(&appends(vec![entry(2, 1, 10)]))
        .expect("append should succeed");
    disk.append(&appends(vec![entry(3, 1, 10)]))
        .expect("append should succeed");
    disk.sync().expect("sync should succeed");
    disk.append(&appends(vec![entry(4, 1, 10)]))
        .expect("append should succeed");
    drop(disk);
    assert_eq!(
        open(&dir.file()).expect("file should open").entries,
        [entry(2, 1, 10), entry(3, 1, 10)]
    );
}

#[test]
fn state_file_cannot_be_recreated_and_cannot_be_opened_while_in_use() {
    let dir = TempDir::new("once");
    assert!(matches!(open(&dir.file()), Err(DiskError::Missing { .. })));
    let (disk, mut model) = populate(&dir.file());
    let first = initial_test_state(1, &[1]);
    assert!(matches!(
        RedbDisk::create(&dir.file(), &first),
        Err(DiskError::Exists { .. })
    ));
    assert!(matches!(open(&dir.file()), Err(DiskError::InUse { .. })));
    drop(disk);
    assert_eq!(open(&dir.file()).expect("file should open"), model.crash());
    let left = fs::read_dir(dir.path())
        .expect("directory should be readable")
        .map(|entry| entry.expect("read should succeed").path());
    assert_eq!(
        left.collect::<BTreeSet<_>>(),
        [dir.file(), dir.file().with_extension("reserve")].into()
    );
}

/// Returns the bytes of a state file that is still open, as a killed process would leave it, and the expected state.
fn file_after_kill(dir: &TempDir) -> (Vec<u8>, PersistentState) {
    let (disk, mut model) = populate(&dir.file());
    let bytes = fs::read(dir.file()).expect("read should succeed");
    drop(disk);
    fs::remove_file(dir.file()).expect("file should be removed");
    (bytes, model.crash())
}

#[test]
fn state_file_is_intact_after_process_is_killed() {
    let dir = TempDir::new("killed");
    let (bytes, wanted) = file_after_kill(&dir);
    fs::write(dir.file(), bytes).expect("write should succeed");
    assert_eq!(open(&dir.file()).expect("file should open"), wanted);
}

#[test]
fn corrupt_file_is_rejected_and_left_unmodified() {
    let dir = TempDir::new("damaged");
    let (bytes, wanted) = file_after_kill(&dir);
    let mut refused = 0;
    for round in 0..80 {
        let mut damaged = bytes.clone();
        // Choose a random bit to flip. In odd rounds, choose it from the start of the file, where the headers and the
        // oldest data are.
        let reach = if round % 2 == 0 {
            bytes.len()
        } else {
            300_000.min(bytes.len())
        };
        let bit = usize::try_from(splitmix64(round)).expect("usize should have 64 bits") % (reach * 8);
        damaged[bit / 8] ^= 1 << (bit % 8);
        fs::write(dir.file(), &damaged).expect("write should succeed");
        match open(&dir.file()) {
            Ok(saved) => assert!(saved == wanted, "flipping bit {bit} changed the loaded state"),
            Err(error @ (DiskError::Corrupt { .. } | DiskError::Format { .. })) => {
                refused += 1;
                assert!(
                    error
                        .to_string()
                        .contains(dir.file().to_str().expect("path should be UTF-8")),
                    "{error}"
                );
                assert!(
                    fs::read(dir.file()).expect("read should succeed") == damaged,
                    "bit {bit}: the file was changed"
                );
            }
            Err(error) => panic!("bit {bit}: {error}"),
        }
    }
    assert!(refused > 5, "only {refused} of 80 bit flips were detected");
}

#[test]
fn truncated_or_garbage_file_is_rejected() {
    let dir = TempDir::new("garbage");
    let (bytes, _) = file_after_kill(&dir);
    let middle = bytes.len() / 2;
    let zeros = vec![0; 100_000];
    for content in [&b""[..], b"hello", &zeros, &bytes[..100], &bytes[..middle]] {
        fs::write(dir.file(), content).expect("write should succeed");
        let error = open(&dir.file()).expect_err("an invalid file should be rejected");
        assert!(matches!(error, DiskError::Corrupt { .. }), "{error}");
        assert!(fs::read(dir.file()).expect("read should succeed") == content);
    }
}

#[test]
fn state_file_keeps_its_preallocated_space_after_failed_recovery() {
    let dir = TempDir::new("recovered");
    let (path, away) = (dir.file(), dir.path().join("away"));
    let mut disk =
        RedbDisk::create(&path, &initial_test_state(1, &[1])).expect("state file should be created");
    fs::rename(&path, &away).expect("rename should succeed");
    disk.recover().expect_err("recovery should fail without the file");
    fs::rename(&away, &path).expect("rename should succeed");
    disk.recover()
        .expect("recovery should succeed once the file is back");
    let file = fs::metadata(&path).expect("file should be accessible");
    let kept = (file.blocks() * 512).saturating_sub(file.size());
    assert!(
        kept > 1 << 20 && !path.with_extension("reserve").exists(),
        "{kept} bytes"
    );
}

/// Tests that mount a file system.
mod needs_root {
    use std::io::Write;

    use super::*;

    /// A dedicated tmpfs mount that is small enough to fill.
    struct SmallDisk(TempDir);

    impl SmallDisk {
        fn mount(bytes: usize) -> Self {
            let dir = TempDir::new("full");
            let size = format!("size={bytes}");
            let flags = nix::mount::MsFlags::empty();
            nix::mount::mount(
                Some("tmpfs"),
                dir.path(),
                Some("tmpfs"),
                flags,
                Some(size.as_str()),
            )
            .expect("mounting a tmpfs requires root");
            Self(dir)
        }

        /// Fills the file system by appending to a file until no space is left.
        fn fill(&self) {
            let mut file = fs::File::options()
                .create(true)
                .append(true)
                .open(self.0.path().join("filler"))
                .expect("file should open");
            while file.write(&[1; 4096]).is_ok_and(|written| written > 0) {}
        }

        fn grow(&self, bytes: usize) {
            let size = format!("size={bytes}");
            let flags = nix::mount::MsFlags::MS_REMOUNT;
            nix::mount::mount(
                Some("tmpfs"),
                self.0.path(),
                Some("tmpfs"),
                flags,
                Some(size.as_str()),
            )
            .expect("resize should succeed");
        }
    }

    impl Drop for SmallDisk {
        fn drop(&mut self) {
            let _ = nix::mount::umount2(self.0.path(), nix::mount::MntFlags::MNT_DETACH);
        }
    }

    #[test]
    fn full_disk_is_reported_and_loses_no_entries() {
        let small = SmallDisk::mount(8 << 20);
        let path = small.0.file();
        let mut disk =
            RedbDisk::create(&path, &initial_test_state(1, &[1])).expect("state file should be created");
        let mut written = 1;
        let error = loop {
            let write = appends(vec![entry(written + 1, 1, 100_000)]);
            match disk.append(&write).and_then(|()| disk.sync()) {
                Ok(()) => written += 1,
                Err(error) => break error,
            }
            assert!(written < 1_000, "the disk never fills");
        };
        assert!(error.is_full(), "{error}");
        assert!(
            error
                .to_string()
                .contains(path.to_str().expect("path should be UTF-8"))
        );

        small.grow(64 << 20);
        disk.recover()
            .expect("disk should be writable once space is available");
        disk.append(&appends(vec![entry(written + 1, 1, 100_000)]))
            .and_then(|()| disk.sync())
            .expect("write should succeed");
        drop(disk);
        let saved = open(&path).expect("file should open");
        let wanted: Vec<Entry> = (2..=written + 1).map(|index| entry(index, 1, 100_000)).collect();
        assert_eq!(saved.entries, wanted);
    }

    #[test]
    fn state_file_keeps_its_preallocated_space_when_reopened_on_full_disk() {
        let small = SmallDisk::mount(100 << 20);
        let path = small.0.file();
        drop(RedbDisk::create(&path, &initial_test_state(1, &[1])).expect("state file should be created"));
        small.fill();
        for _ in 0..3 {
            let (mut disk, saved) = RedbDisk::open(&path).expect("file should open");
            small.fill();
            let next = saved.entries.last().map_or(2, |entry| entry.index + 1);
            disk.append(&appends(vec![entry(next, 1, 100_000)]))
                .and_then(|()| disk.sync())
                .expect("write should fit into the reserved space");
            drop(disk);
            small.fill();
        }
    }
}
