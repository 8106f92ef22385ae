//! The tables of the redb database file that holds a manager's Raft state. All functions run inside a transaction
//! provided by the caller.

use bytes::Bytes;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState, Snapshot, SnapshotMetadata};
use redb::{
    ReadTransaction, ReadableTable as _, ReadableTableMetadata as _, TableDefinition, WriteTransaction,
};

use super::encryption::Encryption;
use super::row::{self, RowDecodeError, RowId, RowKey};
use super::{Compact, PersistentState, WriteBatch};
use crate::position::LogPosition;

const META: TableDefinition<'static, &str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<'static, u64, &[u8]> = TableDefinition::new("log");
/// The data of the latest snapshot, split into rows numbered from 0.
const SNAPSHOT: TableDefinition<'static, u64, &[u8]> = TableDefinition::new("snapshot");

/// Number of snapshot bytes per row. redb rounds each row's allocation up to a power of two, so this value is 4 KiB
/// less than 1 MiB to leave space for the row's overhead.
const SNAPSHOT_ROW_BYTES: usize = (1 << 20) - 4096;

/// An error reading or writing the tables.
#[derive(Debug, thiserror::Error)]
pub(super) enum TableError {
    #[error(transparent)]
    Redb(#[from] redb::Error),
    #[error(transparent)]
    Row(#[from] RowDecodeError),
    #[error("{what}: {source}")]
    Proto {
        what: &'static str,
        source: protobuf::ProtobufError,
    },
    #[error("{what}: {source}")]
    Decode {
        what: &'static str,
        source: mesh_encoding::DecodeError,
    },
    #[error("{what} is missing")]
    Missing { what: &'static str },
    #[error("expected log entry {wanted}, found entry {found}")]
    Gap { found: u64, wanted: u64 },
    #[error("snapshot has {found} bytes, expected {wanted}")]
    SnapshotLength { found: u64, wanted: u64 },
}

impl From<redb::TableError> for TableError {
    fn from(error: redb::TableError) -> Self {
        Self::Redb(error.into())
    }
}

impl From<redb::StorageError> for TableError {
    fn from(error: redb::StorageError) -> Self {
        Self::Redb(error.into())
    }
}

#[derive(Encode, Decode)]
struct StoredPosition {
    #[n(0)]
    index: u64,
    #[n(1)]
    term: u64,
}

/// The protobuf-encoded metadata of a snapshot and the length of its data in bytes.
#[derive(Encode, Decode)]
struct SnapshotHeader {
    #[cbor(n(0), with = "minicbor::bytes")]
    metadata: Vec<u8>,
    #[n(1)]
    bytes: u64,
}

/// Writes the Raft ID and the initial Raft state from `saved` to a newly created Raft state file.
pub(super) fn create(
    txn: &WriteTransaction,
    encryption: &Encryption,
    saved: &PersistentState,
) -> Result<(), TableError> {
    put(txn, encryption, "raft_id", &saved.raft_id)?;
    write(
        txn,
        encryption,
        &[WriteBatch {
            snapshot: Some(saved.snapshot.clone()),
            compact: Some(Compact::All(saved.compacted)),
            entries: saved.entries.clone(),
            hard_state: Some(saved.hard_state.clone()),
        }],
    )
}

/// Applies `writes` to the tables, in order.
pub(super) fn write(
    txn: &WriteTransaction,
    encryption: &Encryption,
    writes: &[WriteBatch],
) -> Result<(), TableError> {
    for write in writes {
        if let Some(snapshot) = &write.snapshot {
            put_snapshot(txn, encryption, snapshot)?;
        }
        if let Some(compact) = write.compact {
            compact_log(txn, encryption, compact)?;
        }
        append(txn, encryption, &write.entries)?;
    }
    if let Some(hard_state) = writes.iter().rev().find_map(|write| write.hard_state.as_ref()) {
        let bytes = hard_state.write_to_bytes().map_err(proto("hard state"))?;
        put(txn, encryption, "hard_state", &ByteVec::from(bytes))?;
    }
    Ok(())
}

fn append(txn: &WriteTransaction, encryption: &Encryption, entries: &[Entry]) -> Result<(), TableError> {
    let Some(first) = entries.first() else {
        return Ok(());
    };
    let mut log = txn.open_table(LOG)?;
    log.retain_in(first.index.., |_, _| false)?;
    for entry in entries {
        let bytes = entry.write_to_bytes().map_err(proto("log entry"))?;
        log.insert(
            entry.index,
            row::encode(encryption, numbered_row_id("log", entry.index), &bytes)?.as_slice(),
        )?;
    }
    Ok(())
}

fn compact_log(txn: &WriteTransaction, encryption: &Encryption, compact: Compact) -> Result<(), TableError> {
    let mut log = txn.open_table(LOG)?;
    let position = match compact {
        Compact::UpTo(position) => {
            // Do nothing if the log is already compacted beyond `position`. This can happen if an earlier compaction
            // reported an error but still reached the disk.
            if log
                .first()?
                .is_some_and(|(first, _)| first.value() > position.index + 1)
            {
                return Ok(());
            }
            log.retain_in(..=position.index, |_, _| false)?;
            position
        }
        Compact::All(position) => {
            log.retain(|_, _| false)?;
            position
        }
    };
    put(
        txn,
        encryption,
        "compacted",
        &StoredPosition {
            index: position.index,
            term: position.term,
        },
    )
}

fn put_snapshot(
    txn: &WriteTransaction,
    encryption: &Encryption,
    snapshot: &Snapshot,
) -> Result<(), TableError> {
    let mut table = txn.open_table(SNAPSHOT)?;
    table.retain(|_, _| false)?;
    for (number, piece) in (0_u64..).zip(snapshot.get_data().chunks(SNAPSHOT_ROW_BYTES)) {
        table.insert(
            number,
            row::encode(encryption, numbered_row_id("snapshot", number), piece)?.as_slice(),
        )?;
    }
    let metadata = snapshot
        .get_metadata()
        .write_to_bytes()
        .map_err(proto("snapshot"))?;
    put(
        txn,
        encryption,
        "snapshot",
        &SnapshotHeader {
            metadata,
            bytes: snapshot.get_data().len() as u64,
        },
    )
}

/// Reads the entire persistent state. Fails if a row is missing or invalid, or if the log has a gap.
pub(super) fn read(txn: &ReadTransaction, encryption: &Encryption) -> Result<PersistentState, TableError> {
    let hard_state: ByteVec = get(txn, encryption, "hard_state")?;
    let compacted: StoredPosition = get(txn, encryption, "compacted")?;
    let compacted = LogPosition {
        index: compacted.index,
        term: compacted.term,
    };
    Ok(PersistentState {
        raft_id: get(txn, encryption, "raft_id")?,
        hard_state: HardState::parse_from_bytes(&hard_state).map_err(proto("hard state"))?,
        compacted,
        entries: read_log(txn, encryption, compacted.index)?,
        snapshot: read_snapshot(txn, encryption)?,
    })
}

fn read_log(
    txn: &ReadTransaction,
    encryption: &Encryption,
    compacted: u64,
) -> Result<Vec<Entry>, TableError> {
    let table = txn.open_table(LOG)?;
    let mut entries = Vec::with_capacity(usize::try_from(table.len()?).unwrap_or(0));
    for (row, wanted) in table.iter()?.zip(compacted + 1..) {
        let (key, row) = row?;
        let bytes = row::decode(encryption, numbered_row_id("log", key.value()), row.value())?;
        let entry = Entry::parse_from_bytes(&bytes).map_err(proto("log entry"))?;
        if key.value() != wanted || entry.index != wanted {
            return Err(TableError::Gap {
                found: key.value(),
                wanted,
            });
        }
        entries.push(entry);
    }
    Ok(entries)
}

fn read_snapshot(txn: &ReadTransaction, encryption: &Encryption) -> Result<Snapshot, TableError> {
    let header: SnapshotHeader = get(txn, encryption, "snapshot")?;
    let mut data = Vec::with_capacity(usize::try_from(header.bytes).unwrap_or(0).min(1 << 30));
    for row in txn.open_table(SNAPSHOT)?.iter()? {
        let (number, row) = row?;
        data.extend_from_slice(&row::decode(
            encryption,
            numbered_row_id("snapshot", number.value()),
            row.value(),
        )?);
    }
    if data.len() as u64 != header.bytes {
        return Err(TableError::SnapshotLength {
            found: data.len() as u64,
            wanted: header.bytes,
        });
    }
    let metadata = SnapshotMetadata::parse_from_bytes(&header.metadata).map_err(proto("snapshot"))?;
    let mut snapshot = Snapshot {
        data: Bytes::from(data),
        ..Snapshot::default()
    };
    snapshot.set_metadata(metadata);
    Ok(snapshot)
}

/// Stores `commit` as the sequence number of the transaction `txn`. The number is used to detect that the database has
/// silently rolled back.
pub(super) fn put_commit(
    txn: &WriteTransaction,
    encryption: &Encryption,
    commit: u64,
) -> Result<(), TableError> {
    put(txn, encryption, "commit", &commit)
}

/// Reads the sequence number of the latest database commit that is visible to `txn`.
pub(super) fn commit(txn: &ReadTransaction, encryption: &Encryption) -> Result<u64, TableError> {
    get(txn, encryption, "commit")
}

/// A cursor that tracks the progress of re-encrypting the database with a new key. It points to the next row to
/// process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ReencryptCursor {
    #[default]
    Meta,
    Log(u64),
    Snapshot(u64),
}

/// Re-encrypts about `budget` bytes of rows with the current key, starting at `cursor`. Returns the next cursor, or
/// `None` after the last row. Rows written between calls already use the current key.
pub(super) fn reencrypt(
    txn: &WriteTransaction,
    encryption: &Encryption,
    cursor: ReencryptCursor,
    budget: usize,
) -> Result<Option<ReencryptCursor>, TableError> {
    let next = match cursor {
        ReencryptCursor::Meta => {
            reencrypt_meta(txn, encryption)?;
            Some(ReencryptCursor::Log(0))
        }
        ReencryptCursor::Log(from) => {
            let next = reencrypt_numbered(txn, encryption, (LOG, "log"), from, budget)?;
            Some(next.map_or(ReencryptCursor::Snapshot(0), ReencryptCursor::Log))
        }
        ReencryptCursor::Snapshot(from) => {
            reencrypt_numbered(txn, encryption, (SNAPSHOT, "snapshot"), from, budget)?
                .map(ReencryptCursor::Snapshot)
        }
    };
    Ok(next)
}

fn reencrypt_meta(txn: &WriteTransaction, encryption: &Encryption) -> Result<(), TableError> {
    let mut meta = txn.open_table(META)?;
    for key in ["raft_id", "commit", "hard_state", "compacted", "snapshot"] {
        let value = match meta.get(key)? {
            Some(row) => row::decode(encryption, meta_row_id(key), row.value())?.into_owned(),
            None => continue,
        };
        meta.insert(key, row::encode(encryption, meta_row_id(key), &value)?.as_slice())?;
    }
    Ok(())
}

fn reencrypt_numbered(
    txn: &WriteTransaction,
    encryption: &Encryption,
    (definition, name): (TableDefinition<'static, u64, &'static [u8]>, &'static str),
    from: u64,
    budget: usize,
) -> Result<Option<u64>, TableError> {
    let mut table = txn.open_table(definition)?;
    let (mut reencrypted, mut bytes, mut next) = (Vec::new(), 0, None);
    for row in table.range(from..)? {
        let (number, row) = row?;
        if bytes > budget {
            next = Some(number.value());
            break;
        }
        if !row::has_current_key(encryption, row.value()) {
            bytes += row.value().len();
            let id = numbered_row_id(name, number.value());
            reencrypted.push((
                number.value(),
                row::encode(encryption, id, &row::decode(encryption, id, row.value())?)?,
            ));
        }
    }
    for (number, row) in reencrypted {
        table.insert(number, row.as_slice())?;
    }
    Ok(next)
}

fn meta_row_id(key: &'static str) -> RowId<'static> {
    RowId {
        table: "meta",
        key: RowKey::Name(key),
    }
}

fn numbered_row_id(table: &'static str, number: u64) -> RowId<'static> {
    RowId {
        table,
        key: RowKey::Number(number),
    }
}

fn put<T: Encode<()>>(
    txn: &WriteTransaction,
    encryption: &Encryption,
    key: &'static str,
    value: &T,
) -> Result<(), TableError> {
    let bytes = mesh_encoding::encode(value);
    txn.open_table(META)?
        .insert(key, row::encode(encryption, meta_row_id(key), &bytes)?.as_slice())?;
    Ok(())
}

fn get<T: for<'b> Decode<'b, ()>>(
    txn: &ReadTransaction,
    encryption: &Encryption,
    key: &'static str,
) -> Result<T, TableError> {
    let table = txn.open_table(META)?;
    let row = table.get(key)?.ok_or(TableError::Missing { what: key })?;
    mesh_encoding::decode(&row::decode(encryption, meta_row_id(key), row.value())?)
        .map_err(|source| TableError::Decode { what: key, source })
}

fn proto(what: &'static str) -> impl Fn(protobuf::ProtobufError) -> TableError {
    move |source| TableError::Proto { what, source }
}
