//! Reads a volume's directory tree, which a running task may modify concurrently.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use minicbor::bytes::ByteVec;
use rustix::fs::{Mode, OFlags, SeekFrom, lgetxattr, llistxattr, open, seek};
use rustix::io::Errno;

use super::{Entry, EntryKind, SELINUX_LABEL, as_bytes, path_in};
use crate::walk::{Descent, is_gone, names};
use crate::{check_length, with_path};

/// Size in bytes of the blocks in which files are compared and copied.
pub const BLOCK_SIZE: u64 = 64 << 10;

/// Maximum size in bytes of an extended attribute's value, and of a file's list of attribute names (xattr(7)).
const XATTR_MAX: usize = 64 << 10;

/// Total time for which one walk waits for leases (fcntl(2)). A blocking open would wait 45 seconds for each file.
const LEASE_WAIT: Duration = Duration::from_secs(5);
const LEASE_RETRY: Duration = Duration::from_millis(5);

/// Length in bytes from which a path is long, and the maximum total length of such paths. Callers keep all paths in memory,
/// and a file with a long path costs its owner no more than any other.
const LONG_PATH: usize = 1 << 10;
const LONG_PATHS_MAX: usize = 64 << 20;

type Visit<'a> = dyn FnMut(Entry, Option<&File>) -> io::Result<()> + 'a;

/// Calls `visit` for each entry of the tree at `top`, sorted by path. For a regular file, `visit` also receives the
/// open file. Skips entries that disappear during the walk.
pub fn walk(top: &Path, visit: &mut Visit<'_>) -> io::Result<()> {
    let top = open(top, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let mut walker = Walker {
        visit,
        links: HashMap::new(),
        buffer: vec![0; XATTR_MAX],
        lease_wait: Duration::ZERO,
        long_paths: 0,
    };
    crate::walk::walk(&top, |parent, name, path| walker.visit(parent, name, path))
}

struct Walker<'a, 'v> {
    visit: &'a mut Visit<'v>,
    /// The path at which each hard-linked file was first seen, keyed by device and inode number.
    links: HashMap<(u64, u64), PathBuf>,
    buffer: Vec<u8>,
    lease_wait: Duration,
    long_paths: usize,
}

impl Walker<'_, '_> {
    fn visit(&mut self, parent: &OwnedFd, name: &OsStr, path: &Path) -> io::Result<Option<Descent>> {
        self.long_paths += path.as_os_str().len().saturating_sub(LONG_PATH);
        if self.long_paths > LONG_PATHS_MAX {
            return Err(with_path(
                path,
                &io::Error::other("too many files have very long paths"),
            ));
        }
        let (entry, opened) = match check_length(path).and_then(|()| self.read(&path_in(parent, name), path))
        {
            Err(error) if is_gone(&error) => return Ok(None),
            read => read.map_err(|error| with_path(path, &error))?,
        };
        let directory = match (&entry.kind, opened) {
            (EntryKind::Directory, Some(directory)) => OwnedFd::from(directory),
            (_, file) => return (self.visit)(entry, file.as_ref()).map(|()| None),
        };
        let mut names: Vec<_> = match names(&directory).and_then(Iterator::collect) {
            Err(error) if is_gone(&error) => return Ok(None),
            names => names.map_err(|error| with_path(path, &error))?,
        };
        names.sort_unstable();
        (self.visit)(entry, None)?;
        Ok(Some((directory, names)))
    }

    /// Returns the metadata of the file at `at`, and opens it if it is a directory or a regular file.
    fn read(&mut self, at: &Path, path: &Path) -> io::Result<(Entry, Option<File>)> {
        let mut found = fs::symlink_metadata(at)?;
        let mut opened = None;
        if found.is_dir() || found.is_file() {
            // Open with `O_PATH` first and check the type again. The task may have replaced the file with a device, and
            // opening a device normally can have side effects.
            let handle = File::from(open(
                at,
                OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
                Mode::empty(),
            )?);
            found = handle.metadata()?;
            if found.is_dir() || found.is_file() {
                let handle = OwnedFd::from(handle);
                opened = Some(self.open(path_in(&handle, OsStr::new("")).components().as_path())?);
            }
        }
        let xattrs = self.xattrs(at)?;
        let kind = self.kind(at, path, &found)?;
        let opened = opened.filter(|_| !matches!(kind, EntryKind::HardLink(_)));
        let (owner, modified) = (
            (found.uid(), found.gid()),
            (found.mtime(), found.mtime_nsec().try_into().unwrap_or(0)),
        );
        Ok((
            Entry {
                path: as_bytes(path),
                kind,
                mode: found.mode(),
                owner,
                modified,
                xattrs,
            },
            opened,
        ))
    }

    fn open(&mut self, at: &Path) -> io::Result<File> {
        loop {
            match open(at, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()) {
                Err(Errno::WOULDBLOCK) if self.lease_wait < LEASE_WAIT => std::thread::sleep(LEASE_RETRY),
                Err(Errno::WOULDBLOCK) => {
                    return Err(io::Error::other("a process keeps a lease on the file"));
                }
                opened => return Ok(opened?.into()),
            }
            self.lease_wait += LEASE_RETRY;
        }
    }

    fn kind(&mut self, at: &Path, path: &Path, found: &Metadata) -> io::Result<EntryKind> {
        let kind = if found.is_dir() {
            return Ok(EntryKind::Directory);
        } else if found.is_file() {
            EntryKind::File(found.len())
        } else if found.is_symlink() {
            EntryKind::Symlink(as_bytes(&fs::read_link(at)?))
        } else {
            EntryKind::Special(found.rdev())
        };
        if found.nlink() > 1 {
            let first = self
                .links
                .entry((found.dev(), found.ino()))
                .or_insert_with(|| path.to_owned());
            if first != path {
                return Ok(EntryKind::HardLink(as_bytes(first)));
            }
        }
        Ok(kind)
    }

    fn xattrs(&mut self, at: &Path) -> io::Result<Vec<(ByteVec, ByteVec)>> {
        let mut xattrs = Vec::new();
        for name in xattr_names(at)? {
            match lgetxattr(at, name.as_slice(), &mut self.buffer[..]) {
                Ok(length) => xattrs.push((name.into(), self.buffer[..length].to_vec().into())),
                Err(Errno::NODATA) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(xattrs)
    }
}

/// Returns the names of a file's extended attributes, except for the SELinux label. Does not follow a symlink.
pub fn xattr_names(at: &Path) -> io::Result<Vec<Vec<u8>>> {
    let mut list = vec![0_u8; XATTR_MAX];
    let length = match llistxattr(at, &mut list[..]) {
        Err(Errno::NOTSUP) => 0,
        listed => listed?,
    };
    let names = list[..length].split(|byte| *byte == 0);
    Ok(names
        .filter(|name| !name.is_empty() && *name != SELINUX_LABEL)
        .map(<[u8]>::to_vec)
        .collect())
}

/// Returns the byte ranges below `size` that are not holes, in order.
pub fn extents(file: &File, size: u64) -> io::Result<Vec<Range<u64>>> {
    let (mut extents, mut offset) = (Vec::new(), 0);
    while offset < size {
        let extent = seek(file, SeekFrom::Data(offset))
            .and_then(|start| Ok(start..seek(file, SeekFrom::Hole(start))?));
        match extent {
            Ok(extent) if extent.start < size => {
                offset = extent.end.max(offset + 1);
                extents.push(extent.start..extent.end.min(size));
            }
            Ok(_) | Err(Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(extents)
}

/// Splits `extent` into blocks. No block crosses a multiple of the block size.
pub fn blocks(mut extent: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    std::iter::from_fn(move || {
        let block = extent.start..(extent.start + 1).next_multiple_of(BLOCK_SIZE).min(extent.end);
        extent.start = block.end;
        (!block.is_empty()).then_some(block)
    })
}

/// Returns the data of a block. If the file has shrunk, the missing bytes are zeros.
pub fn read_block(file: &File, block: &Range<u64>) -> io::Result<Vec<u8>> {
    let mut data = vec![0; usize::try_from(block.end - block.start).unwrap_or(0)];
    match file.read_exact_at(&mut data, block.start) {
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => Ok(data),
    }
}

/// Calls `visit` with the offset and the data of each block in `extent`.
pub fn each_block(
    file: &File,
    extent: Range<u64>,
    mut visit: impl FnMut(u64, Vec<u8>) -> io::Result<()>,
) -> io::Result<()> {
    blocks(extent).try_for_each(|block| visit(block.start, read_block(file, &block)?))
}
