//! Writes files as an archive.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, fstat, openat, readlinkat, statat};
use rustix::io::Errno;
use tar::{Builder, EntryType, Header};

use crate::root::{is_directory_path, is_kernels};
use crate::{DEPTH_MAX, Root, about};

/// Bytes that are written at once.
const PIECE: usize = 64 << 10;

/// Writes what is at `path`, which the archive calls `name`; `None`: as it is called, and the contents of a directory
/// whose path ends with `/.` as `.`. Memory and open files are bounded, however large it is.
pub fn pack(root: &Root, path: &Path, name: Option<&OsStr>, to: impl Write) -> io::Result<()> {
    let mut packer = Packer(Builder::new(BufWriter::with_capacity(PIECE, to)));
    let own = if path.as_os_str().as_bytes().ends_with(b"/.") { None } else { path.file_name() };
    let name = PathBuf::from(name.or(own).unwrap_or(OsStr::new(".")));
    match path.file_name().filter(|_| !is_directory_path(path)) {
        None => packer.directory(&root.directory(path)?, &name, 0)?,
        Some(file) => {
            let parent = root.directory(path.parent().unwrap_or(Path::new("/")))?;
            if !packer.add(&parent, file, &name, 0)? {
                let reason = "it is neither a file nor a directory nor a link";
                return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
            }
        }
    }
    packer.0.into_inner()?.flush()
}

struct Packer<W: Write>(Builder<W>);

impl<W: Write> Packer<W> {
    /// Adds what is called `file` in a directory; false when it is nothing to copy.
    fn add(&mut self, parent: &OwnedFd, file: &OsStr, name: &Path, depth: usize) -> io::Result<bool> {
        let found = statat(parent, file, AtFlags::SYMLINK_NOFOLLOW)?;
        // Whatever is there by now: no link is followed, no pipe waited for, no terminal taken.
        let open = |flags| {
            let careful = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
            openat(parent, file, flags | careful, Mode::empty())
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
        // With a slash at the end.
        self.0.append_data(
            &mut header(&fstat(directory)?, EntryType::Directory),
            name.join(""),
            io::empty(),
        )?;
        if is_kernels(directory)? {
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
                Err(error) if error.raw_os_error().is_some() => return Err(about(&inside, &error)),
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
        // As many bytes as the header says, also when the file becomes shorter or longer meanwhile.
        let content = file.take(size).chain(io::repeat(0)).take(size);
        self.0.append_data(&mut header, name, content)?;
        Ok(true)
    }
}

/// Whether somebody removed or replaced a file after it was listed.
fn is_gone(error: &io::Error) -> bool {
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
