//! Prevents the extraction of images from filling the disk, however large an archive becomes when it is decompressed.

use std::io;
use std::path::{Path, PathBuf};

use mesh_archive::space::{Guard, Shortage};

use crate::error::ImageError;

/// Minimum disk usage assumed for a file and its inode, in bytes.
const FILE_MIN: u64 = 4 << 10;

/// A [`Guard`] for the image store's disk, whose errors name the store.
#[derive(Debug)]
pub struct FreeSpace {
    path: PathBuf,
    guard: Guard,
}

impl FreeSpace {
    /// Creates a guard for the file system that contains `path`. Fails if `path` cannot be opened.
    pub fn at(path: &Path) -> Result<Self, ImageError> {
        Ok(Self {
            path: path.to_owned(),
            guard: Guard::at(path).map_err(ImageError::io("open", path))?,
        })
    }

    /// Works like [`Guard::take`], but fails with a wrapped [`ImageError::Full`].
    pub fn take(&self, bytes: u64) -> io::Result<()> {
        self.guard
            .take(bytes)
            .map_err(|error| match error.downcast::<Shortage>() {
                Ok(Shortage { free, reserve, .. }) => io::Error::other(ImageError::Full {
                    path: self.path.clone(),
                    free_mb: free / 1_000_000,
                    reserve_mb: reserve / 1_000_000,
                }),
                Err(error) => error,
            })
    }

    /// Accounts for creating an empty file. Fails under the same conditions as [`FreeSpace::take`].
    pub fn take_file(&self) -> io::Result<()> {
        self.take(FILE_MIN)
    }
}
