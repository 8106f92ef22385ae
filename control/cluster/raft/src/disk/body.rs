//! A view of the Raft state file that hides its header, so that the redb database sees the rest as a complete
//! file.

use std::io;
use std::ops::Bound;
use std::sync::Arc;

use redb::{BackendError, StorageBackend};

use super::header::HEADER_BYTES;

/// The storage of a whole Raft state file. It is shared by the redb database and the code that reads and writes the
/// file's header.
pub(crate) type Backend = Arc<dyn StorageBackend>;

/// Implements the locking and closing methods of [`StorageBackend`] by forwarding them to `self.$inner`.
macro_rules! forward_locks {
    ($inner:tt) => {
        fn close(&self) -> Result<(), BackendError> {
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

/// A view of the Raft state file without its header. The header size is added to the offset of each read and
/// write. The byte ranges of file locks are passed on unchanged, because only redb interprets them.
#[derive(Debug)]
pub(crate) struct Body(pub Backend);

impl Body {
    /// Converts an offset from the end of the header to an offset from the start of the file. Fails on overflow, since
    /// a corrupt file can contain any offset.
    fn file_offset(offset: u64) -> io::Result<u64> {
        offset
            .checked_add(HEADER_BYTES as u64)
            .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

impl StorageBackend for Body {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.len()?.saturating_sub(Self::file_offset(0)?))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.read(Self::file_offset(offset)?, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.0.set_len(Self::file_offset(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.write(Self::file_offset(offset)?, data)
    }

    forward_locks!(0);
}
