//! Replaces `root.rs` on systems without openat2(2), such as macOS. It provides only what `meshctl cp` needs.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Component, Path};

use rustix::fs::{CWD, Mode, OFlags, openat};
use rustix::io::Errno;

/// The flags that open a directory for resolving paths. `O_PATH` exists only on Linux.
pub const LOOKUP: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// A directory that acts as `/` for all paths. Unless it is the real `/`, a path that leads through a symlink or
/// contains `..` fails, because the kernel cannot confine the lookup.
#[derive(Debug)]
pub struct Root {
    directory: OwnedFd,
    follows_symlinks: bool,
}

impl Root {
    /// Opens `directory` as the root. Fails if it does not exist or is not a directory.
    pub fn open(directory: &Path) -> io::Result<Self> {
        let follows_symlinks = directory == Path::new("/");
        Ok(Self {
            directory: openat(CWD, directory, LOOKUP, Mode::empty())?,
            follows_symlinks,
        })
    }

    /// Returns a root in which a path that leads through a symlink fails.
    #[must_use]
    pub fn without_symlinks(self) -> Self {
        Self {
            follows_symlinks: false,
            ..self
        }
    }

    /// Opens a directory for listing or modifying its entries.
    pub(crate) fn directory(&self, path: &Path) -> io::Result<OwnedFd> {
        if self.follows_symlinks {
            return Ok(openat(CWD, Path::new("/").join(path), LOOKUP, Mode::empty())?);
        }
        open_beneath(&self.directory, path)
    }
}

/// Opens the directory `path` below `top`, one component at a time. Fails if a component is a symlink or `..`.
pub fn open_beneath(top: &OwnedFd, path: &Path) -> io::Result<OwnedFd> {
    path.components()
        .try_fold(top.try_clone()?, |parent, part| match part {
            Component::Normal(name) => Ok(openat(parent, name, LOOKUP | OFlags::NOFOLLOW, Mode::empty())?),
            Component::ParentDir => Err(Errno::XDEV.into()),
            _ => Ok(parent),
        })
}

/// Returns `false`, because only Linux has the pseudo-filesystems that a copy must skip.
#[expect(clippy::unnecessary_wraps, reason = "the function in `root.rs` can fail")]
pub fn is_on_pseudo_filesystem(_: &OwnedFd) -> io::Result<bool> {
    Ok(false)
}
