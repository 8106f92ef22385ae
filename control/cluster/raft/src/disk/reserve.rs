//! Space on the disk that is kept for the state file: what tasks and others write cannot take it.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use nix::sys::statvfs::fstatvfs;

/// The most that is kept beyond the end of the file, in bytes: many snapshots of a large store.
const LARGEST: u64 = 64 << 20;

/// Maximum size of the reserve on tmpfs, in bytes. There it occupies memory, and allocating [`LARGEST`] blocks the raft
/// thread for about 40 ms.
const LARGEST_ON_TMPFS: u64 = 5 << 20;

/// Of what is free, no more than this part is kept.
const SHARE: u64 = 20;

/// Unit of a file's `blocks`, in bytes (`stat(2)`).
const BLOCK: u64 = 512;

/// Blocks that belong to the state file, behind its end. It grows into them (`fallocate(2)`, `FALLOC_FL_KEEP_SIZE`).
/// redb cuts the file when it closes it: until it is opened again, a file beside it has the blocks.
#[derive(Debug)]
pub(super) struct Reserve {
    file: File,
    /// The file that keeps the space while the state file is closed.
    beside: PathBuf,
    /// Size of the file when space was kept last.
    size: Option<u64>,
    /// Bytes kept behind it.
    kept: u64,
    /// Blocks of the file after the last write.
    blocks: u64,
}

impl Reserve {
    /// Keeps space for the file at `path`; `None` when that cannot be opened.
    pub fn keep(path: &Path) -> Option<Self> {
        let file = File::options().write(true).open(path).ok()?;
        let beside = path.with_extension("reserve");
        let kept = fs::metadata(&beside).map_or(0, |file| file.blocks() * BLOCK);
        let _ = fs::remove_file(&beside);
        let mut reserve = Self { file, beside, size: None, kept, blocks: 0 };
        reserve.renew();
        reserve.blocks = reserve.count_blocks();
        Some(reserve)
    }

    /// To be called after each write, and when the database was closed: redb may have cut the file, which gives away what was
    /// kept behind it.
    pub fn follow(&mut self) {
        if self.count_blocks() < self.blocks {
            self.size = None;
            self.renew();
        }
        self.blocks = self.count_blocks();
    }

    fn count_blocks(&self) -> u64 {
        self.file.metadata().map_or(0, |file| file.blocks())
    }

    /// Keeps space again when the file has changed its size. A file system that cannot, or has none left, is no error: the
    /// file then competes with others.
    pub fn renew(&mut self) {
        let Ok(size) = self.file.metadata().map(|file| file.size()) else { return };
        if self.size == Some(size) {
            return;
        }
        let free = fstatvfs(&self.file).map_or(0, |disk| disk.blocks_available() * disk.fragment_size());
        let on_tmpfs = fstatfs(&self.file).is_ok_and(|disk| disk.filesystem_type() == TMPFS_MAGIC);
        let largest = if on_tmpfs { LARGEST_ON_TMPFS } else { LARGEST };
        if let Some(kept) = allocate(&self.file, size, largest.min(self.kept.max(free / SHARE))) {
            (self.size, self.kept) = (Some(size), kept);
        }
    }
}

impl Drop for Reserve {
    fn drop(&mut self) {
        let beside = File::options().write(true).create(true).truncate(true).mode(0o600).open(&self.beside);
        if beside.ok().and_then(|file| allocate(&file, 0, self.kept)).is_none() {
            let _ = fs::remove_file(&self.beside);
        }
    }
}

/// Gives the file blocks for its `size`, holes included, and for `length` bytes behind it, or for an eighth less as often
/// as there is no room. Tells for how many.
fn allocate(file: &File, size: u64, length: u64) -> Option<u64> {
    let mut lengths = (1..=8).rev().map(|eighths| length / 8 * eighths).filter(|length| *length > 0);
    lengths.find(|length| {
        i64::try_from(size + length)
            .is_ok_and(|end| fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, end).is_ok())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn the_file_has_blocks_beyond_its_end() {
        let dir = TempDir::new("reserve");
        std::fs::write(dir.file(), [1; 5000]).expect("written");
        let reserve = Reserve::keep(&dir.file()).expect("a file");
        let file = reserve.file.metadata().expect("a file");
        assert_eq!(file.size(), 5000);
        assert!(file.blocks() * 512 > 1 << 20, "{} blocks", file.blocks());
    }

    #[test]
    fn a_file_that_is_cut_has_them_still() {
        let dir = TempDir::new("cut");
        std::fs::write(dir.file(), vec![1; 50_000]).expect("written");
        let mut reserve = Reserve::keep(&dir.file()).expect("a file");
        // The second time it is as long as before.
        for sizes in [[90_000, 60_000], [90_000, 60_000]] {
            for size in sizes {
                reserve.file.set_len(size).expect("a file");
            }
            reserve.follow();
            assert!(reserve.count_blocks() * BLOCK > 1 << 20, "{} blocks", reserve.count_blocks());
        }
    }
}
