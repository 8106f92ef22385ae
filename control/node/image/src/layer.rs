//! Stores a layer. A single pass computes its digest, compresses it for [`crate::Store::save`], and unpacks it for
//! overlayfs.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::thread;

use mesh_process::quarantine::move_aside;
use serde::{Deserialize, Serialize};

use crate::compression::{Sniffed, decoded};
use crate::digest::Digest;
use crate::error::ImageError;
use crate::extract::Extractor;
use crate::free_space::FreeSpace;
use crate::recorder::{Inspected, record, tap};

/// Maximum size in bytes of the headers of one tar entry, including long names and attributes.
const HEADERS_MAX: u64 = 2 << 20;

/// Size of a tar block in bytes.
const BLOCK: u64 = 512;

/// The directory of one layer in the store.
#[derive(Debug, Clone)]
pub struct LayerDir(pub PathBuf);

/// Sizes of a layer, in bytes.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct LayerSize {
    /// Size of the uncompressed tar archive.
    pub archive: u64,
    /// Total size of the unpacked files.
    pub files: u64,
    /// Size of the layer as it was received, or 0 if that is unknown.
    #[serde(default)]
    pub received: u64,
}

/// The facts about a layer's tar archive that are known once it has been unpacked.
#[derive(Debug, Clone, Copy)]
pub struct Unpacked {
    /// The digest of the uncompressed archive.
    pub digest: Digest,
    /// Whether a block of zeros follows the last entry. Without it, only a digest can show that no entry is missing.
    pub has_end_marker: bool,
}

impl LayerDir {
    /// Returns the path of the unpacked files, which is an overlayfs lower directory.
    pub fn tree(&self) -> PathBuf {
        self.0.join("tree")
    }

    /// Returns the path of the layer's original tar archive, compressed with zstd.
    pub fn archive(&self) -> PathBuf {
        self.0.join("archive.zst")
    }

    /// Returns whether the layer exists and has its archive. A corrupt archive is moved aside when it is detected, so
    /// that the next load or pull of the layer replaces it.
    pub fn is_complete(&self) -> bool {
        self.archive().exists()
    }

    /// Moves a corrupt archive aside, and returns the error that describes the corruption.
    pub fn discard_archive(&self, reason: String) -> ImageError {
        let path = self.archive();
        let error = ImageError::Damaged {
            path: path.clone(),
            reason,
        };
        match move_aside(&path, &error) {
            Ok(()) => error,
            Err(error) => ImageError::io("rename", path)(error),
        }
    }

    /// Converts an error from reading the layer's archive. Any error other than an OS error means that the archive is
    /// corrupt, so the archive is moved aside.
    pub fn archive_error(&self, error: io::Error) -> ImageError {
        match error.raw_os_error() {
            Some(_) => ImageError::io("read", self.archive())(error),
            None => self.discard_archive(error.to_string()),
        }
    }

    /// Returns the layer's archive size and unpacked size from `size.json`. If that file is corrupt, rebuilds it from
    /// the archive. Fails if a file cannot be read or written, or if the archive is corrupt too.
    pub fn size(&self) -> Result<LayerSize, ImageError> {
        let path = self.size_file();
        let text = fs::read(&path).map_err(ImageError::io("read", &path))?;
        serde_json::from_slice(&text).or_else(|error| {
            tracing::error!(path = %path.display(), %error, "a layer's size record is corrupt; rebuilding it");
            let size = self.measure().map_err(|error| self.archive_error(error))?;
            let write = || -> io::Result<()> {
                let file = tempfile::NamedTempFile::new_in(&self.0)?;
                serde_json::to_writer(&file, &size)?;
                file.persist(&path)?;
                Ok(())
            };
            write().map_err(ImageError::io("write", &path))?;
            Ok(size)
        })
    }

    /// Computes the layer's sizes from its archive.
    fn measure(&self) -> io::Result<LayerSize> {
        let open = || File::open(self.archive()).and_then(zstd::Decoder::new);
        let archive = io::copy(&mut open()?, &mut io::sink())?;
        // Treat a tar error as the end of the archive, because `unpack` accepts archives that lack the final padding.
        let files = tar::Archive::new(open()?)
            .entries()?
            .map_while(Result::ok)
            .map(|entry| entry.size())
            .sum();
        Ok(LayerSize {
            archive,
            files,
            received: 0,
        })
    }

    fn size_file(&self) -> PathBuf {
        self.0.join("size.json")
    }

    /// Creates the layer directory from a tar archive, which may be compressed. The directory must be empty.
    ///
    /// Fails if the archive is invalid or cannot be stored.
    pub fn create(&self, layer: impl Read, space: &FreeSpace) -> Result<Unpacked, ImageError> {
        let tree = self.tree();
        fs::create_dir_all(&tree).map_err(ImageError::io("create", &tree))?;
        let archive = self.archive();
        let file = File::create_new(&archive).map_err(ImageError::io("create", &archive))?;
        let layer = Sniffed::new(layer)?;
        // A layer that arrives with zstd compression is stored as it is.
        let is_kept = layer.is_zstd();
        let mut received = 0;
        let layer = Inspected(layer, |data: &[u8]| {
            received += data.len() as u64;
            if is_kept {
                space.take(data.len() as u64)?;
                (&file)
                    .write_all(data)
                    .map_err(|error| io::Error::other(ImageError::io("write", &archive)(error)))?;
            }
            Ok(())
        });
        let (mut content, buffers) = tap(decoded(layer)?, space);
        let output = (!is_kept).then_some(&file);
        let (files, recorded) = thread::scope(|scope| {
            let recorder = scope.spawn(move || record(&buffers, output));
            let files = unpack(&mut content, &tree, space);
            drop(content);
            (
                files,
                recorder.join().unwrap_or_else(|panic| resume_unwind(panic)),
            )
        });
        // A failed recorder makes the unpacking fail too, so its error is the cause.
        let (digest, length) = recorded.map_err(ImageError::io("write", &archive))?;
        let (files, has_end_marker) = files?;
        let size = LayerSize {
            archive: length,
            files,
            received,
        };
        let path = self.size_file();
        let text = serde_json::to_vec(&size).map_err(ImageError::io("write", &path))?;
        fs::write(&path, text).map_err(ImageError::io("write", &path))?;
        Ok(Unpacked {
            digest,
            has_end_marker,
        })
    }
}

/// Unpacks a tar archive into the directory `tree`, and returns the total file size in bytes and whether the archive has
/// an end marker. Any data after that marker is read too, because the layer's digest must include it.
fn unpack(reader: &mut impl Read, tree: &Path, space: &FreeSpace) -> Result<(u64, bool), ImageError> {
    let broken = |error| {
        ImageError::from_wrapped(error)
            .unwrap_or_else(|error| ImageError::archive(format!("corrupt layer: {error}")))
    };
    let limiter = HeaderLimiter::new(reader.take(u64::MAX));
    let mut archive = tar::Archive::new(&limiter);
    let mut extractor = Extractor::new(tree, space)?;
    // Byte range, within the stream, of the padding that follows the previous tar entry.
    let mut padding = 0..0;
    for entry in archive.entries().map_err(broken)? {
        let offset = u64::MAX - limiter.inner.borrow().limit();
        let mut entry = match entry.map_err(broken) {
            // Accept an archive that ends without padding after its last file, as Go's tar reader does. `umoci insert`
            // writes such archives.
            Err(ImageError::Archive { .. }) if padding.contains(&offset) => break,
            entry => entry?,
        };
        let end = entry.raw_file_position().saturating_add(entry.size());
        padding = end..end.checked_next_multiple_of(BLOCK).unwrap_or(end);
        limiter.unlimited();
        extractor.add(&mut entry, &limiter.headers.take())?;
        // Reject a sparse tar entry that `extractor.add` did not read to the end. The `io::copy` below would have to
        // read the rest. That could take unbounded time, because a small archive can describe a huge sparse file.
        if entry.header().entry_type().is_gnu_sparse() && entry.read(&mut [0]).map_err(broken)? > 0 {
            return Err(ImageError::archive(
                "corrupt layer: a sparse tar entry must be a regular file",
            ));
        }
        io::copy(&mut entry, &mut io::sink()).map_err(broken)?;
        limiter.next_header();
    }
    let has_end_marker = limiter.headers.borrow().len() as u64 >= BLOCK;
    limiter.unlimited();
    io::copy(&mut &limiter, &mut io::sink()).map_err(broken)?;
    Ok((extractor.finish()?, has_end_marker))
}

/// A reader that limits the header size of each tar entry. The `tar` crate buffers long names and attributes in memory
/// without a limit.
pub struct HeaderLimiter<R> {
    inner: RefCell<R>,
    left: Cell<u64>,
    /// The raw headers of the current entry, preceded by the padding of the previous entry.
    headers: RefCell<Vec<u8>>,
}

impl<R> HeaderLimiter<R> {
    /// Wraps a reader that is positioned at a header.
    pub fn new(inner: R) -> Self {
        Self {
            inner: inner.into(),
            left: Cell::new(HEADERS_MAX),
            headers: RefCell::default(),
        }
    }

    /// Resets the header size limit. Call this before reading the headers of the next entry.
    pub fn next_header(&self) {
        self.left.set(HEADERS_MAX);
        self.headers.borrow_mut().clear();
    }

    /// Disables the header size limit. Call this before reading the content of an entry.
    pub fn unlimited(&self) {
        self.left.set(u64::MAX);
    }
}

impl<R: Read> Read for &HeaderLimiter<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.borrow_mut().read(buffer)?;
        let left = self.left.get().checked_sub(read as u64);
        self.left.set(left.ok_or_else(|| {
            io::Error::other("the name, link target or attributes of a file in the layer are too long")
        })?);
        if self.left.get() <= HEADERS_MAX {
            self.headers.borrow_mut().extend_from_slice(&buffer[..read]);
        }
        Ok(read)
    }
}

impl<R: Seek> Seek for &HeaderLimiter<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.inner.borrow_mut().seek(to)
    }
}
