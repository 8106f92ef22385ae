//! Files that a task has in memory alone: its own `/etc/hosts` and the like, and its secrets and configs. Each lies on
//! a small file system that counts to the task, and is mounted at its place.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::mount::{MntFlags, umount2};

use super::place::{self, Kind};
use super::{SetupError, step, task_step, user};
use crate::files::{create_owned, mount_memory};
use crate::syscalls;
use crate::task::TaskFile;

/// What their file system covers while they are written. Nothing is made there: it may be the node's own.
const SOURCE: &str = "/dev";

/// Bytes of a page, in which a file system in memory counts.
const PAGE: usize = 4096;

/// A file in the making.
struct MemoryFile<'a> {
    path: &'a str,
    data: &'a [u8],
    owner: (u32, u32),
    mode: u32,
}

impl<'a> MemoryFile<'a> {
    fn of(file: &'a TaskFile) -> Result<Self, SetupError> {
        let target = &file.target;
        let owner = user::owner(&target.uid, &target.gid)?;
        Ok(Self { path: &target.path, data: file.data.expose(), owner, mode: target.mode })
    }
}

/// Gives the task files of `/etc` of its own, by name; it may write to them unless its root is read-only.
pub fn place_etc(files: &[(String, String)], read_only: bool) -> Result<(), SetupError> {
    let files = files.iter().map(|(path, text)| MemoryFile {
        path,
        data: text.as_bytes(),
        owner: (0, 0),
        mode: 0o644,
    });
    place(&files.collect::<Vec<_>>(), "mode=755,size=1m,nr_inodes=16", read_only)
}

/// Gives the task its secrets and configs, which it cannot change and which are never written to a disk.
pub fn place_contents(files: &[TaskFile]) -> Result<(), SetupError> {
    if files.is_empty() {
        return Ok(());
    }
    let made: Result<Vec<_>, _> = files.iter().map(MemoryFile::of).collect();
    let pages: usize = files.iter().map(|file| file.data.len().div_ceil(PAGE) + 1).sum();
    let options = format!("mode=700,size={},nr_inodes={}", (pages + 1) * PAGE, files.len() + 2);
    place(&made?, &options, true)
}

fn place(files: &[MemoryFile<'_>], options: &str, read_only: bool) -> Result<(), SetupError> {
    mount_memory("tmpfs", Path::new(SOURCE), options).map_err(step("mount files in memory"))?;
    let written = files.iter().enumerate().map(|(number, file)| write(file, number, read_only));
    let trees: Vec<OwnedFd> = written.collect::<Result<_, _>>()?;
    // The files stay in their own mounts.
    umount2(SOURCE, MntFlags::MNT_DETACH).map_err(step("hide the source of files"))?;
    let root = place::root().map_err(step("open the root file system"))?;
    files.iter().zip(trees).try_for_each(|(MemoryFile { path, .. }, tree)| {
        place::attach(&root, &tree, Path::new(path), Kind::File).map_err(task_step(format!("mount {path}")))
    })
}

/// Gives a detached mount of the file.
fn write(file: &MemoryFile<'_>, number: usize, read_only: bool) -> Result<OwnedFd, SetupError> {
    let (path, source) = (file.path, Path::new(SOURCE).join(number.to_string()));
    create_owned(&source, file.data, file.owner, file.mode).map_err(step(format!("write {path}")))?;
    let tree = syscalls::clone_mount(&source).map_err(step(format!("mount {path}")))?;
    if read_only {
        syscalls::restrict_mount(tree.as_fd(), true).map_err(step(format!("make {path} read-only")))?;
    }
    Ok(tree)
}
