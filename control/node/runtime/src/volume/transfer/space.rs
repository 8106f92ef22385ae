//! Decides whether a copy of a volume fits on a disk.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::statvfs;

/// Maximum number of bytes that a copy must leave free. On a disk of less than 20 GB, the margin is 5% of its size.
const MARGIN_MAX: u64 = 1_000_000_000;

/// Time between two measurements of a [`MarginWatch`].
const WATCH_INTERVAL: Duration = Duration::from_millis(20);

/// The size and the free space of a file system, in bytes.
pub struct Space {
    total: u64,
    pub free: u64,
}

impl Space {
    pub fn of(path: &Path) -> io::Result<Self> {
        let disk = statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Ok(Self { total: bytes(disk.f_blocks), free: bytes(disk.f_bavail) })
    }

    /// Returns an error message unless `size` bytes fit. With `keeps_margin`, they must also leave a margin free.
    pub fn shortage(&self, size: u64, keeps_margin: bool) -> Option<String> {
        let margin = if keeps_margin { (self.total / 20).min(MARGIN_MAX) } else { 0 };
        let [needed, reserved, free] = [size, margin, self.free].map(|bytes| bytes.div_ceil(1_000_000));
        let reserve =
            if self.free < size { String::new() } else { format!(" and must leave {reserved} MB free") };
        (self.free < size.saturating_add(margin))
            .then(|| format!("it needs {needed} MB{reserve}, but only {free} MB are free"))
    }
}

/// A cheap check that a disk still has its margin, for use while a snapshot occupies the disk.
pub struct MarginWatch {
    path: PathBuf,
    due: Cell<Instant>,
}

impl MarginWatch {
    pub fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), due: Cell::new(Instant::now()) }
    }

    pub fn check(&self) -> io::Result<()> {
        if Instant::now() < self.due.get() {
            return Ok(());
        }
        self.due.set(Instant::now() + WATCH_INTERVAL);
        let full =
            || io::Error::other("the disk became nearly full, so the snapshot was deleted; free some space");
        Space::of(&self.path)?.shortage(0, true).map_or(Ok(()), |_| Err(full()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_must_leave_margin_free() {
        let space = Space { total: 100_000_000, free: 10_000_000 };
        assert_eq!(space.shortage(5_000_000, true), None);
        assert_eq!(space.shortage(6_000_000, false), None);
        let shortage = space.shortage(6_000_000, true).unwrap();
        assert_eq!(shortage, "it needs 6 MB and must leave 5 MB free, but only 10 MB are free");
    }
}
