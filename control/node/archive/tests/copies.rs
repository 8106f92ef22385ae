//! Tests of packing and unpacking, including malicious archives and concurrent file system changes.
#![allow(clippy::unwrap_used, reason = "a panic in a helper should fail the test")]

#[path = "copies/deep.rs"]
mod deep;
#[path = "copies/increments.rs"]
mod increments;
#[path = "copies/volumes.rs"]
mod volumes;

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use mesh_archive::{Ownership, Root, Unpack, pack};
use rustix::fs::{AtFlags, CWD, FileType, Mode, RenameFlags, mknodat, renameat_with, statat};
use tar::{Builder, EntryType, Header};
use tempfile::TempDir;

fn packed(root: &Path, path: &str, name: Option<&str>) -> io::Result<Vec<u8>> {
    let mut archive = Vec::new();
    pack(
        &Root::open(root)?,
        Path::new(path),
        name.map(OsStr::new),
        &mut archive,
    )?;
    Ok(archive)
}

fn unpacked(archive: &[u8], root: &Path, directory: &str, name: Option<&str>) -> io::Result<()> {
    let (root, directory, name) = (&Root::open(root)?, Path::new(directory), name.map(OsStr::new));
    Unpack {
        root,
        directory,
        name,
        ownership: Ownership::Caller,
    }
    .run(archive)
}

fn names(archive: &[u8]) -> Vec<String> {
    let mut archive = tar::Archive::new(archive);
    let entries = archive.entries().unwrap();
    let mut names: Vec<_> = entries
        .map(|entry| entry.unwrap().path().unwrap().to_str().unwrap().to_owned())
        .collect();
    names.sort_unstable();
    names
}

/// Builds an archive with one entry, bypassing the `tar` crate's path validation.
fn archive(path: &str, kind: EntryType, target: &str, content: &[u8]) -> Vec<u8> {
    let mut header = Header::new_gnu();
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
    header.set_entry_type(kind);
    header.set_mode(0o4755);
    header.set_size(content.len() as u64);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1);
    header.set_cksum();
    let mut builder = Builder::new(Vec::new());
    builder.append(&header, content).unwrap();
    builder.into_inner().unwrap()
}

fn mode(path: &Path) -> u32 {
    fs::symlink_metadata(path).unwrap().permissions().mode() & 0o7777
}

#[test]
fn unpack_cannot_write_outside_root() {
    let dir = TempDir::new().unwrap();
    let (inside, outside) = (dir.path().join("in"), dir.path().join("out"));
    fs::create_dir_all(&inside).unwrap();
    fs::create_dir_all(&outside).unwrap();
    fs::write(outside.join("kept"), "kept").unwrap();
    let out = outside.to_str().unwrap();

    let error = unpacked(
        &archive("../out/a", EntryType::Regular, "", b"x"),
        &inside,
        "/",
        None,
    )
    .unwrap_err();
    assert!(error.to_string().contains("must not contain `..`"), "{error}");
    unpacked(&archive("/abs", EntryType::Regular, "", b"x"), &inside, "/", None).unwrap();
    assert!(inside.join("abs").is_file());
    for (name, target) in [("up", "../out"), ("over", out)] {
        unpacked(
            &archive(name, EntryType::Symlink, target, b""),
            &inside,
            "/",
            None,
        )
        .unwrap();
        let through = archive(&format!("{name}/kept"), EntryType::Regular, "", b"changed");
        assert!(unpacked(&through, &inside, "/", None).is_err(), "{name}");
        unpacked(&archive(name, EntryType::Regular, "", b"x"), &inside, "/", None)
            .expect("the link is replaced");
    }
    assert!(
        unpacked(
            &archive("hard", EntryType::Link, "../out/kept", b""),
            &inside,
            "/",
            None
        )
        .is_err()
    );
    unpacked(&archive("device", EntryType::Char, "", b""), &inside, "/", None).unwrap();
    assert!(!inside.join("device").exists(), "device entries are skipped");
    assert_eq!(fs::read_to_string(outside.join("kept")).unwrap(), "kept");
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);
}

#[test]
fn unpacking_cannot_replace_file_with_directory_or_directory_with_file() {
    let dir = TempDir::new().unwrap();
    fs::create_dir_all(dir.path().join("directory/full")).unwrap();
    fs::write(dir.path().join("file"), "x").unwrap();
    let error = unpacked(
        &archive("directory", EntryType::Regular, "", b"x"),
        dir.path(),
        "/",
        None,
    );
    assert_eq!(
        error.unwrap_err().to_string(),
        "directory: cannot overwrite directory with non-directory"
    );
    let error = unpacked(
        &archive("file", EntryType::Directory, "", b""),
        dir.path(),
        "/",
        None,
    );
    assert_eq!(
        error.unwrap_err().to_string(),
        "file: cannot overwrite non-directory with directory"
    );
}

#[test]
fn stat_resolves_symlinks_inside_root() {
    let dir = TempDir::new().unwrap();
    fs::create_dir_all(dir.path().join("run/app")).unwrap();
    fs::create_dir_all(dir.path().join("var")).unwrap();
    fs::write(dir.path().join("run/app/log"), "12345").unwrap();
    for (target, link) in [
        ("/run", "var/run"),
        ("../run/app", "var/app"),
        ("app", "run/again"),
        ("loop", "loop"),
    ] {
        symlink(target, dir.path().join(link)).unwrap();
    }
    let root = Root::open(dir.path()).unwrap();
    let stat = |path: &str| root.stat(Path::new(path));
    let log = stat("/var/run/again/log").unwrap();
    assert_eq!((log.name.as_str(), log.size, log.target), ("log", 5, None));
    let target = stat("/var/run/again").unwrap().target.unwrap();
    assert_eq!(stat(target.to_str().unwrap()).unwrap(), stat("/run/app").unwrap());
    assert!(
        stat("/var/run/again/").unwrap().is_directory(),
        "a trailing slash follows the symlink"
    );
    assert!(stat("/loop").is_err());
    assert_eq!(stat("/none").unwrap_err().kind(), io::ErrorKind::NotFound);
    assert_eq!(stat("/").unwrap().name, "/");
}

#[test]
fn copying_to_or_from_proc_is_rejected() {
    let error = packed(Path::new("/"), "/proc/self/environ", None).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::Unsupported);
    assert!(
        unpacked(
            &archive("x", EntryType::Regular, "", b"x"),
            Path::new("/"),
            "/proc",
            None
        )
        .is_err()
    );
}

/// While the test copies files, another thread repeatedly swaps a directory and a symlink. The symlink points outside
/// the root.
#[test]
fn symlink_swap_race_cannot_escape_root() {
    let dir = TempDir::new().unwrap();
    let (inside, outside) = (dir.path().join("in"), dir.path().join("out"));
    for directory in [inside.join("a/b"), outside.join("b")] {
        fs::create_dir_all(directory).unwrap();
    }
    fs::write(inside.join("a/b/file"), "own").unwrap();
    fs::write(outside.join("b/file"), "foreign").unwrap();
    symlink(&outside, inside.join("link")).unwrap();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                renameat_with(
                    CWD,
                    inside.join("a"),
                    CWD,
                    inside.join("link"),
                    RenameFlags::EXCHANGE,
                )
                .unwrap();
            }
        });
        let written = archive("b/new", EntryType::Regular, "", b"x");
        let (mut read, mut wrote, mut leaked) = (0, 0, false);
        for _ in 0..3000 {
            if let Ok(archive) = packed(&inside, "/a/b", None) {
                leaked |= archive.windows(7).any(|window| window == b"foreign");
                read += 1;
            }
            wrote += usize::from(unpacked(&written, &inside, "/a", None).is_ok());
        }
        // Stop the thread that swaps the symlink before asserting. If an assertion panicked first, `thread::scope`
        // would wait for that thread forever.
        stop.store(true, Ordering::Relaxed);
        assert!(!leaked, "a file outside the root was read");
        assert!(read > 0 && wrote > 0, "{read} read, {wrote} written");
    });
    assert!(statat(CWD, outside.join("b/new"), AtFlags::SYMLINK_NOFOLLOW).is_err());
}

/// Tests that need root because they write into a read-only directory.
mod needs_root {
    use super::*;

    #[test]
    fn pack_and_unpack_preserve_contents_links_and_modes() {
        let (from, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let long = "n".repeat(120);
        let tree = from.path().join("etc/app");
        fs::create_dir_all(tree.join("closed")).unwrap();
        fs::write(tree.join("closed").join(&long), "deep").unwrap();
        fs::write(tree.join("run"), "program").unwrap();
        fs::set_permissions(tree.join("run"), Permissions::from_mode(0o4755)).unwrap();
        fs::set_permissions(tree.join("closed"), Permissions::from_mode(0o555)).unwrap();
        symlink("/etc/passwd", tree.join("link")).unwrap();
        mknodat(CWD, tree.join("pipe"), FileType::Fifo, Mode::RWXU, 0).unwrap();

        let archive = packed(from.path(), "/etc/app", None).unwrap();
        let inside = format!("app/closed/{long}");
        assert_eq!(
            names(&archive),
            ["app/", "app/closed/", &inside, "app/link", "app/run"]
        );
        assert_eq!(
            names(&packed(from.path(), "/etc/app/run", Some("x")).unwrap()),
            ["x"]
        );
        assert_eq!(
            names(&packed(from.path(), "etc/app/closed/.", None).unwrap()),
            ["./", long.as_str()]
        );

        unpacked(&archive, to.path(), "/", Some("copy")).unwrap();
        let copy = to.path().join("copy");
        assert_eq!(
            fs::read_to_string(copy.join("closed").join(&long)).unwrap(),
            "deep"
        );
        assert_eq!(
            fs::read_link(copy.join("link")).unwrap(),
            Path::new("/etc/passwd")
        );
        assert_eq!(
            (mode(&copy.join("closed")), mode(&copy.join("run"))),
            (0o555, 0o755),
            "permissions are preserved, except for the setuid bit"
        );
        unpacked(&archive, to.path(), "/", Some("copy")).expect("unpack over the existing files");
        let error = unpacked(&archive, to.path(), "/copy/run", None).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotADirectory);
        let error = unpacked(&archive, to.path(), "/none", None).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}

#[test]
fn truncated_archive_keeps_old_file_and_leaves_no_new_one() {
    let target = TempDir::new().unwrap();
    fs::write(target.path().join("old"), "precious").unwrap();
    for name in ["old", "new"] {
        let whole = archive(name, EntryType::Regular, "", &[b'x'; 2000]);
        let error = unpacked(&whole[..1500], target.path(), "/", None).unwrap_err();
        assert!(error.to_string().contains("is truncated"), "{error}");
    }
    assert_eq!(fs::read(target.path().join("old")).unwrap(), b"precious");
    assert_eq!(fs::read_dir(target.path()).unwrap().count(), 1);
}
