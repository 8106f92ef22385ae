//! A manager's state file: a header followed by a redb database that holds the persistent Raft state.
//!
//! Each commit costs one sync, and small commits go to the [`journal`] first. When the file is opened, the [`header`]
//! reveals whether redb fell back to an older commit. Such a file is rejected, because it has lost acknowledged writes.

use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redb::backends::FileBackend;
use redb::{Builder, Database, ReadableDatabase as _, StorageBackend, WriteTransaction};

use super::birth::replace_state_file;
use super::body::{Backend, Body};
use super::copy_on_write::CopyOnWrite;
use super::encryption::Encryption;
use super::header::{self, HeaderError};
use super::journal;
use super::reserve::Reserve;
use super::row::RowDecodeError;
use super::table::{self, ReencryptCursor, TableError};
use super::{Disk, DiskError, PersistentState, WriteBatch};

/// Size of redb's page cache in bytes. It can be small because the log is only read at startup.
const CACHE_BYTES: usize = 8 << 20;

/// Approximate number of bytes to re-encrypt with a new key in each commit. Re-encrypting this amount takes a few
/// milliseconds.
const REENCRYPT_BYTES: usize = 1 << 20;

/// Offset of the flags byte in redb's file header (its `docs/design.md`).
const FLAGS: u64 = 9;
/// redb flag: the last commit was a two-phase commit, so redb trusts its list of free pages.
const TWO_PHASE: u8 = 4;
/// redb flag: the file was not closed cleanly.
const UNCLEAN: u8 = 2;

/// A [`Disk`] backed by an open state file.
pub struct RedbDisk {
    path: PathBuf,
    encryption: Encryption,
    /// The open redb transaction. After the file is opened, it holds the replayed journal. `sync` does nothing without a
    /// transaction, so `append` must begin one. The field is declared before `database` so that it is dropped first.
    txn: Option<WriteTransaction>,
    database: Option<Database>,
    backend: Backend,
    /// Number of the last durable commit.
    commit: u64,
    /// Index at which the next record is written to the write-ahead journal, or `None` if the next commit must go
    /// directly to redb.
    journal_slot: Option<u64>,
    /// The writes that are durable in the journal but have not been applied to `txn`, oldest first.
    journaled: Vec<WriteBatch>,
    /// The writes that were appended since the last sync.
    unsynced: Vec<WriteBatch>,
    /// Whether the header has been written since it was last synced.
    header_unsynced: bool,
    /// The position at which re-encryption continues, or `None` if it is not in progress.
    reencrypting: Option<ReencryptCursor>,
    /// Guard for the disk space that is reserved for the state file. `None` if no space is reserved, as for in-memory
    /// state or after `open_rolled_back`.
    ///
    /// Closing the database can release the space, so the guard reserves it again when dropped. The field is declared last
    /// so that it is dropped after the database.
    reserve: Option<Reserve>,
}

/// Whether to accept a database that has lost commits. A database has lost commits if its last commit is older than the
/// one recorded in the file header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rollback {
    Refused,
    Accepted,
}

impl RedbDisk {
    /// Creates a state file that contains `saved`. The file is written under a temporary name and appears at `path`
    /// atomically. Fails if `path` already exists.
    pub fn create_encrypted(
        path: &Path,
        encryption: &Encryption,
        saved: &PersistentState,
    ) -> Result<Self, DiskError> {
        if path.exists() {
            return Err(DiskError::Exists {
                path: path.to_owned(),
            });
        }
        let temp_path = path.with_extension("new");
        let io = |operation| move |source| DiskError::io(path, operation, source);
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&temp_path);
        Self::initialize(
            path,
            encryption,
            saved,
            &file_backend(file.map_err(io("create"))?),
        )?;
        std::fs::hard_link(&temp_path, path).map_err(io("create"))?;
        std::fs::remove_file(&temp_path).map_err(io("create"))?;
        sync_directory(path).map_err(io("create"))?;
        let mut disk = Self::attach(path, encryption, open_backend(path)?)?;
        disk.reserve = Reserve::new(path);
        Ok(disk)
    }

    /// Writes the file header and the first commit to `backend`, the storage of an empty Raft state file. The first
    /// commit contains `saved`.
    fn initialize(
        path: &Path,
        encryption: &Encryption,
        saved: &PersistentState,
        backend: &Backend,
    ) -> Result<(), DiskError> {
        header::create(&**backend).map_err(|error| header_error(path, "create", error))?;
        let database = builder()
            .create_with_backend(Body(Arc::clone(backend)))
            .map_err(|error| redb_error(path, "create", error.into()))?;
        let txn = database
            .begin_write()
            .map_err(|error| redb_error(path, "write", error.into()))?;
        table::create(&txn, encryption, saved)
            .and_then(|()| table::put_commit(&txn, encryption, 1))
            .map_err(|error| table_error(path, "write", error))?;
        txn.commit()
            .map_err(|error| redb_error(path, "write", error.into()))?;
        header::record_commit(&**backend, encryption, 1)
            .map_err(|error| header_error(path, "write", error))?;
        drop(database);
        backend
            .sync_data()
            .map_err(|source| DiskError::io(path, "write", source.into()))
    }

    /// Verifies, loads and opens a state file.
    ///
    /// Fails if the file is missing, locked, corrupt or encrypted with an unknown key. A corrupt file is not modified.
    pub fn open_encrypted(
        path: &Path,
        encryption: &Encryption,
    ) -> Result<(Self, PersistentState), DiskError> {
        let (mut disk, saved) =
            Self::open_verified(path, encryption, open_backend(path)?, Rollback::Refused)?;
        // The previous process may have stopped in `rewrite` before its rename was durable.
        sync_directory(path).map_err(|source| DiskError::io(path, "open", source))?;
        disk.reserve = Reserve::new(path);
        Ok((disk, saved))
    }

    /// Opens a state file at its last readable commit, even if later commits are corrupt. Used for
    /// `--force-new-cluster`, where no other manager can supply the lost commits.
    pub fn open_rolled_back(
        path: &Path,
        encryption: &Encryption,
    ) -> Result<(Self, PersistentState), DiskError> {
        Self::open_verified(path, encryption, open_backend(path)?, Rollback::Accepted)
    }

    fn open_verified(
        path: &Path,
        encryption: &Encryption,
        backend: Backend,
        rollback: Rollback,
    ) -> Result<(Self, PersistentState), DiskError> {
        let saved = verify(path, encryption, &backend, rollback)?;
        Ok((Self::attach(path, encryption, backend)?, saved))
    }

    fn attach(path: &Path, encryption: &Encryption, backend: Backend) -> Result<Self, DiskError> {
        header::check(&*backend).map_err(|error| header_error(path, "read", error))?;
        let database = open_checked(path, Body(Arc::clone(&backend)))?;
        let (txn, found) = replay(path, encryption, &database, &backend)?;
        // Commit numbers must never be reused. Both the database and the file header record the last number, so
        // continue from the higher of the two. The header's number is higher if the database was rolled back to an
        // older commit.
        let commit = found.max(header::last_commit(&*backend, encryption).unwrap_or(found));
        let (path, encryption) = (path.to_owned(), encryption.clone());
        let database = Some(database);
        Ok(Self {
            path,
            encryption,
            txn: Some(txn),
            database,
            backend,
            commit,
            journal_slot: None,
            journaled: Vec::new(),
            unsynced: Vec::new(),
            header_unsynced: true,
            reencrypting: None,
            reserve: None,
        })
    }

    fn begin(&mut self) -> Result<WriteTransaction, DiskError> {
        match (self.txn.take(), &self.database) {
            (Some(txn), _) => Ok(txn),
            (None, Some(database)) => database
                .begin_write()
                .map_err(|error| redb_error(&self.path, "write", error.into())),
            (None, None) => Err(DiskError::Missing {
                path: self.path.clone(),
            }),
        }
    }

    /// Writes the pending batch of changes to the write-ahead journal and syncs the journal. Returns `false` if the
    /// journal cannot be used. The caller must then commit to redb instead.
    fn sync_journal(&mut self, commit: u64) -> Result<bool, HeaderError> {
        let (Some(slot), [write]) = (self.journal_slot.take(), &self.unsynced[..]) else {
            return Ok(false);
        };
        self.journal_slot = journal::append(&*self.backend, &self.encryption, slot, commit, write)?;
        Ok(self
            .journal_slot
            .map(|_| self.backend.sync_data())
            .transpose()?
            .is_some())
    }

    /// Writes the state that is committed in redb to a new state file at `path`, and opens that file.
    fn copy_to(&self, path: &Path) -> Result<Self, DiskError> {
        let database = self.database.as_ref().ok_or_else(|| DiskError::Missing {
            path: self.path.clone(),
        })?;
        let txn = database
            .begin_read()
            .map_err(|error| redb_error(&self.path, "read", error.into()))?;
        let saved =
            table::read(&txn, &self.encryption).map_err(|error| table_error(&self.path, "read", error))?;
        let failed = |source| DiskError::io(path, "create", source);
        let file = File::create_new(path).map_err(failed)?;
        std::fs::metadata(&self.path)
            .and_then(|old| file.set_permissions(old.permissions()))
            .map_err(failed)?;
        Self::initialize(path, &self.encryption, &saved, &file_backend(file))?;
        Self::attach(&self.path, &self.encryption, open_backend(path)?)
    }

    fn record_commit(&self, commit: u64) -> Result<(), DiskError> {
        header::record_commit(&*self.backend, &self.encryption, commit)
            .map_err(|error| header_error(&self.path, "write", error))
    }
}

#[cfg(test)]
impl RedbDisk {
    /// Creates an unencrypted state file.
    pub fn create(path: &Path, saved: &PersistentState) -> Result<Self, DiskError> {
        Self::create_encrypted(path, &Encryption::Plaintext, saved)
    }

    /// Opens an unencrypted state file.
    pub fn open(path: &Path) -> Result<(Self, PersistentState), DiskError> {
        Self::open_encrypted(path, &Encryption::Plaintext)
    }

    /// Opens a state file that is stored in an in-memory backend.
    pub(crate) fn open_in_memory(
        encryption: &Encryption,
        bytes: Backend,
    ) -> Result<(Self, PersistentState), DiskError> {
        Self::open_verified(Path::new("memory"), encryption, bytes, Rollback::Refused)
    }

    /// Creates a state file in an in-memory backend.
    pub(crate) fn create_in_memory(
        encryption: &Encryption,
        saved: &PersistentState,
        bytes: Backend,
    ) -> Result<Self, DiskError> {
        let path = Path::new("memory");
        Self::initialize(path, encryption, saved, &bytes)?;
        Self::attach(path, encryption, bytes)
    }
}

impl Disk for RedbDisk {
    fn append(&mut self, write: &WriteBatch) -> Result<(), DiskError> {
        self.txn = Some(self.begin()?);
        self.unsynced.push(write.clone());
        Ok(())
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        let Some(txn) = self.txn.take() else { return Ok(()) };
        let commit = self.commit + 1;
        if self
            .sync_journal(commit)
            .map_err(|error| header_error(&self.path, "write", error))?
        {
            self.txn = Some(txn);
            self.journaled.append(&mut self.unsynced);
        } else {
            let writes: Vec<_> = self.journaled.drain(..).chain(self.unsynced.drain(..)).collect();
            table::write(&txn, &self.encryption, &writes)
                .and_then(|()| table::put_commit(&txn, &self.encryption, commit))
                .map_err(|error| table_error(&self.path, "write", error))?;
            txn.commit()
                .map_err(|error| redb_error(&self.path, "write", error.into()))?;
            self.journal_slot = Some(journal::FIRST_SLOT);
            if let Some(reserve) = &mut self.reserve {
                reserve.restore_if_released();
            }
        }
        self.commit = commit;
        self.header_unsynced = true;
        self.record_commit(commit)
    }

    /// Reopens the file at its last commit, because redb rejects all operations after an I/O error.
    fn recover(&mut self) -> Result<(), DiskError> {
        self.txn = None;
        self.database = None;
        if let Some(reserve) = &mut self.reserve {
            reserve.restore_if_released();
        }
        let mut opened = Self::attach(&self.path, &self.encryption, open_backend(&self.path)?)?;
        (opened.reencrypting, opened.reserve) = (self.reencrypting, self.reserve.take());
        let commit = std::mem::replace(self, opened).commit;
        if self.commit < commit {
            return Err(rolled_back(&self.path, self.commit, commit));
        }
        Ok(())
    }

    fn sync_deferred(&mut self) -> Result<(), DiskError> {
        if self
            .journal_slot
            .take_if(|slot| *slot > journal::FIRST_SLOT + journal::RETAINED_SLOTS)
            .is_some()
        {
            self.sync()?;
        }
        if !std::mem::take(&mut self.header_unsynced) {
            return Ok(());
        }
        if let Some(reserve) = &mut self.reserve {
            reserve.renew();
        }
        self.backend
            .sync_data()
            .map_err(|source| DiskError::io(&self.path, "write", source.into()))
    }

    fn reencrypt(&mut self, encryption: &Encryption) -> Result<(), DiskError> {
        if let Some(id) = encryption.missing_key(&self.encryption) {
            return Err(DiskError::MissingKey {
                path: self.path.clone(),
                id,
            });
        }
        self.encryption = encryption.clone();
        self.reencrypting = Some(ReencryptCursor::default());
        Ok(())
    }

    fn reencrypt_some(&mut self) -> Result<bool, DiskError> {
        let Some(cursor) = self.reencrypting else {
            return Ok(true);
        };
        let txn = self.begin()?;
        let cursor = table::reencrypt(&txn, &self.encryption, cursor, REENCRYPT_BYTES)
            .map_err(|error| table_error(&self.path, "write", error))?;
        (self.txn, self.journal_slot) = (Some(txn), None);
        self.sync()?;
        self.reencrypting = cursor;
        if cursor.is_none() {
            // The file header holds two commit records. Re-encrypt the older record to finish the key rotation. Before
            // that, sync the newer record to disk, so that a crash cannot damage both records.
            self.sync_deferred()?;
            self.record_commit(self.commit - 1)?;
            // The journal's records are obsolete, but the previous key could still decrypt them.
            header::erase_from(&*self.backend, journal::FIRST_SLOT)
                .map_err(|source| DiskError::io(&self.path, "write", source))?;
            self.header_unsynced = true;
        }
        Ok(cursor.is_none())
    }

    fn rewrite(&mut self) -> Result<(), DiskError> {
        // Commit the journal's records to redb, from which the copy is read.
        self.journal_slot = None;
        self.sync()?;
        let temp_path = self.path.with_extension("new");
        // A file that a crash has left behind must not be truncated, because it can be a hard link to the state file.
        let _ = std::fs::remove_file(&temp_path);
        let copy = self
            .copy_to(&temp_path)
            .inspect_err(|_| drop(std::fs::remove_file(&temp_path)))?;
        // This error is never `Full`, because writes must stop while it is unknown which file would survive a crash.
        replace_state_file(&temp_path, &self.path).map_err(|source| DiskError::Io {
            path: self.path.clone(),
            operation: "replace",
            source,
        })?;
        *self = copy;
        self.reserve = Reserve::new(&self.path);
        Ok(())
    }
}

fn builder() -> Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

fn open_backend(path: &Path) -> Result<Backend, DiskError> {
    let file = File::options().read(true).write(true).open(path);
    file.map(file_backend)
        .map_err(|source| DiskError::io(path, "open", source))
}

fn file_backend(file: File) -> Backend {
    Arc::new(FileBackend::new(file))
}

/// Reads and verifies the entire Raft state in the file. redb may repair a database while opening it, so it is given a
/// copy-on-write view that leaves the file unmodified.
fn verify(
    path: &Path,
    encryption: &Encryption,
    backend: &Backend,
    rollback: Rollback,
) -> Result<PersistentState, DiskError> {
    header::check(&**backend).map_err(|error| header_error(path, "read", error))?;
    let attempt = catch_unwind(AssertUnwindSafe(|| {
        let view = CopyOnWrite::new(Body(Arc::clone(backend)));
        let database = open_checked(path, view.map_err(|source| DiskError::io(path, "open", source))?)?;
        let (txn, commit) = replay(path, encryption, &database, backend)?;
        txn.commit()
            .map_err(|error| redb_error(path, "read", error.into()))?;
        let txn = database
            .begin_read()
            .map_err(|error| redb_error(path, "read", error.into()))?;
        let saved = table::read(&txn, encryption).map_err(|error| table_error(path, "read", error))?;
        Ok((saved, commit))
    }));
    let corrupt = |_| DiskError::Corrupt {
        path: path.to_owned(),
        what: "redb panicked while reading the file".to_owned(),
    };
    let (saved, commit) = attempt.map_err(corrupt)??;
    let recorded =
        header::last_commit(&**backend, encryption).map_err(|error| header_error(path, "read", error))?;
    if commit < recorded && rollback == Rollback::Refused {
        return Err(rolled_back(path, commit, recorded));
    }
    Ok(saved)
}

/// Applies the records of the write-ahead journal to a new redb write transaction. Returns that transaction without
/// committing it, together with the commit number that the database has reached after those records.
fn replay(
    path: &Path,
    encryption: &Encryption,
    database: &Database,
    backend: &Backend,
) -> Result<(WriteTransaction, u64), DiskError> {
    let failed = |error| table_error(path, "read", error);
    let txn = database
        .begin_read()
        .map_err(|error| redb_error(path, "read", error.into()))?;
    let commit = table::commit(&txn, encryption).map_err(failed)?;
    let header = header::read(&**backend).map_err(|error| header_error(path, "read", error))?;
    let writes = journal::read(&header, encryption, commit);
    let txn = database
        .begin_write()
        .map_err(|error| redb_error(path, "read", error.into()))?;
    table::write(&txn, encryption, &writes).map_err(failed)?;
    Ok((txn, commit + writes.len() as u64))
}

/// Opens a database after marking its file as unclean. The mark forces redb to verify the checksum of every page.
///
/// After a clean shutdown, redb would skip this check and trust its list of free pages. A corrupt list would then make
/// redb panic.
fn open_checked(path: &Path, body: impl StorageBackend) -> Result<Database, DiskError> {
    let mut flags = [0];
    body.read(FLAGS, &mut flags)
        .and_then(|()| body.write(FLAGS, &[flags[0] & !TWO_PHASE | UNCLEAN]))
        .map_err(|error| redb_error(path, "open", error.into()))?;
    builder()
        .create_with_backend(body)
        .map_err(|error| redb_error(path, "open", error.into()))
}

fn rolled_back(path: &Path, commit: u64, recorded: u64) -> DiskError {
    let what = format!(
        "transaction {recorded} was committed to disk, but no transaction after {commit} can be read"
    );
    DiskError::Corrupt {
        path: path.to_owned(),
        what,
    }
}

fn header_error(path: &Path, operation: &'static str, error: HeaderError) -> DiskError {
    match error {
        HeaderError::Io(error) => redb_error(path, operation, redb::Error::Io(error)),
        HeaderError::Format { found } => DiskError::Format {
            path: path.to_owned(),
            found,
            known: header::FORMAT,
        },
        other => DiskError::Corrupt {
            path: path.to_owned(),
            what: other.to_string(),
        },
    }
}

fn table_error(path: &Path, operation: &'static str, error: TableError) -> DiskError {
    match error {
        TableError::Redb(error) => redb_error(path, operation, error),
        TableError::Row(RowDecodeError::NoKey { key: id, .. }) => DiskError::MissingKey {
            path: path.to_owned(),
            id,
        },
        other => DiskError::Corrupt {
            path: path.to_owned(),
            what: other.to_string(),
        },
    }
}

fn redb_error(path: &Path, operation: &'static str, error: redb::Error) -> DiskError {
    use std::io::ErrorKind::{InvalidData, UnexpectedEof};
    match error {
        redb::Error::Io(source) if matches!(source.kind(), UnexpectedEof | InvalidData) => {
            DiskError::Corrupt {
                path: path.to_owned(),
                what: source.to_string(),
            }
        }
        redb::Error::Io(source) => DiskError::io(path, operation, source),
        redb::Error::DatabaseAlreadyOpen => DiskError::InUse {
            path: path.to_owned(),
        },
        redb::Error::PreviousIo => {
            DiskError::io(path, operation, std::io::Error::other("an earlier write failed"))
        }
        other => DiskError::Corrupt {
            path: path.to_owned(),
            what: other.to_string(),
        },
    }
}

pub(super) fn sync_directory(path: &Path) -> std::io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}
