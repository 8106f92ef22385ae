//! Packs and unpacks tar archives for copying files between a container and a user's machine.
//!
//! `meshctl cp` uses this crate on the client, and the native runtime (`mesh_runtime`) uses it on the node. Neither
//! side trusts the other: a container can replace a directory with a symlink during a copy, and an archive can contain
//! any path. Therefore:
//!
//! - All paths are resolved inside a [`Root`], which symlinks cannot escape.
//! - A symlink in the last path component is not followed, unless it must name a directory, as in `link/`.
//! - Only regular files, directories and links are copied. Devices, FIFOs and sockets are skipped.
//!
//! The [`tree`] module measures and removes untrusted directory trees that tasks have written. The [`volume`] module
//! makes exact copies of such trees.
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
mod root;
pub mod tree;
mod unpack;
pub mod volume;

pub use self::pack::pack;
pub use self::pax::pax_records;
pub use self::root::{FileInfo, Root, open_confined};
pub use self::unpack::{Ownership, Unpack};

/// Maximum directory depth when packing or unpacking. Each level holds a file descriptor open.
const DEPTH_MAX: usize = 400;

/// Prefixes an error's message with `path`, keeping its kind.
fn with_path(path: &std::path::Path, error: &std::io::Error) -> std::io::Error {
    std::io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
