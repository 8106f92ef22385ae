//! Keeps images from filling the disk, whatever an archive unpacks to.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use crate::error::ImageError;

/// Most bytes that are kept free; on a small disk a twentieth of it.
const RESERVE_MAX: u64 = 1 << 30;
/// Bytes that are written from one look at the disk to the next.
const CHECK_EVERY: u64 = 16 << 20;
/// What a file takes at least, with its inode.
const FILE_MIN: u64 = 4 << 10;

/// The room on the disk of a store. Asked before everything that is written.
#[derive(Debug)]
pub struct FreeSpace {
    path: PathBuf,
    dir: File,
    /// Bytes that may be written before the next look.
    unchecked: Cell<u64>,
}

impl FreeSpace {
    /// Of the disk that this directory is on.
    pub fn at(path: &Path) -> Result<Self, ImageError> {
        let dir = File::open(path).map_err(ImageError::io("open", path))?;
        Ok(Self { path: path.to_owned(), dir, unchecked: Cell::new(0) })
    }

    /// Refuses when the disk has no room for the reserve; the error carries an [`ImageError::Full`].
    pub fn take(&self, bytes: u64) -> io::Result<()> {
        if let Some(rest) = self.unchecked.get().checked_sub(bytes) {
            self.unchecked.set(rest);
            return Ok(());
        }
        let disk = rustix::fs::fstatvfs(&self.dir)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let reserve = RESERVE_MAX.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 20);
        // Some file systems do not count their inodes.
        let inodes_short = disk.f_files > 0 && disk.f_favail < disk.f_files / 20;
        if free < reserve.saturating_add(bytes) || inodes_short {
            let (free_mb, reserve_mb) = (free / 1_000_000, reserve / 1_000_000);
            return Err(io::Error::other(ImageError::Full { path: self.path.clone(), free_mb, reserve_mb }));
        }
        self.unchecked.set(CHECK_EVERY);
        Ok(())
    }

    /// As [`FreeSpace::take`], for a file without content.
    pub fn take_file(&self) -> io::Result<()> {
        self.take(FILE_MIN)
    }
}
