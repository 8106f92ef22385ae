//! File system helpers whose errors include the path.

use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use std::time::UNIX_EPOCH;

use mesh_archive::tree;
pub use mesh_archive::tree::disk_usage;
use mesh_model::time::Timestamp;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};

use crate::error::RuntimeError;

/// Creates a directory and its missing parents with mode 0700.
pub fn create_private_dir(path: &Path) -> Result<(), RuntimeError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(RuntimeError::io("create", path))
}

/// Creates a new file with the given contents, owner and mode. The umask does not apply. Fails if the file exists.
pub fn create_owned(path: &Path, bytes: &[u8], (uid, gid): (u32, u32), mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(bytes)?;
    fchown(&file, Some(uid), Some(gid))?;
    // Set the mode last, because changing the owner clears the setuid and setgid bits.
    file.set_permissions(Permissions::from_mode(mode & 0o7777))
}

/// Mounts a tmpfs called `name` at `dir`. Uses `noswap` if the kernel supports it (Linux 6.4 and later).
pub fn mount_memory(name: &str, dir: &Path, options: &str) -> nix::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let mounted = |options: &str| mount(Some(name), dir, Some("tmpfs"), flags, Some(options));
    match mounted(&format!("{options},noswap")) {
        Err(Errno::EINVAL) => mounted(options),
        other => other,
    }
}

/// Removes a file, if it exists.
pub fn remove_file(path: &Path) -> Result<(), RuntimeError> {
    if_exists(fs::remove_file(path)).map_err(RuntimeError::io("remove", path))
}

/// Removes a directory with everything in it, if it exists.
pub fn remove_dir_all(path: &Path) -> Result<(), RuntimeError> {
    if_exists(tree::remove(path)).map_err(RuntimeError::io("remove", path))
}

fn if_exists(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Returns a file's modification time, or `None` if it cannot be read.
pub fn modified_time(path: &Path) -> Option<Timestamp> {
    let time = fs::metadata(path).and_then(|found| found.modified()).ok()?;
    Some(Timestamp::ZERO + time.duration_since(UNIX_EPOCH).ok()?)
}

/// Returns 256 random bits as 64 hexadecimal digits, the format of Docker's IDs.
pub fn random_id() -> Result<String, RuntimeError> {
    let path = "/dev/urandom";
    let mut bits = [0u8; 32];
    let read = fs::File::open(path).and_then(|mut file| file.read_exact(&mut bits));
    read.map_err(RuntimeError::io("read", path))?;
    Ok(bits.map(|byte| format!("{byte:02x}")).concat())
}

/// Returns whether `path` leads to a regular file that has an execute permission bit set.
pub fn is_executable(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}
