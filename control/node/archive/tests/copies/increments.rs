//! Tests that moves and backups cost what has changed. The trees are on the build's disk, whose timestamps are trusted.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::thread;

use mesh_archive::tree::disk_usage;
use mesh_archive::volume::{Baseline, Changed, Copying, SETTLE_TIME, Snapshot, Survey, read_tar, write_tar};
use tempfile::TempDir;

use crate::volumes::{shell, sync_with};

fn directory() -> TempDir {
    TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// Fills `top` with `script`, and waits until the files' timestamps are trusted.
fn settled(top: &Path, script: &str) -> Option<Baseline> {
    shell(top, script);
    thread::sleep(SETTLE_TIME);
    Baseline::establish(top)
}

fn describe(top: &Path) -> String {
    shell(
        top,
        "find . | sort | xargs stat -c '%N %f %h %Y'; find . -type f | sort | xargs cksum",
    )
}

/// Takes a snapshot with space for `usable` bytes, during which `script` changes the source.
fn snapshot(source: &Path, copy: &Path, baseline: &Baseline, usable: u64, script: &str) -> Snapshot {
    let mut snapshot = Snapshot::new(source, copy);
    let survey = Survey::of(source).unwrap();
    snapshot
        .plan(survey, Some(baseline), Copying::Recent, usable)
        .unwrap();
    let snapshot = snapshot.update(Some(baseline), &|| Ok(())).unwrap();
    shell(source, script);
    snapshot.update(None, &|| Ok(())).unwrap()
}

#[test]
fn archive_has_old_files_first() {
    let source = directory();
    shell(
        source.path(),
        "mkdir d; touch -d @30 a; touch -d @10 d/z; touch -d @20 c b",
    );
    let work = directory();
    write_tar(source.path(), File::create(work.path().join("all.tar")).unwrap()).unwrap();
    assert_eq!(shell(work.path(), "tar -tf all.tar"), "d/z\nb\nc\na\n.\nd\n");
}

#[test]
fn fingerprint_reveals_change_that_keeps_size_and_time() {
    let source = directory();
    let top = source.path();
    let Some(baseline) = settled(top, "echo one >file; touch -d @1 file") else {
        return;
    };
    let survey = Survey::of(top).unwrap();
    assert!(survey.is_covered_by(&baseline));
    assert_eq!(Survey::fingerprint_of(top).unwrap(), survey.fingerprint());
    shell(top, "echo two >file; touch -d @1 file");
    assert_ne!(Survey::fingerprint_of(top).unwrap(), survey.fingerprint());
    assert!(!Survey::of(top).unwrap().is_covered_by(&baseline));
}

mod needs_root {
    use super::*;

    const OLD_FILES: &str =
        "mkdir a b; for name in a/{1..4} b/{1..4}; do head -c 100K /dev/urandom >$name; done
        ln a/1 b/link; touch -d @1000000000 a/* b/* a b";

    #[test]
    fn second_pass_sends_only_changed_entries() {
        let [source, target] = [(); 2].map(|()| directory());
        let source = source.path();
        let target = target.path();
        let script = format!("{OLD_FILES}; mkdir many; touch many/{{1..500}}");
        let Some(baseline) = settled(source, &script) else {
            return;
        };
        let digests = Default::default();
        sync_with(source, target, &digests, Some(&baseline));
        // The first name of the linked file changes, and neither `b` nor `many` is sent.
        shell(
            source,
            "printf x | dd of=b/2 conv=notrunc; touch -d @1000000000 b/2; echo new >>many/7; mv a z",
        );
        let sent = sync_with(source, target, &digests, None);
        assert!(sent < (4 * 100 + 64 + 2) << 10, "{sent} bytes");
        assert_eq!(describe(target), describe(source));
    }

    #[test]
    fn snapshot_copies_only_changing_files_and_outlasts_deletions() {
        let [source, copy, work] = [(); 3].map(|()| directory());
        let source = source.path();
        let work = work.path();
        let Some(baseline) = settled(source, OLD_FILES) else {
            return;
        };
        let changes = "printf x | dd of=a/2 conv=notrunc; touch -d @1000000000 a/2; rm a/3; echo new >b/new";
        let snapshot = snapshot(source, copy.path(), &baseline, 0, changes);
        let copied = disk_usage(copy.path());
        let expected = describe(source);
        shell(source, "rm b/3; echo later >a/2; echo later >b/newer");
        snapshot
            .write_tar(File::create(work.join("all.tar")).unwrap())
            .unwrap();

        shell(work, "mkdir gnu ours; tar -C gnu -xpf all.tar");
        read_tar(&work.join("ours"), File::open(work.join("all.tar")).unwrap()).unwrap();
        assert_eq!(
            [describe(&work.join("gnu")), describe(&work.join("ours"))],
            [expected.clone(), expected]
        );
        assert!(copied < 200 << 10 || can_share_blocks(source), "{copied} bytes");
    }

    fn can_share_blocks(top: &Path) -> bool {
        shell(top, "cp --reflink=always a/1 clone && echo yes || :") == "yes\n"
    }

    #[test]
    fn old_file_that_changes_after_snapshot_never_reaches_archive() {
        assert_change_is_not_archived("");
    }

    #[test]
    fn deleting_old_file_does_not_hide_its_change() {
        assert_change_is_not_archived("rm b/2");
    }

    /// Changes a file after a snapshot without changing its size and modification time, and then runs `script`.
    fn assert_change_is_not_archived(script: &str) {
        let [source, copy, restored] = [(); 3].map(|()| directory());
        let source = source.path();
        let Some(baseline) = settled(source, OLD_FILES) else {
            return;
        };
        let snapshot = snapshot(source, copy.path(), &baseline, 0, "");
        let expected = fs::read(source.join("b/2")).unwrap();
        shell(
            source,
            &format!("printf changed | dd of=b/2 conv=notrunc; touch -d @1000000000 b/2; {script}"),
        );
        let mut archive = Vec::new();
        if let Err(error) = snapshot.write_tar(&mut archive) {
            assert!(Changed::has_caused(&error), "{error}");
            assert!(read_tar(restored.path(), &archive[..]).is_err());
        } else {
            read_tar(restored.path(), &archive[..]).unwrap();
            assert!(fs::read(restored.path().join("b/2")).unwrap() == expected);
        }
    }

    /// A mounted file system, which is unmounted on drop.
    struct Mounted(TempDir);

    impl Drop for Mounted {
        fn drop(&mut self) {
            shell(self.0.path(), "umount disk");
        }
    }

    #[test]
    #[ignore = "needs XFS"]
    fn snapshot_shares_blocks_on_xfs() {
        let mounted = Mounted(directory());
        let top = mounted.0.path();
        shell(
            top,
            "truncate -s 400M image; mkfs.xfs -q image; mkdir disk; mount -o loop image disk; mkdir disk/{a,b}",
        );
        let source = top.join("disk/a");
        let baseline = settled(&source, "head -c 220M /dev/urandom >large").unwrap();
        let snapshot = snapshot(&source, &top.join("disk/b"), &baseline, 0, "echo before >>large");
        shell(&source, "printf after | dd of=large conv=notrunc");
        snapshot.write_tar(io::sink()).unwrap();
        assert_eq!(
            shell(
                top,
                "tail -c 7 disk/b/large; head -c 5 disk/b/large | grep -c after || :"
            ),
            "before\n0\n"
        );
    }
}
