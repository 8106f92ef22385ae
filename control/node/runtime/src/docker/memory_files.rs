//! Stores a container's secrets and configs on a tmpfs below the task's directory. The container mounts them read-only.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::mount::{MntFlags, umount2};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use super::create::Binding;
use super::engine::Engine;
use crate::error::RuntimeError;
use crate::files::{create_owned, create_private_dir, mount_memory};
use crate::task::TaskFile;

/// Name of the directory that holds a task's secrets and configs. It is inside the task's directory.
const DIR: &str = "files";

/// Creates the files below `task_dir` and returns their bind mounts. Fails if they cannot be kept in memory, or if an
/// owner is not numeric.
pub fn create(task_dir: &Path, files: &[TaskFile], engine: &Engine) -> Result<Vec<Binding>, RuntimeError> {
    let dir = task_dir.join(DIR);
    create_private_dir(&dir)?;
    keep_in_memory(&dir, engine).map_err(RuntimeError::io("set up a tmpfs for secrets at", &dir))?;
    let create = |(number, file): (usize, &TaskFile)| {
        let path = dir.join(number.to_string());
        let (uid, gid) = (owner("uid", &file.target.uid)?, owner("gid", &file.target.gid)?);
        create_owned(&path, file.data.expose(), (uid, gid), file.target.mode)
            .map_err(RuntimeError::io("write", &path))?;
        Ok(Binding::new(&path, &file.target.path))
    };
    files.iter().enumerate().map(create).collect()
}

/// Unmounts the tmpfs with the task's secrets and configs, if it is mounted.
pub fn remove(task_dir: &Path) -> Result<(), RuntimeError> {
    let dir = task_dir.join(DIR);
    if is_mounted(&dir) {
        let unmounted = umount2(&dir, MntFlags::MNT_DETACH).map_err(io::Error::from);
        unmounted.map_err(RuntimeError::io("unmount", &dir))?;
    }
    Ok(())
}

/// Parses a numeric user or group ID. An empty string means root. As in Swarm, names are rejected.
fn owner(field: &'static str, text: &str) -> Result<u32, RuntimeError> {
    let refused = |_| RuntimeError::Invalid {
        field,
        reason: format!("{text:?}: the Docker runtime requires a numeric ID"),
    };
    if text.is_empty() {
        Ok(0)
    } else {
        text.parse().map_err(refused)
    }
}

/// Ensures that `dir` is on a tmpfs, normally by mounting one there.
///
/// A Docker Engine in another mount namespace would not see a new mount. In that case, mounts nothing and fails unless
/// `dir` is already on a tmpfs.
fn keep_in_memory(dir: &Path, engine: &Engine) -> io::Result<()> {
    if !engine.shares_namespace("mnt") {
        return match statfs(dir)?.filesystem_type() {
            TMPFS_MAGIC => Ok(()),
            _ => Err(io::Error::other(
                "the directory is not on a tmpfs, and meshd cannot mount one because the Docker Engine is \
                 in another mount namespace",
            )),
        };
    }
    Ok(mount_memory("mesh-files", dir, "mode=0700")?)
}

fn is_mounted(dir: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
    device(dir).is_some() && device(dir) != dir.parent().and_then(device)
}
