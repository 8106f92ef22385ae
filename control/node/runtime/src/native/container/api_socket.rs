//! The socket of the node's API in tasks that run. Each daemon listens on a socket of its own; what a task has mounted is
//! that of the daemon that started it, until it gets the new one here.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, umount2};
use nix::unistd::fchdir;
use rustix::fs::{AtFlags, FileType, OFlags, statat};

use super::inside;
use super::place::{self, Kind};
use crate::native::mounts::{TaskMount, TaskSource};
use crate::syscalls;

/// Mounts the API's `socket` wherever the running task behind `pidfd` has that of an earlier daemon. Blocking.
pub fn renew(mounts: &[TaskMount], socket: &Path, pidfd: &OwnedFd) -> io::Result<()> {
    let of_api = mounts.iter().filter(|mount| matches!(mount.source, TaskSource::ApiSocket(_)));
    let renewed = of_api.map(|mount| {
        let tree = syscalls::clone_mount(socket)?;
        syscalls::restrict_mount(tree.as_fd(), mount.read_only)?;
        Ok((mount.target.clone(), tree))
    });
    let renewed = renewed.collect::<io::Result<Vec<_>>>()?;
    if renewed.is_empty() {
        return Ok(());
    }
    inside::run(pidfd, move || replace(&renewed))
}

/// Puts the mounts to their places in the task's file system, where the calling thread is.
fn replace(mounts: &[(PathBuf, OwnedFd)]) -> io::Result<()> {
    let root = place::root()?;
    mounts.iter().try_for_each(|(target, tree)| {
        unmount_socket(&root, target)?;
        place::attach(&root, tree, target, Kind::File)
    })
}

/// Unmounts the socket at this place, if there is one. By its directory, so that no link of the task leads elsewhere.
fn unmount_socket(root: &OwnedFd, target: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (target.parent(), target.file_name()) else { return Ok(()) };
    let Ok(parent) = place::open(root, parent, OFlags::PATH | OFlags::DIRECTORY) else { return Ok(()) };
    let is_socket = statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)
        .is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::Socket);
    if is_socket {
        fchdir(&parent)?;
        // One that the task has made itself is no mount.
        let _not_mounted = umount2(name, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
    }
    Ok(())
}
