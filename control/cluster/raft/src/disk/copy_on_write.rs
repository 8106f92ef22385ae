//! A copy-on-write view of a file, which lets redb open a corrupt file without modifying it.
//!
//! redb repairs a database when it opens it, which modifies the file. The Raft state file is therefore first verified
//! through this view. redb gets write access to the real file only if the verification succeeds.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::ops::Bound;

use parking_lot::Mutex;
use redb::{BackendError, StorageBackend};

use super::body::forward_locks;

const PAGE: u64 = 4096;

/// A copy-on-write view of a file. Writes are kept in memory, and unmodified pages are read from the file. Lock
/// requests are forwarded to the file.
#[derive(Debug)]
pub(crate) struct CopyOnWrite<B> {
    file: B,
    changed: Mutex<Changed>,
}

#[derive(Debug)]
struct Changed {
    pages: HashMap<u64, Vec<u8>>,
    len: u64,
    /// Length in bytes of the leading part of the underlying file that is still visible in this view. Truncating the
    /// view reduces this length.
    visible: u64,
}

impl<B: StorageBackend> CopyOnWrite<B> {
    /// Creates a view of `file`. The view never writes to the file, but locking requires it to be open for writing.
    pub fn new(file: B) -> io::Result<Self> {
        let len = file.len()?;
        let changed = Mutex::new(Changed {
            pages: HashMap::new(),
            len,
            visible: len,
        });
        Ok(Self { file, changed })
    }

    /// Reads page `number` from the underlying file. Bytes at or beyond the offset `visible` read as zero.
    fn original(&self, number: u64, visible: u64) -> io::Result<Vec<u8>> {
        let mut page = vec![0; to_usize(PAGE)];
        let start = number * PAGE;
        let available = to_usize(visible.saturating_sub(start).min(PAGE));
        if available > 0 {
            self.file.read(start, &mut page[..available])?;
        }
        Ok(page)
    }
}

/// Splits `[offset, offset + len)` at page boundaries. Yields the page number, the range within the page and the range
/// within the caller's buffer.
fn split_into_pages(
    offset: u64,
    len: usize,
) -> impl Iterator<Item = (u64, std::ops::Range<usize>, std::ops::Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        if done == len {
            return None;
        }
        let at = offset + done as u64;
        let start = to_usize(at % PAGE);
        let count = (to_usize(PAGE) - start).min(len - done);
        let piece = (at / PAGE, start..start + count, done..done + count);
        done += count;
        Some(piece)
    })
}

/// Converts a length to `usize`. The callers' lengths always fit, because they are bounded by the size of a page or an
/// in-memory buffer.
fn to_usize(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

impl<B: StorageBackend> StorageBackend for CopyOnWrite<B> {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.changed.lock().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let changed = self.changed.lock();
        if offset
            .checked_add(out.len() as u64)
            .is_none_or(|end| end > changed.len)
        {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        for (number, in_page, in_out) in split_into_pages(offset, out.len()) {
            match changed.pages.get(&number) {
                Some(page) => out[in_out].copy_from_slice(&page[in_page]),
                None => out[in_out].copy_from_slice(&self.original(number, changed.visible)?[in_page]),
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut changed = self.changed.lock();
        changed.pages.retain(|number, _| number * PAGE < len);
        if let Some(page) = changed.pages.get_mut(&(len / PAGE)) {
            page[to_usize(len % PAGE)..].fill(0);
        }
        changed.visible = changed.visible.min(len);
        changed.len = len;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut changed = self.changed.lock();
        let visible = changed.visible;
        for (number, in_page, in_data) in split_into_pages(offset, data.len()) {
            let page = match changed.pages.entry(number) {
                Entry::Occupied(page) => page.into_mut(),
                Entry::Vacant(free) => free.insert(self.original(number, visible)?),
            };
            page[in_page].copy_from_slice(&data[in_data]);
        }
        changed.len = changed.len.max(offset + data.len() as u64);
        Ok(())
    }

    forward_locks!(file);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_on_write_view_returns_written_data_without_modifying_file() {
        let dir = crate::testing::TempDir::new("overlay");
        let path = dir.path().join("file");
        let original: Vec<u8> = (0..10_000_u32)
            .map(|byte| u8::try_from(byte % 251).expect("value should fit the integer type"))
            .collect();
        std::fs::write(&path, &original).expect("write should succeed");
        let file = std::fs::File::options()
            .read(true)
            .write(true)
            .open(&path)
            .expect("file should open");
        let file = redb::backends::FileBackend::new(file);
        let view = CopyOnWrite::new(file).expect("copy-on-write view should be created");

        view.write(4_090, &[0xee; 20]).expect("write should succeed");
        view.set_len(20_000).expect("resize should succeed");
        let mut seen = vec![0; 20_000];
        view.read(0, &mut seen).expect("read should succeed");
        let mut wanted = original.clone();
        wanted[4_090..4_110].fill(0xee);
        wanted.resize(20_000, 0);
        assert!(seen == wanted);
        assert!(view.read(19_999, &mut [0; 2]).is_err());

        view.set_len(100).expect("truncation should succeed");
        view.set_len(8_192).expect("resize should succeed");
        let mut seen = vec![1; 8_192];
        view.read(0, &mut seen).expect("read should succeed");
        assert!(seen[..100] == original[..100] && seen[100..].iter().all(|byte| *byte == 0));
        assert!(std::fs::read(&path).expect("read should succeed") == original);
    }
}
