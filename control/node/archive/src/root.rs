//! A file system from which no path and no link leads out.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, fstat, fstatfs, openat, openat2, readlinkat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// How often a path is tried while others rename what is on it (openat2(2), EAGAIN).
const ATTEMPTS: usize = 64;

/// Links to links that are followed, as many as the kernel does.
const LINKS_MAX: usize = 40;

/// File systems of the kernel's, by their magic numbers (`linux/magic.h`): proc, sysfs, both versions of cgroups, devpts
/// and message queues. What is there has no size, or acts on the machine when it is written.
const KERNELS: [u64; 6] = [0x9fa0, 0x6265_6572, 0x0027_e0eb, 0x6367_7270, 0x1cd1, 0x1980_0202];

/// The directory that is `/` to every path and every link.
#[derive(Debug)]
pub struct Root(OwnedFd);

/// What is at a path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileInfo {
    /// Its name; `/` of the root.
    pub name: String,
    /// Bytes.
    pub size: u64,
    /// Type and permissions, as stat(2) has them.
    pub mode: u32,
    /// When it was changed: seconds since 1970, and nanoseconds.
    pub modified: (i64, u32),
    /// Where a link leads in the end, as far as that exists.
    pub target: Option<PathBuf>,
}

impl FileInfo {
    /// Whether it is a directory.
    pub fn is_directory(&self) -> bool {
        FileType::from_raw_mode(self.mode) == FileType::Directory
    }
}

impl Root {
    /// Takes a directory for the root.
    pub fn open(directory: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(Self(openat(CWD, directory, flags, Mode::empty())?))
    }

    /// Looks at what is at a path. A link is looked at itself, unless the path ends with a slash. The kernel's own files
    /// are refused.
    pub fn look(&self, path: &Path) -> io::Result<FileInfo> {
        let follow = if is_directory_path(path) { OFlags::DIRECTORY } else { OFlags::NOFOLLOW };
        let file = self.at(path, OFlags::PATH | follow)?;
        refuse_kernels(&file)?;
        let found = fstat(&file)?;
        let is_link = FileType::from_raw_mode(found.st_mode) == FileType::Symlink;
        Ok(FileInfo {
            name: path.file_name().map_or("/".into(), |name| name.to_string_lossy().into_owned()),
            size: u64::try_from(found.st_size).unwrap_or(0),
            mode: found.st_mode,
            modified: (found.st_mtime, u32::try_from(found.st_mtime_nsec).unwrap_or(0)),
            target: is_link.then(|| self.follow(path)).transpose()?,
        })
    }

    /// The end of a chain of links.
    fn follow(&self, path: &Path) -> io::Result<PathBuf> {
        let mut path = Path::new("/").join(path);
        for _ in 0..LINKS_MAX {
            let link = match self.at(&path, OFlags::PATH | OFlags::NOFOLLOW) {
                Ok(link) => link,
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(path),
                Err(error) => return Err(error),
            };
            let Ok(target) = readlinkat(&link, "", Vec::new()) else { return Ok(path) };
            let target = PathBuf::from(std::ffi::OsString::from_vec(target.into_bytes()));
            path = path.parent().unwrap_or(Path::new("/")).join(target);
        }
        Err(Errno::LOOP.into())
    }

    /// Opens a directory to read or change it; the kernel's own are refused.
    pub(crate) fn directory(&self, path: &Path) -> io::Result<OwnedFd> {
        let directory = self.at(path, OFlags::RDONLY | OFlags::DIRECTORY)?;
        refuse_kernels(&directory)?;
        Ok(directory)
    }

    fn at(&self, path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
        let path = if path.as_os_str().is_empty() { Path::new("/") } else { path };
        // None of the links in /proc that lead to what a process has open.
        let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        for _ in 0..ATTEMPTS {
            match openat2(&self.0, path, flags | OFlags::CLOEXEC, Mode::empty(), inside) {
                Err(Errno::AGAIN) => {}
                other => return Ok(other?),
            }
        }
        Err(Errno::AGAIN.into())
    }
}

/// Whether a file is one of the kernel's own.
pub fn is_kernels(file: &OwnedFd) -> io::Result<bool> {
    let kind = u64::try_from(fstatfs(file)?.f_type).unwrap_or(0);
    Ok(KERNELS.contains(&kind))
}

fn refuse_kernels(file: &OwnedFd) -> io::Result<()> {
    if is_kernels(file)? {
        let reason = "the kernel makes up what is there: read it with a command in the container";
        return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
    }
    Ok(())
}

/// Whether a path can only mean a directory: it ends with `/`, `.` or `..`.
pub fn is_directory_path(path: &Path) -> bool {
    matches!(path.as_os_str().as_bytes().rsplit(|byte| *byte == b'/').next(), None | Some(b"" | b"." | b".."))
}
