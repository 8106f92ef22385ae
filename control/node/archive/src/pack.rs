//! Creates tar archives.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, Stat, fstat, openat, readlinkat, statat};
use tar::{Builder, EntryType, Header};

use crate::root::is_on_pseudo_filesystem;
use crate::walk::{Descent, is_gone, names, walk};
use crate::{Root, check_length, is_directory_path, with_path};

/// Size of the output buffer in bytes.
const BUFFER_SIZE: usize = 64 << 10;

/// Writes the file, symlink or directory tree at `path` to `to` as a tar archive.
///
/// `name` is the name of the top-level entry. It defaults to the last component of `path`, or to `.` if `path` ends in
/// `/.`. Only the names of the directories that remain to be packed are held in memory.
///
/// Fails on I/O errors, if `path` is a special file or is inside a kernel pseudo-filesystem, or if a path in the
/// tree is too long. The mount point of a pseudo-filesystem is packed as an empty directory.
pub fn pack(root: &Root, path: &Path, name: Option<&OsStr>, to: impl Write) -> io::Result<()> {
    let mut packer = Packer(Builder::new(BufWriter::with_capacity(BUFFER_SIZE, to)));
    let own = if path.as_os_str().as_bytes().ends_with(b"/.") {
        None
    } else {
        path.file_name()
    };
    let name = PathBuf::from(name.or(own).unwrap_or(OsStr::new(".")));
    match path.file_name().filter(|_| !is_directory_path(path)) {
        None => packer.tree(&root.directory(path)?, &name)?,
        Some(file) => {
            let parent = root.directory(path.parent().unwrap_or(Path::new("/")))?;
            match packer.add(&parent, file, &name)? {
                FileType::Directory => packer.tree(&open(&parent, file, OFlags::DIRECTORY)?, &name)?,
                FileType::RegularFile | FileType::Symlink => {}
                _ => {
                    let reason = "not a regular file, directory or symbolic link";
                    return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
                }
            }
        }
    }
    packer.0.into_inner()?.flush()
}

struct Packer<W: Write>(Builder<W>);

impl<W: Write> Packer<W> {
    /// Appends the entry `file` of the directory `parent` to the archive as `name`, if it is a regular file or a
    /// symlink. Returns the entry's type.
    fn add(&mut self, parent: &OwnedFd, file: &OsStr, name: &Path) -> io::Result<FileType> {
        check_length(name).map_err(|error| with_path(name, &error))?;
        let found = statat(parent, file, AtFlags::SYMLINK_NOFOLLOW)?;
        let kind = FileType::from_raw_mode(found.st_mode);
        if kind == FileType::RegularFile && !self.file(open(parent, file, OFlags::empty())?.into(), name)? {
            return Ok(FileType::Unknown);
        }
        if kind == FileType::Symlink {
            let target = readlinkat(parent, file, Vec::new())?;
            let target = PathBuf::from(std::ffi::OsString::from_vec(target.into_bytes()));
            self.0
                .append_link(&mut header(&found, EntryType::Symlink), name, target)?;
        }
        Ok(kind)
    }

    /// Appends the directory `top` and everything below it to the archive as `name`.
    fn tree(&mut self, top: &OwnedFd, name: &Path) -> io::Result<()> {
        walk(top, |parent, file, path| {
            let name = inside(name, path);
            let packed = open(parent, file, OFlags::DIRECTORY).and_then(|it| self.directory(it, &name));
            unless_gone(packed, &name)
        })
    }

    /// Appends a directory and its files. Returns its subdirectories, which remain to be appended.
    fn directory(&mut self, directory: OwnedFd, name: &Path) -> io::Result<Descent> {
        // `join("")` appends the trailing slash that tar uses in the names of directories.
        self.0.append_data(
            &mut header(&fstat(&directory)?, EntryType::Directory),
            name.join(""),
            io::empty(),
        )?;
        let mut inner = Vec::new();
        if !is_on_pseudo_filesystem(&directory)? {
            for file in names(&directory)? {
                let file = file?;
                let name = inside(name, Path::new(&file));
                if unless_gone(self.add(&directory, &file, &name), &name)? == Some(FileType::Directory) {
                    inner.push(file);
                }
            }
        }
        Ok((directory, inner))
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

/// Opens a file for reading. The file may have been replaced since its type was checked, so this function does not
/// follow a symlink, block on a FIFO or acquire a controlling terminal.
fn open(parent: &OwnedFd, file: &OsStr, flags: OFlags) -> io::Result<OwnedFd> {
    let safe_flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    Ok(openat(
        parent,
        file,
        OFlags::RDONLY | flags | safe_flags,
        Mode::empty(),
    )?)
}

/// Returns the name in the archive for `path` below the directory `name`.
fn inside(name: &Path, path: &Path) -> PathBuf {
    if name == Path::new(".") && !path.as_os_str().is_empty() {
        path.to_owned()
    } else {
        name.join(path)
    }
}

/// Returns `None` if the file `name` has disappeared, and adds `name` to other errors of the operating system.
fn unless_gone<T>(result: io::Result<T>, name: &Path) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_gone(&error) => Ok(None),
        Err(error) if error.raw_os_error().is_some() => Err(with_path(name, &error)),
        other => other.map(Some),
    }
}

#[cfg_attr(
    target_os = "linux",
    expect(clippy::useless_conversion, reason = "`mode_t` has 16 bits on macOS")
)]
fn header(found: &Stat, kind: EntryType) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(0);
    header.set_mode(u32::from(found.st_mode) & 0o7777);
    header.set_uid(found.st_uid.into());
    header.set_gid(found.st_gid.into());
    header.set_mtime(u64::try_from(found.st_mtime).unwrap_or(0));
    header
}
