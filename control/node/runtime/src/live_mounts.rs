//! Adds mounts to a container that is already running.
//!
//! OCI runtimes have no command for this. The native and Docker runtimes use this module to replace the API socket
//! after meshd restarts. The Docker runtime also uses it to make `/etc` files writable.

pub mod resolve;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::fchdir;
use rustix::fs::{AtFlags, CWD, FileType, OFlags, statat};
use rustix::mount::{MountFlags, OpenTreeFlags, mount_remount, open_tree};

use crate::files::{create_owned, mount_memory};

/// Timeout for changing a container's mounts. It is needed because a file system in the container can hang.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a detached copy of the mount at `path` and the mounts below it. An empty `path` selects `dir` itself.
pub fn clone_mount(dir: impl AsFd, path: &Path) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    Ok(open_tree(
        dir,
        path,
        flags | OpenTreeFlags::AT_RECURSIVE | OpenTreeFlags::AT_EMPTY_PATH,
    )?)
}

/// Bind-mounts `socket` into a container, replacing the socket of an earlier daemon. `pidfd` refers to a process in
/// that container.
///
/// Each element of `targets` holds a path in the container, and a flag that is `true` for a read-only mount. This call
/// blocks.
pub fn replace_socket(targets: Vec<(PathBuf, bool)>, socket: &Path, pidfd: &OwnedFd) -> io::Result<()> {
    if targets.is_empty() {
        return Ok(());
    }
    let trees: Vec<_> = targets
        .iter()
        .map(|_| clone_mount(CWD, socket))
        .collect::<io::Result<_>>()?;
    in_container(pidfd, move |root| {
        for ((target, read_only), tree) in targets.iter().zip(trees) {
            let (Some(parent), Some(name)) = (target.parent(), target.file_name()) else {
                continue;
            };
            let is_socket =
                resolve::open(root, parent, OFlags::PATH | OFlags::DIRECTORY).is_ok_and(|parent| {
                    let found = statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW);
                    found.is_ok_and(|file| FileType::from_raw_mode(file.st_mode) == FileType::Socket)
                        && fchdir(&parent).is_ok()
                });
            if is_socket {
                // Unmount the socket that was previously bind-mounted at the target path. Ignore errors, because the
                // socket may not be a mount point. For example, the task may have created its own socket at that path.
                let _not_mounted = umount2(name, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
            }
            resolve::attach(root, &tree, target)?;
            if is_socket && *read_only {
                mount_remount(name, MountFlags::BIND | MountFlags::RDONLY, "")?;
            }
        }
        Ok(())
    })
}

/// Mounts writable files into a container whose program has not started yet. Each element of `files` is a path and its
/// content.
///
/// The files share a 1 MiB tmpfs. Writes to them count towards the memory of the writing process. This call blocks.
pub fn add_files(files: Vec<(String, String)>, pidfd: &OwnedFd) -> io::Result<()> {
    in_container(pidfd, move |root| {
        // Mount a temporary tmpfs over the container's `/dev` and create the files there. Make a detached bind mount of
        // each file, so that the file stays usable after the tmpfs is unmounted.
        let stage = Path::new("/dev");
        mount_memory("tmpfs", stage, "mode=755,size=1m,nr_inodes=16")?;
        let trees = files.iter().enumerate().map(|(number, (_, text))| {
            let source = stage.join(number.to_string());
            create_owned(&source, text.as_bytes(), (0, 0), 0o644)?;
            clone_mount(CWD, &source)
        });
        let trees: io::Result<Vec<_>> = trees.collect();
        umount2(stage, MntFlags::MNT_DETACH)?;
        files
            .iter()
            .zip(trees?)
            .try_for_each(|((path, _), tree)| resolve::attach(root, &tree, Path::new(path)))
    })
}

/// Runs `work` on a new thread in a container's mount namespace. `pidfd` refers to a process in the container. `work`
/// receives the container's root directory.
fn in_container(
    pidfd: &OwnedFd,
    work: impl FnOnce(&OwnedFd) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let pidfd = pidfd.try_clone()?;
    let (done, result) = mpsc::channel();
    thread::Builder::new()
        .name("task-mounts".to_owned())
        .spawn(move || {
            // Unshare this thread's root and working directory (`CLONE_FS`) first. setns(2) does not let a thread enter a
            // mount namespace while it shares them with other threads.
            let entered = unshare(CloneFlags::CLONE_FS).and_then(|()| setns(&pidfd, CloneFlags::CLONE_NEWNS));
            let _timed_out = done.send(
                entered
                    .map_err(io::Error::from)
                    .and_then(|()| work(&resolve::root()?)),
            );
        })?;
    result
        .recv_timeout(TIMEOUT)
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
