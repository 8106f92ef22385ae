//! Unpacks layers as they arrive, before the store is locked. A slow sender then delays no other change of the store.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tempfile::TempDir;

use crate::digest::Digest;
use crate::error::ImageError;
use crate::free_space::FreeSpace;
use crate::layer::LayerDir;
use crate::store::Store;

/// An unpacked layer that is not in the store yet. Dropping it deletes its files.
#[derive(Debug)]
pub struct Draft {
    /// The digest of the uncompressed archive.
    pub(crate) digest: Digest,
    pub(crate) has_end_marker: bool,
    directory: TempDir,
    /// The lock that keeps writers from taking the directory for the leftover of a killed process.
    _lock: File,
}

impl Draft {
    pub(crate) fn layer(&self) -> LayerDir {
        LayerDir(self.directory.path().to_owned())
    }

    /// Fails unless the layer has the digest `expected`.
    pub(crate) fn verify(&self, expected: Digest) -> Result<(), ImageError> {
        if self.digest == expected {
            return Ok(());
        }
        Err(ImageError::Digest {
            expected,
            found: self.digest,
        })
    }
}

impl Store {
    /// Unpacks a tar archive, which may be compressed. Fails if it is invalid or cannot be stored.
    pub(crate) fn draft(&self, layer: impl Read, space: &FreeSpace) -> Result<Draft, ImageError> {
        let drafts = self.drafts();
        let (directory, lock) = locked_directory(&drafts).map_err(ImageError::io("write to", &drafts))?;
        let unpacked = LayerDir(directory.path().to_owned()).create(layer, space)?;
        Ok(Draft {
            digest: unpacked.digest,
            has_end_marker: unpacked.has_end_marker,
            directory,
            _lock: lock,
        })
    }
}

fn locked_directory(parent: &Path) -> io::Result<(TempDir, File)> {
    loop {
        // A writer can delete the directory until it is locked.
        let directory = TempDir::new_in(parent)?;
        let lock = match File::open(&directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        lock.lock()?;
        if lock.metadata()?.nlink() > 0 {
            return Ok((directory, lock));
        }
    }
}
