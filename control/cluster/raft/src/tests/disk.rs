//! The redb file: the same as the memory disk, and never silently less.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use raft::eraftpb::{Entry, HardState, Snapshot};

use crate::LogPosition;
use crate::disk::{Compact, Disk, DiskError, MemoryDisk, PersistentState, RedbDisk, WriteBatch};
use crate::raft_node::splitmix64;
use crate::testing::{TempDir, first_disk};

fn entry(index: u64, term: u64, bytes: usize) -> Entry {
    Entry {
        index,
        term,
        data: vec![u8::try_from(index % 251).expect("small"); bytes].into(),
        ..Entry::default()
    }
}

fn snapshot(index: u64, term: u64, bytes: usize) -> Snapshot {
    let mut snapshot = Snapshot { data: vec![0x5a; bytes].into(), ..Snapshot::default() };
    let meta = snapshot.mut_metadata();
    (meta.index, meta.term) = (index, term);
    meta.mut_conf_state().set_voters(vec![1]);
    snapshot
}

fn appends(entries: Vec<Entry>) -> WriteBatch {
    WriteBatch { entries, ..WriteBatch::default() }
}

/// A file with some history: conflicting tails, a checkpoint, a snapshot of several rows.
fn used(path: &Path) -> (RedbDisk, MemoryDisk) {
    let first = first_disk(1, &[1]);
    let mut disk = RedbDisk::create(path, &first).expect("created");
    let mut model = MemoryDisk::create(first);
    let mut both = |write: &WriteBatch| {
        disk.append(write).and_then(|()| disk.sync()).expect("written");
        model.append(write).and_then(|()| model.sync()).expect("written");
    };
    for index in 2..40 {
        both(&appends(vec![entry(index, 1, 100)]));
    }
    both(&appends(vec![entry(20, 2, 5_000), entry(21, 2, 10)]));
    both(&WriteBatch {
        hard_state: Some(HardState { term: 2, vote: 1, commit: 21, ..HardState::default() }),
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
fn the_file_holds_what_the_model_holds() {
    let dir = TempDir::new("model");
    let (disk, mut model) = used(&dir.file());
    drop(disk);
    let (mut disk, saved) = RedbDisk::open(&dir.file()).expect("opens");
    assert!(saved == model.crash());
    let installed = WriteBatch {
        snapshot: Some(snapshot(90, 3, 10)),
        compact: Some(Compact::All(LogPosition { index: 90, term: 3 })),
        ..WriteBatch::default()
    };
    disk.append(&installed).and_then(|()| disk.sync()).expect("written");
    model.append(&installed).and_then(|()| model.sync()).expect("written");
    drop(disk);
    assert!(open(&dir.file()).expect("opens") == model.crash());
}

#[test]
fn a_compaction_behind_an_earlier_one_leaves_no_gap() {
    let dir = TempDir::new("behind");
    let (mut disk, mut model) = used(&dir.file());
    let compact = Some(Compact::UpTo(LogPosition { index: 5, term: 1 }));
    disk.append(&WriteBatch { compact, ..WriteBatch::default() })
        .and_then(|()| disk.sync())
        .expect("written");
    drop(disk);
    assert!(open(&dir.file()).expect("opens") == model.crash());
}

#[test]
fn many_appends_share_a_sync_and_without_it_they_are_gone() {
    let dir = TempDir::new("unsynced");
    let mut disk = RedbDisk::create(&dir.file(), &first_disk(1, &[1])).expect("created");
    disk.append(&appends(vec![entry(2, 1, 10)])).expect("taken");
    disk.append(&appends(vec![entry(3, 1, 10)])).expect("taken");
    disk.sync().expect("synced");
    disk.append(&appends(vec![entry(4, 1, 10)])).expect("taken");
    drop(disk);
    assert_eq!(open(&dir.file()).expect("opens").entries, [entry(2, 1, 10), entry(3, 1, 10)]);
}

#[test]
fn a_file_is_made_once_and_held_by_one() {
    let dir = TempDir::new("once");
    assert!(matches!(open(&dir.file()), Err(DiskError::Missing { .. })));
    let (disk, mut model) = used(&dir.file());
    let first = first_disk(1, &[1]);
    assert!(matches!(RedbDisk::create(&dir.file(), &first), Err(DiskError::Exists { .. })));
    assert!(matches!(open(&dir.file()), Err(DiskError::InUse { .. })));
    drop(disk);
    assert!(open(&dir.file()).expect("opens") == model.crash());
    let left = fs::read_dir(dir.path()).expect("listed").map(|entry| entry.expect("read").path());
    assert_eq!(left.collect::<BTreeSet<_>>(), [dir.file(), dir.file().with_extension("reserve")].into());
}

/// What a killed process leaves: the file as it is while it is open.
fn left_by_a_kill(dir: &TempDir) -> (Vec<u8>, PersistentState) {
    let (disk, mut model) = used(&dir.file());
    let bytes = fs::read(dir.file()).expect("read");
    drop(disk);
    fs::remove_file(dir.file()).expect("removed");
    (bytes, model.crash())
}

#[test]
fn a_kill_leaves_a_file_that_opens() {
    let dir = TempDir::new("killed");
    let (bytes, wanted) = left_by_a_kill(&dir);
    fs::write(dir.file(), bytes).expect("written");
    assert!(open(&dir.file()).expect("opens") == wanted);
}

#[test]
fn damage_is_refused_with_the_path_and_the_file_stays_as_it_is() {
    let dir = TempDir::new("damaged");
    let (bytes, wanted) = left_by_a_kill(&dir);
    let mut refused = 0;
    for round in 0..80 {
        let mut damaged = bytes.clone();
        // Half of them where redb keeps its header and where what was written first lies.
        let reach = if round % 2 == 0 { bytes.len() } else { 300_000.min(bytes.len()) };
        let bit = usize::try_from(splitmix64(round)).expect("64 bits") % (reach * 8);
        damaged[bit / 8] ^= 1 << (bit % 8);
        fs::write(dir.file(), &damaged).expect("written");
        match open(&dir.file()) {
            Ok(saved) => assert!(saved == wanted, "bit {bit} changed what is served"),
            Err(error @ (DiskError::Corrupt { .. } | DiskError::Format { .. })) => {
                refused += 1;
                assert!(error.to_string().contains(dir.file().to_str().expect("text")), "{error}");
                assert!(fs::read(dir.file()).expect("read") == damaged, "bit {bit}: the file was changed");
            }
            Err(error) => panic!("bit {bit}: {error}"),
        }
    }
    assert!(refused > 5, "only {refused} of 80 flips met anything");
}

#[test]
fn what_is_no_state_file_is_refused() {
    let dir = TempDir::new("garbage");
    let (bytes, _) = left_by_a_kill(&dir);
    let middle = bytes.len() / 2;
    let zeros = vec![0; 100_000];
    for content in [&b""[..], b"hello", &zeros, &bytes[..100], &bytes[..middle]] {
        fs::write(dir.file(), content).expect("written");
        let error = open(&dir.file()).expect_err("no state file");
        assert!(matches!(error, DiskError::Corrupt { .. }), "{error}");
        assert!(fs::read(dir.file()).expect("read") == content);
    }
}

#[test]
fn space_is_kept_for_the_file_after_a_recovery_that_failed_once() {
    let dir = TempDir::new("recovered");
    let (path, away) = (dir.file(), dir.path().join("away"));
    let mut disk = RedbDisk::create(&path, &first_disk(1, &[1])).expect("created");
    fs::rename(&path, &away).expect("moved");
    disk.recover().expect_err("there is no file");
    fs::rename(&away, &path).expect("moved back");
    disk.recover().expect("it is there again");
    let file = fs::metadata(&path).expect("a file");
    let kept = (file.blocks() * 512).saturating_sub(file.size());
    assert!(kept > 1 << 20 && !path.with_extension("reserve").exists(), "{kept} bytes");
}

/// Tests that mount a file system.
mod needs_root {
    use std::io::Write;

    use super::*;

    /// A file system of its own, small enough to fill.
    struct SmallDisk(TempDir);

    impl SmallDisk {
        fn mount(bytes: usize) -> Self {
            let dir = TempDir::new("full");
            let size = format!("size={bytes}");
            let flags = nix::mount::MsFlags::empty();
            nix::mount::mount(Some("tmpfs"), dir.path(), Some("tmpfs"), flags, Some(size.as_str()))
                .expect("mounting needs root");
            Self(dir)
        }

        /// Writes until nothing is free.
        fn fill(&self) {
            let mut file = fs::File::options()
                .create(true)
                .append(true)
                .open(self.0.path().join("filler"))
                .expect("opened");
            while file.write(&[1; 4096]).is_ok_and(|written| written > 0) {}
        }

        fn grow(&self, bytes: usize) {
            let size = format!("size={bytes}");
            let flags = nix::mount::MsFlags::MS_REMOUNT;
            nix::mount::mount(Some("tmpfs"), self.0.path(), Some("tmpfs"), flags, Some(size.as_str()))
                .expect("grown");
        }
    }

    impl Drop for SmallDisk {
        fn drop(&mut self) {
            let _ = nix::mount::umount2(self.0.path(), nix::mount::MntFlags::MNT_DETACH);
        }
    }

    #[test]
    fn a_full_disk_is_told_apart_and_loses_nothing() {
        let small = SmallDisk::mount(8 << 20);
        let path = small.0.file();
        let mut disk = RedbDisk::create(&path, &first_disk(1, &[1])).expect("created");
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
        assert!(error.to_string().contains(path.to_str().expect("text")));

        small.grow(64 << 20);
        disk.recover().expect("there is space again");
        disk.append(&appends(vec![entry(written + 1, 1, 100_000)]))
            .and_then(|()| disk.sync())
            .expect("written");
        drop(disk);
        let saved = open(&path).expect("opens");
        let wanted: Vec<Entry> = (2..=written + 1).map(|index| entry(index, 1, 100_000)).collect();
        assert!(saved.entries == wanted);
    }

    #[test]
    fn a_restart_gives_none_of_the_space_away_that_is_kept_for_the_file() {
        let small = SmallDisk::mount(100 << 20);
        let path = small.0.file();
        drop(RedbDisk::create(&path, &first_disk(1, &[1])).expect("created"));
        small.fill();
        for _ in 0..3 {
            let (mut disk, saved) = RedbDisk::open(&path).expect("opens");
            small.fill();
            let next = saved.entries.last().map_or(2, |entry| entry.index + 1);
            disk.append(&appends(vec![entry(next, 1, 100_000)]))
                .and_then(|()| disk.sync())
                .expect("there is room");
            drop(disk);
            small.fill();
        }
    }
}
