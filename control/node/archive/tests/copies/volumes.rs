//! Tests exact copies of volumes. The trees are compared with standard tools, and the archives are checked with GNU
//! tar.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;
use std::{io, thread};

use mesh_archive::volume::{apply_changes, read_tar, write_changes, write_signatures, write_tar};
use rustix::fs::{XattrFlags, lgetxattr, llistxattr, lsetxattr};
use tar::{Builder, EntryType, Header};
use tempfile::TempDir;

fn shell(dir: &Path, script: &str) -> String {
    let output = Command::new("bash").args(["-ec", script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Creates a tree with every kind of file and attribute.
fn sample() -> TempDir {
    let dir = TempDir::new().unwrap();
    let script = "mkdir -p a/b a.b empty gone/deep; head -c 300000 /dev/urandom >a/b/data; echo x >gone/deep/file
        echo one >linked; ln linked a/linked; ln -s /etc/passwd escape; mkfifo fifo; mknod null c 1 3; touch nothing
        echo long >a/$(printf 'n%.0s' {1..200}); echo program >setuid
        chown -h 70000:9 setuid escape a; chmod 6751 setuid
        chown 5:6 .; chmod 710 .; truncate -s 50M sparse; touch -d @1000000000 a/b/data a/b a";
    shell(dir.path(), script);
    let sparse = File::options().write(true).open(dir.path().join("sparse")).unwrap();
    for megabyte in 1..40 {
        sparse.write_all_at(&[7; 4096], megabyte << 20).unwrap();
    }
    for (path, name) in [("setuid", "user.a"), ("a", "user.b"), ("escape", "trusted.c")] {
        lsetxattr(dir.path().join(path), name, b"\0\xff\nvalue", XattrFlags::empty()).unwrap();
    }
    dir
}

/// Lists everything that a copy must preserve. `time` is the format of stat(1) for the modification time.
fn describe(dir: &Path, time: &str) -> String {
    let mut text = shell(
        dir,
        &format!(
            "find . | sort | xargs stat -c '%N %f %u:%g %h %t,%T {time}'; find . -type f | sort | xargs cksum"
        ),
    );
    for path in shell(dir, "find . | sort").lines() {
        let (mut names, mut value) = ([0_u8; 256], [0_u8; 256]);
        let length = llistxattr(dir.join(path), &mut names[..]).unwrap();
        for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
            let length = lgetxattr(dir.join(path), name, &mut value[..]).unwrap();
            text.extend([format!("{path} {name:?} {:?}\n", &value[..length])]);
        }
    }
    assert!(fs::metadata(dir.join("sparse")).unwrap().blocks() < 1000, "the holes should be preserved");
    text
}

/// Syncs `target` with `source`, running the three stages concurrently. Returns the size of the change stream in bytes.
fn sync(source: &Path, target: &Path) -> usize {
    struct Counted(io::PipeReader, usize);
    impl io::Read for Counted {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(buffer).inspect(|length| self.1 += length)
        }
    }
    let ((signatures, to_source), (changes, to_target)) = (io::pipe().unwrap(), io::pipe().unwrap());
    thread::scope(|scope| {
        scope.spawn(|| write_signatures(target, to_source).unwrap());
        scope.spawn(|| write_changes(source, signatures, to_target, drop).unwrap());
        let mut changes = Counted(changes, 0);
        apply_changes(target, &mut changes).unwrap();
        changes.1
    })
}

mod needs_root {
    use super::*;

    #[test]
    fn sync_copies_exactly_and_detects_changes_by_content() {
        let (source, target) = (sample(), TempDir::new().unwrap());
        let (source, target) = (source.path(), target.path());
        assert!(sync(source, target) > 300_000);
        assert_eq!(describe(target, "%y"), describe(source, "%y"));
        assert!(sync(source, target) < 2000, "unchanged data should not be sent again");

        // Modify `a/b/data` without changing its size or modification time, so that only its contents reveal the
        // change.
        let script = "printf changed | dd of=a/b/data bs=1 seek=70000 conv=notrunc; touch -d @1000000000 a/b/data
            rm -r gone linked escape empty nothing; ln -s a gone; echo two >linked; mkdir escape; echo x >escape/passwd
            echo file >empty; ln setuid a/again; fallocate -p -o 2M -l 1M sparse; truncate -s 30M sparse";
        shell(source, script);
        rustix::fs::lremovexattr(source.join("a"), "user.b").unwrap();
        shell(target, "mkdir -p zz/surplus a/b/0");
        assert!(sync(source, target) < 70_000);
        assert_eq!(describe(target, "%y"), describe(source, "%y"));
    }

    #[test]
    fn volume_sync_rejects_truncated_change_stream() {
        let (source, target) = (sample(), TempDir::new().unwrap());
        let (mut signatures, mut changes) = (Vec::new(), Vec::new());
        write_signatures(target.path(), &mut signatures).unwrap();
        write_changes(source.path(), signatures.as_slice(), &mut changes, drop).unwrap();
        for length in [0, changes.len() / 2, changes.len() - 1] {
            assert!(apply_changes(target.path(), &changes[..length]).is_err());
        }
        sync(source.path(), target.path());
        assert_eq!(describe(target.path(), "%y"), describe(source.path(), "%y"));
    }

    #[test]
    fn backup_is_compatible_with_gnu_tar() {
        let (source, work) = (sample(), TempDir::new().unwrap());
        let (work, expected) = (work.path(), describe(source.path(), "%Y"));
        write_tar(source.path(), File::create(work.join("ours.tar")).unwrap()).unwrap();
        assert!(fs::metadata(work.join("ours.tar")).unwrap().len() < 1 << 20);
        let script = format!(
            "mkdir gnu ours from-gnu; tar -C gnu -xpf ours.tar --numeric-owner --xattrs --xattrs-include='*'
             tar -C {} -cf gnu.tar --xattrs --xattrs-include='*' --exclude=sparse .; tar -C gnu -cSf sparse.tar sparse",
            source.path().display()
        );
        shell(work, &script);
        assert_eq!(describe(&work.join("gnu"), "%Y"), expected);
        for (archive, dir) in [("ours.tar", "ours"), ("sparse.tar", "from-gnu"), ("gnu.tar", "from-gnu")] {
            read_tar(&work.join(dir), File::open(work.join(archive)).unwrap()).unwrap();
        }
        assert_eq!(describe(&work.join("ours"), "%Y"), expected);
        assert_eq!(describe(&work.join("from-gnu"), "%Y"), expected);

        let whole = fs::read(work.join("ours.tar")).unwrap();
        for length in [0, 512, whole.len() / 2, whole.len() - 1024] {
            assert!(read_tar(TempDir::new().unwrap().path(), &whole[..length]).is_err(), "{length} bytes");
        }
    }

    #[test]
    fn restore_cannot_write_outside_volume() {
        let outside = TempDir::new().unwrap();
        fs::write(outside.path().join("file"), "kept").unwrap();
        let before = shell(outside.path(), "stat -c '%n %f %h %s %z' . *");
        let (dir, file) = (outside.path().to_str().unwrap(), format!("{}/file", outside.path().display()));
        let relative = format!("../{}/file", outside.path().file_name().unwrap().display());
        for entries in [
            [(EntryType::Symlink, "link", dir), (EntryType::Regular, "link/file", "")],
            [(EntryType::Symlink, "link", dir), (EntryType::Link, "hard", "link/file")],
            [(EntryType::Symlink, "link", dir), (EntryType::Directory, "link", "")],
            [(EntryType::Symlink, "link", &file), (EntryType::Regular, "link", "")],
            [(EntryType::Symlink, ".", dir), (EntryType::Regular, "file", "")],
            [(EntryType::Link, "hard", &relative), (EntryType::Regular, &relative, "")],
            [(EntryType::Regular, &relative, ""), (EntryType::Regular, &file, "")],
        ] {
            let mut archive = Builder::new(Vec::new());
            for (kind, path, target) in entries {
                let mut header = Header::new_gnu();
                header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
                header.set_link_name_literal(target).unwrap();
                header.set_entry_type(kind);
                for set in [Header::set_size, Header::set_uid, Header::set_gid, Header::set_mtime] {
                    set(&mut header, 0);
                }
                header.set_mode(0o777);
                header.set_cksum();
                archive.append(&header, io::empty()).unwrap();
            }
            drop(read_tar(TempDir::new().unwrap().path(), archive.into_inner().unwrap().as_slice()));
            assert_eq!(shell(outside.path(), "stat -c '%n %f %h %s %z' . *"), before, "{entries:?}");
        }
    }
}
