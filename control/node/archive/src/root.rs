//! Path resolution that is confined to one directory, using `openat2` with `RESOLVE_IN_ROOT`.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use minicbor::{Decode, Encode};
use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, fstat, fstatfs, openat, openat2, readlinkat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::is_directory_path;

/// The flags that open a directory only for resolving paths.
pub const LOOKUP: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Maximum number of attempts to open a path. openat2(2) fails with `EAGAIN` if a rename races with the lookup.
const ATTEMPTS: usize = 64;

/// The kernel's limit on the length of a path in bytes, including the final NUL.
const PATH_MAX: usize = 4096;

/// Maximum number of symlinks to follow in a chain. The kernel has the same limit.
const LINKS_MAX: usize = 40;

/// Magic numbers (`linux/magic.h`) of the kernel pseudo-filesystems: proc, sysfs, cgroup, cgroup2, devpts and mqueue.
/// Their files have no meaningful size, and writing to them can affect the host.
const PSEUDO_FILESYSTEMS: [u64; 6] = [0x9fa0, 0x6265_6572, 0x0027_e0eb, 0x6367_7270, 0x1cd1, 0x1980_0202];

/// A directory that acts as `/` for all paths and symlinks, as in a chroot.
#[derive(Debug)]
pub struct Root(OwnedFd, ResolveFlags);

/// The metadata of a file inside a [`Root`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct FileInfo {
    /// The last component of the path, or `/` if it has none.
    #[n(0)]
    pub name: String,
    /// Size in bytes.
    #[n(1)]
    pub size: u64,
    /// File type and permission bits, as in `st_mode` of stat(2).
    #[n(2)]
    pub mode: u32,
    /// Modification time, as seconds and nanoseconds since the Unix epoch.
    #[n(3)]
    pub modified: (i64, u32),
    /// For a symlink, the final target of the chain of links. The target does not have to exist.
    #[cbor(n(4), with = "mesh_encoding::foreign")]
    pub target: Option<PathBuf>,
}

impl FileInfo {
    pub fn is_directory(&self) -> bool {
        FileType::from_raw_mode(self.mode) == FileType::Directory
    }
}

impl Root {
    /// Opens `directory` as the root. Fails if it does not exist or is not a directory.
    pub fn open(directory: &Path) -> io::Result<Self> {
        Ok(Self(
            openat(CWD, directory, LOOKUP, Mode::empty())?,
            ResolveFlags::IN_ROOT,
        ))
    }

    /// Returns a root in which a path that leads through a symlink fails with `ELOOP`.
    #[must_use]
    pub fn without_symlinks(self) -> Self {
        Self(self.0, self.1 | ResolveFlags::NO_SYMLINKS)
    }

    /// Returns the metadata of the file at `path`. A symlink is not followed unless the path ends in a slash. Fails if
    /// the file does not exist or is on a kernel pseudo-filesystem.
    pub fn stat(&self, path: &Path) -> io::Result<FileInfo> {
        let follow = if is_directory_path(path) {
            OFlags::DIRECTORY
        } else {
            OFlags::NOFOLLOW
        };
        let file = self.at(path, OFlags::PATH | follow)?;
        reject_pseudo_filesystem(&file)?;
        let found = fstat(&file)?;
        let is_link = FileType::from_raw_mode(found.st_mode) == FileType::Symlink;
        Ok(FileInfo {
            name: path
                .file_name()
                .map_or("/".into(), |name| name.to_string_lossy().into_owned()),
            size: u64::try_from(found.st_size).unwrap_or(0),
            mode: found.st_mode,
            modified: (found.st_mtime, u32::try_from(found.st_mtime_nsec).unwrap_or(0)),
            target: is_link.then(|| self.follow(path)).transpose()?,
        })
    }

    /// Follows a chain of symlinks and returns the first path that is missing or is not a symlink. Fails with `ELOOP`
    /// after [`LINKS_MAX`] links.
    fn follow(&self, path: &Path) -> io::Result<PathBuf> {
        let mut path = Path::new("/").join(path);
        for _ in 0..LINKS_MAX {
            let link = match self.at(&path, OFlags::PATH | OFlags::NOFOLLOW) {
                Ok(link) => link,
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(path),
                Err(error) => return Err(error),
            };
            let Ok(target) = readlinkat(&link, "", Vec::new()) else {
                return Ok(path);
            };
            let target = PathBuf::from(std::ffi::OsString::from_vec(target.into_bytes()));
            path = path.parent().unwrap_or(Path::new("/")).join(target);
        }
        Err(Errno::LOOP.into())
    }

    /// Opens a directory for listing or modifying its entries. Fails if it is on a kernel pseudo-filesystem.
    pub(crate) fn directory(&self, path: &Path) -> io::Result<OwnedFd> {
        let directory = self.at(path, OFlags::RDONLY | OFlags::DIRECTORY)?;
        reject_pseudo_filesystem(&directory)?;
        Ok(directory)
    }

    fn at(&self, path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
        let path = if path.as_os_str().is_empty() {
            Path::new("/")
        } else {
            path
        };
        Ok(open_confined(&self.0, path, flags, self.1)?)
    }
}

/// Opens `path` relative to `dir` with openat2(2), with close-on-exec set. `scope` is `IN_ROOT` or `BENEATH`.
///
/// A path that is too long for the kernel is opened in parts. A symlink in a later part cannot lead out of that part.
///
/// Fails on magic links such as `/proc/PID/fd/N`, because they can point outside `dir`.
pub fn open_confined(
    dir: impl AsFd,
    path: &Path,
    flags: OFlags,
    scope: ResolveFlags,
) -> Result<OwnedFd, Errno> {
    let (mut rest, mut scope, mut reached) = (path.as_os_str().as_bytes(), scope, None::<OwnedFd>);
    loop {
        let from = reached.as_ref().map_or(dir.as_fd(), AsFd::as_fd);
        let Some(part) = rest.get(..PATH_MAX) else {
            return open_short(from, rest, flags, scope);
        };
        let end = part
            .iter()
            .rposition(|byte| *byte == b'/')
            .filter(|end| *end > 0)
            .ok_or(Errno::NAMETOOLONG)?;
        reached = Some(open_short(
            from,
            &rest[..end],
            OFlags::PATH | OFlags::DIRECTORY,
            scope,
        )?);
        rest = rest[end..]
            .iter()
            .position(|byte| *byte != b'/')
            .map_or(b".", |start| &rest[end + start..]);
        scope = scope.difference(ResolveFlags::IN_ROOT) | ResolveFlags::BENEATH;
    }
}

/// Opens the directory `path` below `top` for resolving paths. Fails if `path` leads through a symlink or out of `top`.
pub fn open_beneath(top: &OwnedFd, path: &Path) -> io::Result<OwnedFd> {
    let scope = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    Ok(open_confined(top, &Path::new(".").join(path), LOOKUP, scope)?)
}

fn open_short(
    dir: BorrowedFd<'_>,
    path: &[u8],
    flags: OFlags,
    scope: ResolveFlags,
) -> Result<OwnedFd, Errno> {
    let (path, scope) = (OsStr::from_bytes(path), scope | ResolveFlags::NO_MAGICLINKS);
    let mut attempts =
        (0..ATTEMPTS).map(|_| openat2(dir, path, flags | OFlags::CLOEXEC, Mode::empty(), scope));
    attempts
        .find(|result| !matches!(result, Err(Errno::AGAIN)))
        .unwrap_or(Err(Errno::AGAIN))
}

/// Returns whether `file` is on a kernel pseudo-filesystem such as proc or sysfs.
pub fn is_on_pseudo_filesystem(file: &OwnedFd) -> io::Result<bool> {
    let kind = u64::try_from(fstatfs(file)?.f_type).unwrap_or(0);
    Ok(PSEUDO_FILESYSTEMS.contains(&kind))
}

fn reject_pseudo_filesystem(file: &OwnedFd) -> io::Result<()> {
    if is_on_pseudo_filesystem(file)? {
        let reason = "cannot copy to or from a kernel pseudo-filesystem such as /proc or /sys; run a command in \
             the container instead";
        return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
    }
    Ok(())
}
