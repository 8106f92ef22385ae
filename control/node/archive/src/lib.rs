//! Packs and unpacks tar archives for copying files between a container and a user's machine.
//!
//! `meshctl cp` uses this crate on the client, and the native runtime (`mesh_runtime`) uses it on the node. Neither
//! side trusts the other: a container can replace a directory with a symlink during a copy, and an archive can contain
//! any path. Therefore:
//!
//! - All paths are resolved inside a [`Root`], which symlinks cannot escape.
//! - A symlink in the last path component is not followed, unless it must name a directory, as in `link/`.
//! - Only regular files, directories and links are copied. Devices, FIFOs and sockets are skipped.
//! - The depth of a tree costs neither stack nor file descriptors, and paths may exceed the kernel's `PATH_MAX`.
//!
//! The [`tree`] module measures and removes untrusted directory trees that tasks have written. The [`volume`] module
//! makes exact copies of such trees, and [`space`] keeps them from filling a disk. These modules exist only on Linux.
//!
//! # Examples
//!
//! ```no_run
//! use std::path::Path;
//!
//! use mesh_archive::{Ownership, Root, Unpack, pack};
//!
//! # fn main() -> std::io::Result<()> {
//! let source = Root::open(Path::new("/srv/rootfs"))?;
//! let mut archive = Vec::new();
//! pack(&source, Path::new("/etc/app"), None, &mut archive)?;
//!
//! // Creates /srv/backup/app.
//! let root = Root::open(Path::new("/srv/backup"))?;
//! let unpack = Unpack { root: &root, directory: Path::new("/"), name: None, ownership: Ownership::Caller };
//! unpack.run(archive.as_slice())?;
//! # Ok(())
//! # }
//! ```

mod pack;
mod pax;
#[cfg_attr(not(target_os = "linux"), path = "portable_root.rs")]
mod root;
#[cfg(target_os = "linux")]
pub mod space;
#[cfg(target_os = "linux")]
pub mod tree;
mod unpack;
#[cfg(target_os = "linux")]
pub mod volume;
mod walk;

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub use self::pack::pack;
pub use self::pax::pax_records;
pub use self::root::Root;
#[cfg(target_os = "linux")]
pub use self::root::{FileInfo, open_confined};
pub use self::unpack::{Ownership, Unpack};

/// Maximum length of a path in a copy, in bytes. Every entry of an archive repeats its whole path, so the size of a
/// copy grows with the square of the tree's depth.
const PATH_LENGTH_MAX: usize = 32 << 10;

/// Maximum number of characters of a path in an error message.
const SHOWN_MAX: usize = 300;

/// Fails if `path` is longer than [`PATH_LENGTH_MAX`].
fn check_length(path: &Path) -> io::Result<()> {
    if path.as_os_str().len() <= PATH_LENGTH_MAX {
        return Ok(());
    }
    let reason = format!("the path is longer than {PATH_LENGTH_MAX} bytes; move or remove the directory");
    Err(io::Error::new(io::ErrorKind::InvalidInput, reason))
}

/// Returns whether `path` can only refer to a directory, because its last component is empty, `.` or `..`.
fn is_directory_path(path: &Path) -> bool {
    matches!(
        path.as_os_str().as_bytes().rsplit(|byte| *byte == b'/').next(),
        None | Some(b"" | b"." | b"..")
    )
}

/// Prefixes an error's message with `path`, keeping its kind. Truncates a long path.
fn with_path(path: &Path, error: &io::Error) -> io::Error {
    let path = path.to_string_lossy();
    let rest = if path.chars().nth(SHOWN_MAX).is_some() {
        "..."
    } else {
        ""
    };
    io::Error::new(error.kind(), format!("{path:.SHOWN_MAX$}{rest}: {error}"))
}
