//! Checks the kernel's features and mounts the dataplane's BPF file system.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use aya::programs::{ProgramError, SchedClassifier, TcAttachType};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statfs::{BPF_FS_MAGIC, statfs};
use nix::sys::utsname::uname;
use procfs::{Current, Meminfo};

/// Error from checking or preparing the host.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// The kernel does not support TCX.
    #[error(
        "Linux {found} is too old: it lacks TCX links; boot a kernel that has them, such as Linux 6.6 or newer"
    )]
    KernelTooOld {
        /// Kernel release, as printed by `uname -r`.
        found: String,
    },
    /// The BPF file system could not be mounted.
    #[error("cannot mount a BPF file system at {path}: {source} (requires root with CAP_SYS_ADMIN)")]
    Bpffs { path: PathBuf, source: io::Error },
    /// An operation on one of the dataplane's files or directories failed.
    #[error("cannot {action} {path}: {source}{}", hint(source))]
    File {
        /// Operation that failed, such as `create`, `read` or `remove`.
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

fn hint(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::PermissionDenied {
        " (requires root)"
    } else {
        ""
    }
}

impl HostError {
    pub(crate) fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { action, path, source }
    }
}

/// Fails if the running kernel does not support TCX links (kernel commit e420bed02507), which are the newest feature
/// that the dataplane requires. Without root, the check is inconclusive and succeeds.
pub fn check_kernel() -> Result<(), HostError> {
    match SchedClassifier::query_tcx(c"lo", TcAttachType::Ingress) {
        Err(error) if is_unknown_attach_type(&error) => {
            let release = uname().map(|name| name.release().to_string_lossy().into_owned());
            Err(HostError::KernelTooOld {
                found: release.unwrap_or_default(),
            })
        }
        _ => Ok(()),
    }
}

fn is_unknown_attach_type(error: &ProgramError) -> bool {
    matches!(error, ProgramError::SyscallError(failed) if failed.io_error.raw_os_error() == Some(Errno::EINVAL as i32))
}

/// Mounts a BPF file system at `path` unless the path is already on one.
pub fn mount_bpffs(path: &Path) -> Result<(), HostError> {
    fs::create_dir_all(path).map_err(HostError::file("create", path))?;
    if is_bpffs(path) {
        return Ok(());
    }
    mount(
        Some("bpf"),
        path,
        Some("bpf"),
        MsFlags::empty(),
        Some("mode=0700"),
    )
    .map_err(|errno| HostError::Bpffs {
        path: path.to_owned(),
        source: errno.into(),
    })
}

/// Unmounts the BPF file system at `path`, which releases its pins, and removes the directory.
pub fn unmount_bpffs(path: &Path) -> Result<(), HostError> {
    if is_bpffs(path) {
        umount2(path, MntFlags::MNT_DETACH)
            .map_err(|errno| HostError::file("unmount", path)(errno.into()))?;
    }
    remove_dir(path)
}

/// Removes an empty directory. A missing directory is not an error.
pub fn remove_dir(path: &Path) -> Result<(), HostError> {
    match fs::remove_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(HostError::file("remove", path)(error)),
        _ => Ok(()),
    }
}

fn is_bpffs(path: &Path) -> bool {
    statfs(path).is_ok_and(|found| found.filesystem_type() == BPF_FS_MAGIC)
}

/// Returns the machine's total memory in bytes, or 512 MiB if `/proc/meminfo` is unreadable.
pub fn memory() -> u64 {
    const ASSUMED: u64 = 512 << 20;
    Meminfo::current().map_or(ASSUMED, |memory| memory.mem_total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_einval_from_tcx_query_means_old_kernel() {
        let failed = |errno: Errno| {
            aya::sys::SyscallError {
                call: "bpf_prog_query",
                io_error: errno.into(),
            }
            .into()
        };
        assert!(is_unknown_attach_type(&failed(Errno::EINVAL)));
        assert!(!is_unknown_attach_type(&failed(Errno::EPERM)));
    }

    #[test]
    fn total_memory_is_plausible() {
        assert!(memory() > 16 << 20);
    }
}
