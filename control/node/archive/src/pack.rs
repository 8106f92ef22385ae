//! Creates tar archives.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, fstat, openat, readlinkat, statat};
use rustix::io::Errno;
use tar::{Builder, EntryType, Header};

use crate::root::{is_directory_path, is_on_pseudo_filesystem};
use crate::{DEPTH_MAX, Root, with_path};

/// Size of the output buffer in bytes.
const BUFFER_SIZE: usize = 64 << 10;

/// Writes the file, symlink or directory tree at `path` to `to` as a tar archive.
///
/// `name` is the name of the top-level entry. It defaults to the last component of `path`, or to `.` if `path` ends in
/// `/.`. Memory use and the number of open files are bounded regardless of the tree's size.
///
/// Fails on I/O errors, if `path` is a special file or is inside a kernel pseudo-filesystem, or if the tree is too
/// deep. The mount point of a pseudo-filesystem is packed as an empty directory.
pub fn pack(root: &Root, path: &Path, name: Option<&OsStr>, to: impl Write) -> io::Result<()> {
    let mut packer = Packer(Builder::new(BufWriter::with_capacity(BUFFER_SIZE, to)));
    let own = if path.as_os_str().as_bytes().ends_with(b"/.") { None } else { path.file_name() };
    let name = PathBuf::from(name.or(own).unwrap_or(OsStr::new(".")));
    match path.file_name().filter(|_| !is_directory_path(path)) {
        None => packer.directory(&root.directory(path)?, &name, 0)?,
        Some(file) => {
            let parent = root.directory(path.parent().unwrap_or(Path::new("/")))?;
            if !packer.add(&parent, file, &name, 0)? {
                let reason = "not a regular file, directory or symbolic link";
                return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
            }
        }
    }
    packer.0.into_inner()?.flush()
}

struct Packer<W: Write>(Builder<W>);

impl<W: Write> Packer<W> {
    /// Appends the entry `file` of the directory `parent` to the archive as `name`. Returns `false` if it is a special
    /// file, which is skipped.
    fn add(&mut self, parent: &OwnedFd, file: &OsStr, name: &Path, depth: usize) -> io::Result<bool> {
        let found = statat(parent, file, AtFlags::SYMLINK_NOFOLLOW)?;
        // The file may have been replaced since the `statat` call. These flags ensure that opening it does not follow a
        // symlink, block on a FIFO or acquire a controlling terminal.
        let open = |flags| {
            let safe_flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
            openat(parent, file, flags | safe_flags, Mode::empty())
        };
        match FileType::from_raw_mode(found.st_mode) {
            FileType::Directory => {
                self.directory(&open(OFlags::RDONLY | OFlags::DIRECTORY)?, name, depth + 1)?;
            }
            FileType::RegularFile => return self.file(open(OFlags::RDONLY)?.into(), name),
            FileType::Symlink => {
                let target = readlinkat(parent, file, Vec::new())?;
                let target = PathBuf::from(std::ffi::OsString::from_vec(target.into_bytes()));
                self.0.append_link(&mut header(&found, EntryType::Symlink), name, target)?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn directory(&mut self, directory: &OwnedFd, name: &Path, depth: usize) -> io::Result<()> {
        if depth > DEPTH_MAX {
            let reason = format!("{}: more than {DEPTH_MAX} directories deep", name.display());
            return Err(io::Error::other(reason));
        }
        // `join("")` appends the trailing slash that tar uses in the names of directories.
        self.0.append_data(
            &mut header(&fstat(directory)?, EntryType::Directory),
            name.join(""),
            io::empty(),
        )?;
        if is_on_pseudo_filesystem(directory)? {
            return Ok(());
        }
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let file = OsStr::from_bytes(entry.file_name().to_bytes());
            if matches!(file.as_bytes(), b"." | b"..") {
                continue;
            }
            let inside = if name == Path::new(".") { PathBuf::from(file) } else { name.join(file) };
            match self.add(directory, file, &inside, depth) {
                Err(error) if is_gone(&error) => {}
                Err(error) if error.raw_os_error().is_some() => return Err(with_path(&inside, &error)),
                other => drop(other?),
            }
        }
        Ok(())
    }

    fn file(&mut self, file: File, name: &Path) -> io::Result<bool> {
        let found = fstat(&file)?;
        if FileType::from_raw_mode(found.st_mode) != FileType::RegularFile {
            return Ok(false);
        }
        let size = u64::try_from(found.st_size).unwrap_or(0);
        let mut header = header(&found, EntryType::Regular);
        header.set_size(size);
        // Truncate or pad the content to the size in the header, in case the file changes while it is read.
        let content = file.take(size).chain(io::repeat(0)).take(size);
        self.0.append_data(&mut header, name, content)?;
        Ok(true)
    }
}

/// Returns whether `error` indicates that a file was removed or replaced after its directory was listed.
pub(crate) fn is_gone(error: &io::Error) -> bool {
    let gone = [Errno::NOENT, Errno::NOTDIR, Errno::LOOP, Errno::NXIO];
    gone.iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

fn header(found: &Stat, kind: EntryType) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(0);
    header.set_mode(found.st_mode & 0o7777);
    header.set_uid(found.st_uid.into());
    header.set_gid(found.st_gid.into());
    header.set_mtime(u64::try_from(found.st_mtime).unwrap_or(0));
    header
}
