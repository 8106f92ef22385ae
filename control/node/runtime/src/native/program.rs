//! The daemon's own program as its shims run it. Tasks come by it: a command such as `/proc/self/exe`, or an init, is this
//! very file, which root in a task could overwrite once nobody runs it (as with runc, CVE-2019-5736).

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use crate::error::RuntimeError;
use crate::syscalls;

/// A program behind a mount that nobody can write through, in no mount namespace.
#[derive(Debug)]
pub struct GuardedProgram {
    path: PathBuf,
    /// Keeps the mount.
    _mount: OwnedFd,
}

impl GuardedProgram {
    /// Guards the program at `path`. Blocking.
    pub fn open(path: &Path) -> Result<Self, RuntimeError> {
        let guarded = syscalls::clone_mount(path).and_then(|mount| {
            syscalls::restrict_mount(mount.as_fd(), true)?;
            Ok(mount)
        });
        let mount = guarded.map_err(RuntimeError::io("guard", path))?;
        Ok(Self { path: format!("/proc/self/fd/{}", mount.as_raw_fd()).into(), _mount: mount })
    }

    /// Where children of this process find it, for as long as `self` lives.
    pub fn path(&self) -> &Path {
        &self.path
    }
}
