//! Files and directories in and out of tar archives, for copies between a task and somebody's machine.
//!
//! Neither end trusts the other. The owner of a file system may put a link in the place of a directory while it is read or
//! written, and an archive may name whatever it likes. So everything happens below a [`Root`] that no link leads out of, a
//! last part of a path is never followed, and only files, directories and links are copied: no device, pipe or socket.
//!
//! [`tree`] measures and removes what a task has written, with as little trust.

mod pack;
mod root;
pub mod tree;
mod unpack;

pub use self::pack::pack;
pub use self::root::{FileInfo, Root};
pub use self::unpack::{Ownership, Unpack};

/// Directories inside of one another that are read or written; each is open meanwhile.
const DEPTH_MAX: usize = 400;

/// An error with the file that it is about.
fn about(path: &std::path::Path, error: &std::io::Error) -> std::io::Error {
    std::io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
