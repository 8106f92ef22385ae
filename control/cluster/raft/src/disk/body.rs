//! The body of a state file: everything after the header, which is the whole file to redb.

use std::io;
use std::ops::Bound;
use std::sync::Arc;

use redb::{BackendError, StorageBackend};

use super::header::PAGE;

/// The bytes of a state file, shared by redb and the header.
pub(crate) type Backend = Arc<dyn StorageBackend>;

/// Forwards the methods of a [`StorageBackend`] that lock and close to `self.$inner`.
macro_rules! forward_locks {
    ($inner:tt) => {
        fn close(&self) -> io::Result<()> {
            self.$inner.close()
        }

        fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
            self.$inner.try_lock_range(start, end)
        }

        fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
            self.$inner.try_lock_shared_range(start, end)
        }

        fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
            self.$inner.lock_range(start, end)
        }

        fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
            self.$inner.lock_shared_range(start, end)
        }

        fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
            self.$inner.unlock_range(start, end)
        }

        fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
            self.$inner.query_lock_range(start, end)
        }
    };
}
pub(super) use forward_locks;

/// The body of a file. Offsets are shifted by the header; locked ranges mean something to redb alone and are not.
#[derive(Debug)]
pub(crate) struct Body(pub Backend);

impl StorageBackend for Body {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.len()?.saturating_sub(PAGE))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(in_file(offset)?, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(in_file(len)?)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(in_file(offset)?, data)
    }

    forward_locks!(0);
}

/// The offset in the whole file. It may overflow, as a damaged file can name any offset.
fn in_file(offset: u64) -> io::Result<u64> {
    offset.checked_add(PAGE).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
