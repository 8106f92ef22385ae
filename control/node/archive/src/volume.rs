//! Makes exact copies of a volume's directory tree, either incrementally to another node or as a tar archive.
//!
//! A copy preserves owners, modes, modification times, hard links, symlinks, special files, extended attributes and
//! holes in sparse files. No operation accesses a file outside the tree, even if a task modifies the tree during the
//! copy or a hostile node supplies the data. All functions block and require root privileges.

mod backup;
mod digests;
mod reader;
mod records;
mod restore;
mod seal;
mod snapshot;
mod stamp;
mod survey;
mod sync;
mod writer;
mod writes;

use std::ffi::OsStr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

pub use self::backup::write_tar;
pub use self::digests::Digests;
pub use self::records::copy_changes;
pub use self::restore::read_tar;
pub use self::snapshot::{Changed, Copying, Snapshot};
pub use self::stamp::{Baseline, SETTLE_TIME};
pub use self::survey::Survey;
pub use self::sync::{apply_changes, write_changes, write_further_changes, write_signatures};

/// The extended attribute with the SELinux label. It depends on the host's policy, so it is not copied.
const SELINUX_LABEL: &[u8] = b"security.selinux";

/// The metadata of one file in a tree.
#[derive(Debug, Encode, Decode)]
struct Entry {
    /// The file's path relative to the root of the tree. The path is empty for the root directory.
    #[n(0)]
    path: ByteVec,
    #[n(1)]
    kind: EntryKind,
    /// File type and permission bits, as in `st_mode` of stat(2).
    #[n(2)]
    mode: u32,
    /// User ID and group ID.
    #[n(3)]
    owner: (u32, u32),
    /// Modification time, as seconds and nanoseconds since the Unix epoch.
    #[n(4)]
    modified: (i64, u32),
    /// Names and values of the extended attributes.
    #[n(5)]
    xattrs: Vec<(ByteVec, ByteVec)>,
}

#[derive(Debug, Encode, Decode)]
enum EntryKind {
    #[n(0)]
    Directory,
    /// A regular file with this size in bytes.
    #[n(1)]
    File(#[n(0)] u64),
    /// A symlink with this target.
    #[n(2)]
    Symlink(#[n(0)] ByteVec),
    /// A hard link to the earlier entry that has this path.
    #[n(3)]
    HardLink(#[n(0)] ByteVec),
    /// A FIFO, a socket, or a device with this device number.
    #[n(4)]
    Special(#[n(0)] u64),
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

fn as_bytes(path: &Path) -> ByteVec {
    path.as_os_str().as_bytes().to_vec().into()
}

/// Returns a `/proc/self/fd` path for the entry `name` of an open directory. It is needed because the xattr system
/// calls have no `*at` variants. No rename or symlink in the tree can redirect this path, provided that the caller does
/// not follow a symlink in the last component.
fn path_in(directory: &OwnedFd, name: &OsStr) -> PathBuf {
    Path::new("/proc/self/fd")
        .join(directory.as_raw_fd().to_string())
        .join(name)
}
