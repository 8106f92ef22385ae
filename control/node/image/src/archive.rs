//! The archive of an image while it is read: kept on disk, since what names its layers may come last.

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
use crate::layer::Metered;

/// Most files in an archive; each layer of an old `docker save` has three.
const FILES_MAX: usize = 20_000;
/// Largest manifest or configuration, in bytes.
const DOCUMENT_MAX: u64 = 8 << 20;
/// Most bytes of them that are read of one archive, which may name one many times.
const DOCUMENTS_MAX: u64 = 32 << 20;
/// Longest name of a file, and of what a link leads to, in bytes.
const NAME_MAX: usize = 512;

/// Copies a stream, decompressed, into a file without a name in `dir`: it is gone with the process.
pub fn spool(reader: impl Read, dir: &Path, space: &FreeSpace) -> Result<File, ImageError> {
    let mut file = tempfile::tempfile_in(dir).map_err(ImageError::io("write to", dir))?;
    let mut reader = decoded(reader)?;
    let mut buffer = vec![0; 256 << 10];
    loop {
        let read = match reader.read(&mut buffer) {
            Ok(0) => return Ok(file),
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(source) => return Err(ImageError::Transfer { doing: "read", source }),
        };
        let written = space.take(read as u64).and_then(|()| file.write_all(&buffer[..read]));
        written.map_err(ImageError::io("write to", dir))?;
    }
}

/// The files of an archive by name.
pub struct Archive {
    file: File,
    files: BTreeMap<PathBuf, Place>,
    /// Bytes of documents that were read.
    read: Cell<u64>,
}

/// Where a file's content is.
enum Place {
    /// From here, so many bytes.
    Content(u64, u64),
    /// In the file of this name: old archives have each layer once.
    Link(PathBuf),
}

impl Archive {
    /// Looks through what was spooled.
    pub fn index(file: File) -> Result<Self, ImageError> {
        let files = Self::find(&file)?;
        Ok(Self { file, files, read: Cell::new(0) })
    }

    fn find(mut file: &File) -> Result<BTreeMap<PathBuf, Place>, ImageError> {
        let broken = |error: io::Error| ImageError::archive(error.to_string());
        file.rewind().map_err(broken)?;
        let meter = Metered::new(file);
        let mut archive = tar::Archive::new(&meter);
        let mut files = BTreeMap::new();
        for entry in archive.entries_with_seek().map_err(broken)? {
            let entry = entry.map_err(broken)?;
            meter.next_header();
            if files.len() == FILES_MAX {
                return Err(ImageError::archive(format!("it has more than {FILES_MAX} files")));
            }
            let path = entry.path().map_err(broken)?.into_owned();
            let link = entry.link_name().map_err(broken)?.map(std::borrow::Cow::into_owned);
            if link.iter().chain([&path]).any(|name| name.as_os_str().len() > NAME_MAX) {
                return Err(ImageError::archive(format!("a name in it has more than {NAME_MAX} bytes")));
            }
            let place = match (entry.header().entry_type(), link) {
                (EntryType::Regular | EntryType::Continuous, _) => {
                    Place::Content(entry.raw_file_position(), entry.size())
                }
                (EntryType::Symlink, Some(to)) => {
                    Place::Link(path.parent().unwrap_or(Path::new("")).join(to))
                }
                (EntryType::Link, Some(to)) => Place::Link(to),
                _ => continue,
            };
            files.insert(clean(&path), place);
        }
        Ok(files)
    }

    /// Whether it has a file of this name.
    pub fn has(&self, path: &str) -> bool {
        self.files.contains_key(Path::new(path))
    }

    /// The content of a file.
    pub fn open(&self, path: &str) -> Result<Section<'_>, ImageError> {
        let mut place = self.files.get(&clean(Path::new(path)));
        if let Some(Place::Link(to)) = place {
            place = self.files.get(&clean(to));
        }
        match place {
            Some(Place::Content(at, size)) => {
                Ok(Section { file: &self.file, at: *at, end: at.saturating_add(*size) })
            }
            _ => Err(ImageError::archive(format!("it has no file {path:?}"))),
        }
    }

    /// A manifest or a configuration, whole.
    pub fn document(&self, path: &str) -> Result<Vec<u8>, ImageError> {
        let section = self.open(path)?;
        if section.end - section.at > DOCUMENT_MAX {
            return Err(ImageError::archive(format!("{path:?} has more than {DOCUMENT_MAX} bytes")));
        }
        self.read.set(self.read.get() + section.end - section.at);
        if self.read.get() > DOCUMENTS_MAX {
            let what = "its manifests and configurations";
            return Err(ImageError::archive(format!("{what} have more than {DOCUMENTS_MAX} bytes together")));
        }
        let mut bytes = Vec::new();
        section.take(DOCUMENT_MAX).read_to_end(&mut bytes).map_err(ImageError::io("read", path))?;
        Ok(bytes)
    }
}

/// `./a/../b` is `b`.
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

/// Part of a file.
pub struct Section<'a> {
    file: &'a File,
    at: u64,
    end: u64,
}

impl<'a> Section<'a> {
    /// All of a file.
    pub fn whole(file: &'a File) -> Self {
        Self { file, at: 0, end: u64::MAX }
    }
}

impl Read for Section<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.end - self.at).unwrap_or(usize::MAX).min(buffer.len());
        let read = self.file.read_at(&mut buffer[..left], self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}
