//! Persistent Raft state and the [`Disk`] trait that stores it.
//!
//! [`RedbDisk`] is the production implementation. Its state file consists of a header followed by a redb database
//! whose rows can be encrypted. Tests and the simulation use an in-memory implementation.

pub mod birth;
mod body;
mod copy_on_write;
mod encryption;
mod header;
mod journal;
#[cfg(any(test, feature = "testing"))]
mod memory;
mod redb_disk;
mod reserve;
mod row;
mod table;

use std::path::{Path, PathBuf};

use raft::eraftpb::{Entry, HardState, Snapshot};

use crate::position::LogPosition;

#[cfg(test)]
pub(crate) use body::{Backend, Body};
#[cfg(test)]
pub(crate) use copy_on_write::CopyOnWrite;
pub use encryption::{DataKey, Encryption, KeyRing};
#[cfg(test)]
pub(crate) use header::HEADER_BYTES;
#[cfg(any(test, feature = "testing"))]
pub use memory::{MemoryDisk, SyncFault};
pub use redb_disk::RedbDisk;

/// The persistent state of a Raft node, as loaded at startup.
#[derive(Debug, Clone, PartialEq)]
pub struct PersistentState {
    /// Raft ID of the manager that owns this state.
    pub raft_id: u64,
    /// Current term, vote, and a lower bound on the commit index.
    pub hard_state: HardState,
    /// Position of the last entry removed by log compaction.
    pub compacted: LogPosition,
    /// Consecutive log entries that follow `compacted`.
    pub entries: Vec<Entry>,
    /// The latest snapshot. Every node is created with an initial snapshot.
    pub snapshot: Snapshot,
}

/// A set of changes to the persistent state that is written atomically.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WriteBatch {
    /// A snapshot that replaces the stored one.
    pub snapshot: Option<Snapshot>,
    /// Log entries to remove before `entries` are appended.
    pub compact: Option<Compact>,
    /// Entries to append. Existing entries at or after the first new index are removed.
    pub entries: Vec<Entry>,
    /// A hard state that replaces the stored one.
    pub hard_state: Option<HardState>,
}

/// The range of entries that a log compaction removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compact {
    /// All entries up to and including this position. The snapshot must cover them.
    UpTo(LogPosition),
    /// All entries in the log. They are replaced by a snapshot that ends at this position.
    All(LogPosition),
}

/// Durable storage for one Raft node.
///
/// Appended batches are durable once [`Disk::sync`] returns, and several batches can share one sync. After an error,
/// the batches appended since the last sync may or may not have been written. Call [`Disk::recover`] and append them
/// again.
pub trait Disk: Send {
    /// Appends a batch of changes. The batch becomes durable at the next sync.
    fn append(&mut self, write: &WriteBatch) -> Result<(), DiskError>;
    /// Makes all appended batches durable.
    fn sync(&mut self) -> Result<(), DiskError>;
    /// Restores the last durable state after an error.
    fn recover(&mut self) -> Result<(), DiskError>;
    /// Flushes to disk any metadata that [`Disk::sync`] left unflushed, such as the commit number in the file header.
    /// [`RedbDisk`] also empties its write-ahead journal into the database if a burst of writes has made it long.
    ///
    /// Call this periodically, but never between [`Disk::append`] and the following [`Disk::sync`].
    fn sync_deferred(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
    /// Switches new writes to `encryption`. Call [`Disk::reencrypt_some`] afterwards to convert the existing data.
    ///
    /// Fails if `encryption` lacks the key of the existing data.
    fn reencrypt(&mut self, encryption: &Encryption) -> Result<(), DiskError> {
        let _ = encryption;
        Ok(())
    }
    /// Re-encrypts the next portion of the existing data with the current key and syncs it. Returns `true` when no data
    /// is left. Must not be called between an append and its sync.
    fn reencrypt_some(&mut self) -> Result<bool, DiskError> {
        Ok(true)
    }
    /// Atomically replaces the storage with a copy of the current state, which drops the deleted and overwritten rows
    /// that remain in unused space. Must not be called between an append and its sync.
    ///
    /// Fails with [`DiskError::Full`] if the copy does not fit. Call [`Disk::recover`] before the next write.
    fn rewrite(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
}

/// An error reading or writing the persistent state.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// A state file cannot be created because one already exists.
    #[error("Raft state file {} already exists and was not modified", path.display())]
    Exists { path: PathBuf },
    /// The state file does not exist.
    #[error("Raft state file {} does not exist", path.display())]
    Missing { path: PathBuf },
    /// The state file is corrupt. The daemon adds recovery advice to the message (`stored_identity.rs` in `meshd`).
    #[error("Raft state file {} is corrupt ({what})", path.display())]
    Corrupt {
        path: PathBuf,
        /// Description of the corruption.
        what: String,
    },
    /// Another process has locked the state file.
    #[error("Raft state file {} is locked; is another meshd using this data directory?", path.display())]
    InUse { path: PathBuf },
    /// The state file has an unsupported format version, usually because a newer release wrote it.
    #[error("Raft state file {} has unsupported format version {found} (this meshd supports up to {known}); \
         use the meshd release that wrote the file", path.display())]
    Format {
        path: PathBuf,
        /// Format version of the file.
        found: u32,
        /// Newest format version that this release supports.
        known: u32,
    },
    /// The state file is encrypted with a key that was not provided.
    #[error("{} is encrypted with data key {id}, which is not available", path.display())]
    MissingKey {
        path: PathBuf,
        /// ID of the missing key.
        id: u32,
    },
    /// The file system is full or the disk quota is exceeded.
    #[error("no space left for {}; free some disk space", path.display())]
    Full { path: PathBuf },
    /// Any other I/O error.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        path: PathBuf,
        /// The operation that failed, as a verb such as "open" or "write".
        operation: &'static str,
        source: std::io::Error,
    },
}

impl DiskError {
    /// Returns whether the disk is full, in which case the write can be retried without a restart.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Full { .. })
    }

    /// Converts an I/O error, mapping a full disk to [`DiskError::Full`] and a missing file to [`DiskError::Missing`].
    pub fn io(path: &Path, operation: &'static str, source: std::io::Error) -> Self {
        use std::io::ErrorKind::{NotFound, QuotaExceeded, StorageFull};
        let path = path.to_owned();
        match source.kind() {
            StorageFull | QuotaExceeded => Self::Full { path },
            NotFound => Self::Missing { path },
            _ => Self::Io {
                path,
                operation,
                source,
            },
        }
    }
}
