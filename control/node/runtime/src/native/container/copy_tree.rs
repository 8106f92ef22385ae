//! Copies what an image has at a volume's place: files, directories and links with their owners, modes and times. Links
//! are copied, never followed.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, Dir, FileType, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid, chownat, fchmod, fchown,
    fstat, futimens, linkat, mkdirat, openat, readlinkat, statat, symlinkat,
};

/// Copies everything in the directory `from` into the directory `to`, which nobody else knows.
pub fn copy(from: &impl AsFd, to: &OwnedFd) -> io::Result<()> {
    Copier { top: to, linked: HashMap::new() }.directory(from.as_fd(), to, Path::new(""))
}

struct Copier<'a> {
    top: &'a OwnedFd,
    /// Where below `top` the files with several names went, by device and inode: each takes its room once.
    linked: HashMap<(u64, u64), PathBuf>,
}

impl Copier<'_> {
    /// `to` is at `path` below the top.
    fn directory(&mut self, from: BorrowedFd<'_>, to: &OwnedFd, path: &Path) -> io::Result<()> {
        for entry in Dir::read_from(from)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if !matches!(name.as_bytes(), b"." | b"..") {
                self.entry(from, to, name, path.join(name))?;
            }
        }
        Ok(())
    }

    fn entry(&mut self, from: BorrowedFd<'_>, to: &OwnedFd, name: &OsStr, path: PathBuf) -> io::Result<()> {
        let what = statat(from, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if let Some(first) = self.linked.get(&(what.st_dev, what.st_ino)) {
            return Ok(linkat(self.top, first, to, name, AtFlags::empty())?);
        }
        let open =
            |at, flags| openat(at, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
        match FileType::from_raw_mode(what.st_mode) {
            FileType::Directory => {
                mkdirat(to, name, Mode::RWXU)?;
                let made = open(to.as_fd(), OFlags::DIRECTORY)?;
                self.directory(open(from, OFlags::DIRECTORY)?.as_fd(), &made, &path)?;
                set_attributes(&made, &what)
            }
            FileType::RegularFile => {
                let mut made = File::from(open(to.as_fd(), OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY)?);
                io::copy(&mut File::from(open(from, OFlags::RDONLY)?), &mut made)?;
                if what.st_nlink > 1 {
                    self.linked.insert((what.st_dev, what.st_ino), path);
                }
                set_attributes(&made, &what)
            }
            FileType::Symlink => {
                symlinkat(readlinkat(from, name, Vec::new())?, to, name)?;
                let (uid, gid) = (Uid::from_raw(what.st_uid), Gid::from_raw(what.st_gid));
                Ok(chownat(to, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?)
            }
            // Devices open nothing there; pipes and sockets belong to processes.
            _ => Ok(()),
        }
    }
}

/// Gives `to` the owner, mode and times of `from`.
pub fn copy_attributes(from: &impl AsFd, to: &OwnedFd) -> io::Result<()> {
    set_attributes(to, &fstat(from)?)
}

fn set_attributes(of: &impl AsFd, what: &Stat) -> io::Result<()> {
    fchown(of, Some(Uid::from_raw(what.st_uid)), Some(Gid::from_raw(what.st_gid)))?;
    fchmod(of, Mode::from_raw_mode(what.st_mode))?;
    let time = |tv_sec, tv_nsec: u64| Timespec { tv_sec, tv_nsec: i64::try_from(tv_nsec).unwrap_or(0) };
    let times = Timestamps {
        last_access: time(what.st_atime, what.st_atime_nsec),
        last_modification: time(what.st_mtime, what.st_mtime_nsec),
    };
    Ok(futimens(of, &times)?)
}
