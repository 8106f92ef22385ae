//! Creates, measures and removes directory trees. A task can make a tree arbitrarily deep, so these functions limit
//! their stack use and their number of open file descriptors.

use std::collections::HashSet;
use std::ffi::CStr;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, RenameFlags, ResolveFlags, Stat, openat, openat2,
    renameat_with, statat, unlinkat,
};
use rustix::io::Errno;

use crate::walk::{names, walk};

/// Maximum recursion depth during removal. Each level holds a directory open.
const DEPTH_MAX: usize = 16;

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Maximum number of times that [`create_shared`] tries to create a directory.
const CREATE_ATTEMPTS: usize = 16;

/// Creates a directory and its parents. Retries if another process removes an empty parent at the same time.
pub fn create_shared(dir: &Path) -> io::Result<()> {
    let mut attempts = (0..CREATE_ATTEMPTS).map(|_| fs::create_dir_all(dir));
    let lost_parent = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    attempts
        .find(|result| !result.as_ref().is_err_and(lost_parent))
        .unwrap_or(Err(io::ErrorKind::NotFound.into()))
}

/// Removes the file or directory tree at `path` without following symlinks. Fails if `path` does not exist or an entry
/// cannot be removed. Fails with `EXDEV` instead of descending into a file system that is mounted below `path`.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => {}
        removed => return removed,
    }
    let top = openat(CWD, path, DIRECTORY, Mode::empty())?;
    let mut moved = 0;
    loop {
        let before = moved;
        clear(&top, &top, 0, &mut moved)?;
        if moved == before {
            return fs::remove_dir(path);
        }
    }
}

/// Removes the contents of `dir`, which is `depth` levels below `top`, the root of the tree being removed. A directory
/// deeper than [`DEPTH_MAX`] is moved into `top` instead, so that a later call can remove it. Each such move increments
/// `moved`.
fn clear(top: &OwnedFd, dir: &OwnedFd, depth: usize, moved: &mut u64) -> Result<(), Errno> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        let removed = match unlinkat(dir, name, AtFlags::empty()) {
            Err(Errno::ISDIR) if depth == DEPTH_MAX => move_up(top, dir, name, moved),
            Err(Errno::ISDIR) => openat2(dir, name, DIRECTORY, Mode::empty(), ResolveFlags::NO_XDEV)
                .and_then(|inner| clear(top, &inner, depth + 1, moved))
                .and_then(|()| unlinkat(dir, name, AtFlags::REMOVEDIR)),
            other => other,
        };
        if removed != Err(Errno::NOENT) {
            removed?;
        }
    }
    Ok(())
}

fn move_up(top: &OwnedFd, dir: &OwnedFd, name: &CStr, moved: &mut u64) -> Result<(), Errno> {
    loop {
        *moved += 1;
        match renameat_with(dir, name, top, format!("deep-{moved}"), RenameFlags::NOREPLACE) {
            Err(Errno::EXIST) => {}
            other => return other,
        }
    }
}

/// Returns the mount points in the calling thread's mount namespace, in mount order. Fails if `/proc` is not mounted.
pub fn mount_points() -> io::Result<Vec<PathBuf>> {
    let mountinfo = fs::read("/proc/thread-self/mountinfo")?;
    let mountinfo = String::from_utf8_lossy(&mountinfo);
    Ok(mountinfo
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .map(unescape_mount_point)
        .collect())
}

/// Decodes the octal escapes that mountinfo (proc(5)) uses for spaces, tabs, newlines and backslashes.
pub fn unescape_mount_point(field: &str) -> PathBuf {
    let mut text = field.to_owned();
    for (code, plain) in [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")] {
        text = text.replace(code, plain);
    }
    PathBuf::from(text)
}

/// Returns the disk space that the files under `dir` occupy, in bytes. Entries that cannot be read are skipped.
pub fn disk_usage(dir: &Path) -> u64 {
    let mut bytes = 0;
    measure(dir, |found| {
        bytes += if is_directory(found) { 0 } else { allocated(found) }
    });
    bytes
}

/// The disk space and the inodes that deleting a directory tree would free.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Footprint {
    pub bytes: u64,
    pub inodes: u64,
}

/// Measures the tree under `dir`. Unlike [`disk_usage`], it counts directories, and counts hard links only once.
pub fn footprint(dir: &Path) -> Footprint {
    let (mut total, mut linked) = (Footprint::default(), HashSet::new());
    measure(dir, |found| {
        if is_directory(found) || found.st_nlink == 1 || linked.insert(found.st_ino) {
            total.bytes += allocated(found);
            total.inodes += 1;
        }
    });
    total
}

fn is_directory(found: &Stat) -> bool {
    FileType::from_raw_mode(found.st_mode) == FileType::Directory
}

/// Returns the disk space of a file in bytes.
fn allocated(found: &Stat) -> u64 {
    u64::try_from(found.st_blocks).unwrap_or(0) * 512
}

/// Calls `visit` for each entry under `dir` that can be read.
fn measure(dir: &Path, mut visit: impl FnMut(&Stat)) {
    let Ok(top) = openat(CWD, dir, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()) else {
        return;
    };
    // If the walk fails, the entries that it has visited still count.
    let _ = walk(&top, |parent, name, _| {
        let Ok(directory) = openat(parent, name, DIRECTORY, Mode::empty()) else {
            return Ok(None);
        };
        let mut inner = Vec::new();
        for name in names(&directory).into_iter().flatten().map_while(Result::ok) {
            let Ok(found) = statat(&directory, &name, AtFlags::SYMLINK_NOFOLLOW) else {
                continue;
            };
            visit(&found);
            inner.extend(is_directory(&found).then_some(name));
        }
        Ok(Some((directory, inner)))
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deep_directory_tree_is_removed_without_following_symlinks() {
        let dir = tempfile::tempdir_in("/dev/shm").expect("directory");
        let (tree, outside) = (dir.path().join("tree"), dir.path().join("outside"));
        for made in [&tree.join("deep-1"), &outside] {
            fs::create_dir_all(made).expect("directory");
            fs::write(made.join("file"), "x").expect("file");
        }
        std::os::unix::fs::symlink(&outside, tree.join("link")).expect("link");
        let mut deepest = openat(CWD, &tree, DIRECTORY, Mode::empty()).expect("open");
        for _ in 0..30_000 {
            rustix::fs::mkdirat(&deepest, "d", Mode::RWXU).expect("directory");
            deepest = openat(&deepest, "d", DIRECTORY, Mode::empty()).expect("open");
        }
        drop(deepest);
        assert_eq!(disk_usage(&tree), disk_usage(&outside));
        assert_eq!(footprint(&tree).inodes, 30_003);
        remove(&tree).expect("removed");
        assert!(!tree.exists() && outside.join("file").exists());
    }

    #[test]
    fn footprint_counts_hard_links_once() {
        let dir = tempfile::tempdir_in("/dev/shm").expect("directory");
        fs::create_dir(dir.path().join("inner")).expect("directory");
        fs::write(dir.path().join("file"), vec![1; 1 << 16]).expect("file");
        fs::hard_link(dir.path().join("file"), dir.path().join("inner/link")).expect("link");
        assert_eq!(
            footprint(dir.path()),
            Footprint {
                bytes: 1 << 16,
                inodes: 2
            }
        );
    }
}
