//! Limits the memory that a project can take by repeating variables, files and services.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::context::ReadError;

/// Maximum number of bytes that loading one project may read and generate.
pub const PROJECT_BYTES_MAX: usize = 64 << 20;

/// The number of bytes that loading a project has read and generated so far. Clones share the count.
#[derive(Debug, Clone, Default)]
pub struct Budget(Arc<AtomicUsize>);

impl Budget {
    /// Adds `bytes` to the count. Fails if the total exceeds [`PROJECT_BYTES_MAX`].
    pub(crate) fn spend(&self, bytes: usize) -> Result<(), ReadError> {
        let total = self.0.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if total > PROJECT_BYTES_MAX {
            Err(ReadError::TooLarge)
        } else {
            Ok(())
        }
    }
}
