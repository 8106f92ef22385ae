//! Copies a directory of an image into a volume, with owners, modes, times and extended attributes.
//!
//! Symbolic links are copied and never followed. Another task may change the destination during the copy.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, Dir, FileType, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid, XattrFlags, chownat, fchmod,
    fchown, fgetxattr, flistxattr, fsetxattr, fstat, futimens, linkat, mkdirat, mknodat, openat, readlinkat,
    statat, symlinkat, utimensat,
};

use crate::live_mounts::resolve::open_beneath;

/// Maximum nesting of directories. Each level keeps three descriptors open.
const DEPTH_MAX: usize = 256;

/// Maximum size of an extended attribute's value, in bytes (xattr(7)). The same limit applies to the list of a file's
/// attribute names.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// Copies the contents of the directory `from` into the directory `to`. Devices and sockets are skipped.
pub fn copy(from: &OwnedFd, to: &OwnedFd) -> io::Result<()> {
    Copier {
        top: to,
        linked: HashMap::new(),
    }
    .directory(from, to, Path::new("."))
}

struct Copier<'a> {
    top: &'a OwnedFd,
    /// The files with several hard links that have already been copied. The key is the source file's device and inode
    /// number. The value is the path of the copy, relative to the destination root.
    linked: HashMap<(u64, u64), PathBuf>,
}

impl Copier<'_> {
    /// Copies the entries of the directory `from` into `to`. `path` is the location of `to` relative to the root of the
    /// destination.
    fn directory(&mut self, from: &OwnedFd, to: &OwnedFd, path: &Path) -> io::Result<()> {
        if path.components().count() > DEPTH_MAX {
            return Err(io::Error::other(format!(
                "directories in the image are nested more than {DEPTH_MAX} levels deep"
            )));
        }
        for entry in Dir::read_from(from)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if !matches!(name.as_bytes(), b"." | b"..") {
                self.entry(from, to, name, path.join(name))?;
            }
        }
        Ok(())
    }

    fn entry(&mut self, from: &OwnedFd, to: &OwnedFd, name: &OsStr, path: PathBuf) -> io::Result<()> {
        let stat = statat(from, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if let Some(first) = self.linked.get(&(stat.st_dev, stat.st_ino)) {
            let dir = open_beneath(self.top, first.parent().unwrap_or(first))?;
            return Ok(linkat(
                dir,
                first.file_name().unwrap_or_default(),
                to,
                name,
                AtFlags::empty(),
            )?);
        }
        let open = |at, flags| {
            openat(
                at,
                name,
                flags | OFlags::NOFOLLOW | OFlags::CLOEXEC,
                Mode::RUSR | Mode::WUSR,
            )
        };
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => {
                mkdirat(to, name, Mode::RWXU)?;
                let (source, copy) = (open(from, OFlags::DIRECTORY)?, open(to, OFlags::DIRECTORY)?);
                self.directory(&source, &copy, &path)?;
                return copy_attributes(&source, &copy);
            }
            FileType::RegularFile => {
                let mut source = File::from(open(from, OFlags::RDONLY)?);
                let mut copy = File::from(open(to, OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY)?);
                io::copy(&mut source, &mut copy)?;
                if stat.st_nlink > 1 {
                    self.linked.insert((stat.st_dev, stat.st_ino), path);
                }
                return copy_attributes(&source, &copy);
            }
            FileType::Symlink => symlinkat(readlinkat(from, name, Vec::new())?, to, name)?,
            FileType::Fifo => mknodat(to, name, FileType::Fifo, Mode::from_raw_mode(stat.st_mode), 0)?,
            _ => return Ok(()),
        }
        let (uid, gid) = (Uid::from_raw(stat.st_uid), Gid::from_raw(stat.st_gid));
        chownat(to, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(utimensat(to, name, &times(&stat), AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

/// Gives `to` the owner, mode, extended attributes and times of `from`.
pub fn copy_attributes(from: &impl AsFd, to: &impl AsFd) -> io::Result<()> {
    let stat = fstat(from)?;
    // Set the owner first, because changing it clears setuid bits and file capabilities.
    fchown(
        to,
        Some(Uid::from_raw(stat.st_uid)),
        Some(Gid::from_raw(stat.st_gid)),
    )?;
    fchmod(to, Mode::from_raw_mode(stat.st_mode))?;
    let mut names = vec![0; XATTR_BYTES_MAX];
    let length = flistxattr(from, &mut names[..]).unwrap_or(0);
    for name in names[..length]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
    {
        let mut value = vec![0; XATTR_BYTES_MAX];
        let length = fgetxattr(from, name, &mut value[..])?;
        let _unsupported = fsetxattr(to, name, &value[..length], XattrFlags::empty());
    }
    Ok(futimens(to, &times(&stat))?)
}

fn times(stat: &Stat) -> Timestamps {
    let time = |tv_sec, tv_nsec: u64| Timespec {
        tv_sec,
        tv_nsec: i64::try_from(tv_nsec).unwrap_or(0),
    };
    Timestamps {
        last_access: time(stat.st_atime, stat.st_atime_nsec),
        last_modification: time(stat.st_mtime, stat.st_mtime_nsec),
    }
}
