//! Reserves disk space for the Raft database file, so that the file can still grow after tasks or other processes fill
//! the disk.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use nix::sys::statvfs::fstatvfs;

/// Maximum size of the reserved disk space, in bytes.
const MAX_RESERVE_BYTES: u64 = 64 << 20;

/// Maximum size of the reserved space on tmpfs, in bytes. The limit is lower there because the space occupies memory,
/// and because allocating [`MAX_RESERVE_BYTES`] would block the Raft thread for about 40 ms.
const MAX_RESERVE_BYTES_TMPFS: u64 = 5 << 20;

/// Limits the reserved disk space to 1/20 of the file system's free space.
const FREE_SPACE_DIVISOR: u64 = 20;

/// Size in bytes of the blocks that `st_blocks` counts (`stat(2)`).
const BLOCK: u64 = 512;

/// Disk blocks preallocated past the end of the state file (`fallocate(2)` with `FALLOC_FL_KEEP_SIZE`).
///
/// redb may truncate the state file when the database is closed, which releases these blocks. A placeholder file then
/// holds the space until the state file is opened again. Otherwise, the state file keeps them.
#[derive(Debug)]
pub(super) struct Reserve {
    file: File,
    /// Path of a placeholder file. While the Raft state file is closed, the reserved disk space is allocated to this
    /// placeholder.
    placeholder: PathBuf,
    /// Size in bytes that the Raft state file had when disk space was last reserved for it.
    size: Option<u64>,
    /// Number of bytes reserved past the end of the file.
    reserved: u64,
    /// Number of disk blocks that were allocated to the Raft state file after the last write.
    blocks: u64,
}

impl Reserve {
    /// Reserves space for the file at `path`. Returns `None` if the file cannot be opened.
    pub fn new(path: &Path) -> Option<Self> {
        let file = File::options().write(true).open(path).ok()?;
        let placeholder = path.with_extension("reserve");
        let held = fs::metadata(&placeholder).map_or(0, |file| file.blocks() * BLOCK);
        let reserved = held + bytes_past_end(&file);
        let _ = fs::remove_file(&placeholder);
        let mut reserve = Self {
            file,
            placeholder,
            size: None,
            reserved,
            blocks: 0,
        };
        reserve.renew();
        reserve.blocks = reserve.count_blocks();
        Some(reserve)
    }

    /// Reserves disk space again if redb has truncated the database file, which releases the reserved space. Call this
    /// after each redb commit and after closing the database.
    pub fn restore_if_released(&mut self) {
        if self.count_blocks() < self.blocks {
            self.size = None;
            self.renew();
        }
        self.blocks = self.count_blocks();
    }

    fn count_blocks(&self) -> u64 {
        self.file.metadata().map_or(0, |file| file.blocks())
    }

    /// Preallocates disk space beyond the end of the file if the file's size has changed since the last reservation. No
    /// more space is reserved if the file system is full or does not support `fallocate`.
    pub fn renew(&mut self) {
        let Ok(size) = self.file.metadata().map(|file| file.size()) else {
            return;
        };
        if self.size == Some(size) {
            return;
        }
        let free = fstatvfs(&self.file).map_or(0, |disk| disk.blocks_available() * disk.fragment_size());
        let on_tmpfs = fstatfs(&self.file).is_ok_and(|disk| disk.filesystem_type() == TMPFS_MAGIC);
        let largest = if on_tmpfs {
            MAX_RESERVE_BYTES_TMPFS
        } else {
            MAX_RESERVE_BYTES
        };
        if let Some(reserved) = allocate(
            &self.file,
            size,
            largest.min(self.reserved.max(free / FREE_SPACE_DIVISOR)),
        ) {
            (self.size, self.reserved) = (Some(size), reserved);
        }
    }
}

impl Drop for Reserve {
    fn drop(&mut self) {
        let placeholder = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&self.placeholder);
        let released = self.reserved.saturating_sub(bytes_past_end(&self.file));
        if !placeholder.is_ok_and(|file| released == 0 || allocate(&file, 0, released).is_some()) {
            let _ = fs::remove_file(&self.placeholder);
        }
    }
}

/// Returns the disk space that `file` holds beyond its size.
fn bytes_past_end(file: &File) -> u64 {
    file.metadata()
        .map_or(0, |file| (file.blocks() * BLOCK).saturating_sub(file.size()))
}

/// Preallocates `size + length` bytes of disk space for `file`, without changing its size. If that fails, retries with
/// 7/8 of `length`, then 6/8, and so on. Returns the number of bytes reserved beyond `size`, or `None` if all attempts
/// fail.
fn allocate(file: &File, size: u64, length: u64) -> Option<u64> {
    let mut lengths = (1..=8)
        .rev()
        .map(|eighths| length / 8 * eighths)
        .filter(|length| *length > 0);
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
    fn disk_space_is_reserved_past_end_of_file() {
        let dir = TempDir::new("reserve");
        std::fs::write(dir.file(), [1; 5000]).expect("write should succeed");
        let reserve = Reserve::new(&dir.file()).expect("file should be accessible");
        let file = reserve.file.metadata().expect("file should be accessible");
        assert_eq!(file.size(), 5000);
        assert!(file.blocks() * 512 > 1 << 20, "{} blocks", file.blocks());
    }

    #[test]
    fn disk_space_is_reserved_again_after_file_is_truncated() {
        let dir = TempDir::new("cut");
        std::fs::write(dir.file(), vec![1; 50_000]).expect("write should succeed");
        let mut reserve = Reserve::new(&dir.file()).expect("file should be accessible");
        // Grow the file and then truncate it, which releases the reserved disk space. Check that the space is reserved
        // again. The second iteration starts and ends at 60,000 bytes, so it checks that the release is detected even
        // if the file size is unchanged.
        for sizes in [[90_000, 60_000], [90_000, 60_000]] {
            for size in sizes {
                reserve.file.set_len(size).expect("file should be accessible");
            }
            reserve.restore_if_released();
            assert!(
                reserve.count_blocks() * BLOCK > 1 << 20,
                "{} blocks",
                reserve.count_blocks()
            );
        }
    }
}
