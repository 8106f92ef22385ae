//! Random access to an image archive. The archive is buffered on disk, because its manifest may follow the layers.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};

use tar::EntryType;

use crate::compression::decoded;
use crate::error::ImageError;
use crate::free_space::FreeSpace;
use crate::layer::HeaderLimiter;

/// Maximum number of files in an archive. The legacy `docker save` format has three files per layer.
const FILES_MAX: usize = 20_000;
/// Maximum size of a manifest or configuration, in bytes.
const DOCUMENT_MAX: u64 = 8 << 20;
/// Maximum total bytes of manifests and configurations that are read from one archive. The total is limited because an
/// archive can refer to the same file many times.
const DOCUMENTS_MAX: u64 = 32 << 20;
/// Maximum length of a file name or link target, in bytes.
const NAME_MAX: usize = 512;

/// Decompresses a stream into an anonymous temporary file in `dir`. Fails if the stream cannot be read or the disk is
/// full.
pub fn spool(reader: impl Read, dir: &Path, space: &FreeSpace) -> Result<File, ImageError> {
    let mut file = tempfile::tempfile_in(dir).map_err(ImageError::io("write to", dir))?;
    let mut reader = decoded(reader)?;
    let mut buffer = vec![0; 256 << 10];
    loop {
        let read = match reader.read(&mut buffer) {
            Ok(0) => return Ok(file),
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(source) => {
                return Err(ImageError::Transfer {
                    doing: "read",
                    source,
                });
            }
        };
        let written = space
            .take(read as u64)
            .and_then(|()| file.write_all(&buffer[..read]));
        written.map_err(ImageError::io("write to", dir))?;
    }
}

/// An index of the files in a tar archive.
pub struct Archive {
    file: File,
    files: BTreeMap<PathBuf, Location>,
    /// Total bytes of manifests and configurations read so far.
    read: Cell<u64>,
}

/// The location of a file's content in the archive.
enum Location {
    /// The offset of the file's content in the archive, and the length of that content. Both are in bytes.
    Content(u64, u64),
    /// A link to another file. Legacy archives use links for repeated layers.
    Link(PathBuf),
}

impl Archive {
    /// Indexes a file returned by [`spool`]. Fails if it is not a valid tar archive or exceeds a limit.
    pub fn index(file: File) -> Result<Self, ImageError> {
        let files = Self::find(&file)?;
        Ok(Self {
            file,
            files,
            read: Cell::new(0),
        })
    }

    fn find(mut file: &File) -> Result<BTreeMap<PathBuf, Location>, ImageError> {
        let broken = |error: io::Error| ImageError::archive(error.to_string());
        file.rewind().map_err(broken)?;
        let limiter = HeaderLimiter::new(file);
        let mut archive = tar::Archive::new(&limiter);
        let mut files = BTreeMap::new();
        for entry in archive.entries_with_seek().map_err(broken)? {
            let entry = entry.map_err(broken)?;
            limiter.next_header();
            if files.len() == FILES_MAX {
                return Err(ImageError::archive(format!("more than {FILES_MAX} files")));
            }
            let path = entry.path().map_err(broken)?.into_owned();
            let link = entry
                .link_name()
                .map_err(broken)?
                .map(std::borrow::Cow::into_owned);
            if link
                .iter()
                .chain([&path])
                .any(|name| name.as_os_str().len() > NAME_MAX)
            {
                return Err(ImageError::archive(format!(
                    "a file name is longer than {NAME_MAX} bytes"
                )));
            }
            let location = match (entry.header().entry_type(), link) {
                (EntryType::Regular | EntryType::Continuous, _) => {
                    Location::Content(entry.raw_file_position(), entry.size())
                }
                (EntryType::Symlink, Some(to)) => {
                    Location::Link(path.parent().unwrap_or(Path::new("")).join(to))
                }
                (EntryType::Link, Some(to)) => Location::Link(to),
                _ => continue,
            };
            files.insert(clean(&path), location);
        }
        Ok(files)
    }

    /// Returns whether the archive contains a file at `path`.
    pub fn has(&self, path: &str) -> bool {
        self.files.contains_key(Path::new(path))
    }

    /// Returns a reader for the file at `path`, following at most one link. Fails if there is no such file.
    pub fn open(&self, path: &str) -> Result<Section<'_>, ImageError> {
        let mut location = self.files.get(&clean(Path::new(path)));
        if let Some(Location::Link(to)) = location {
            location = self.files.get(&clean(to));
        }
        match location {
            Some(Location::Content(at, size)) => Ok(Section {
                file: &self.file,
                at: *at,
                end: at.saturating_add(*size),
            }),
            _ => Err(ImageError::archive(format!("missing file {path:?}"))),
        }
    }

    /// Reads a manifest or configuration into memory. Fails if it is missing or exceeds a size limit.
    pub fn document(&self, path: &str) -> Result<Vec<u8>, ImageError> {
        let section = self.open(path)?;
        if section.end - section.at > DOCUMENT_MAX {
            return Err(ImageError::archive(format!(
                "{path:?} is larger than {DOCUMENT_MAX} bytes"
            )));
        }
        self.read.set(self.read.get() + section.end - section.at);
        if self.read.get() > DOCUMENTS_MAX {
            let what = "the manifests and configuration files in the archive";
            return Err(ImageError::archive(format!(
                "{what} exceed {DOCUMENTS_MAX} bytes in total"
            )));
        }
        let mut bytes = Vec::new();
        section
            .take(DOCUMENT_MAX)
            .read_to_end(&mut bytes)
            .map_err(ImageError::io("read", path))?;
        Ok(bytes)
    }
}

/// Normalizes a path lexically. For example, `./a/../b` becomes `b`.
fn clean(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => drop(clean.pop()),
            _ => {}
        }
    }
    clean
}

/// A reader for a byte range of a file.
pub struct Section<'a> {
    file: &'a File,
    at: u64,
    end: u64,
}

impl<'a> Section<'a> {
    /// Returns a reader for the entire file.
    pub fn whole(file: &'a File) -> Self {
        Self {
            file,
            at: 0,
            end: u64::MAX,
        }
    }
}

impl Read for Section<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.end - self.at)
            .unwrap_or(usize::MAX)
            .min(buffer.len());
        let read = self.file.read_at(&mut buffer[..left], self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}
