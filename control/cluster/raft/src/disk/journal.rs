//! A write-ahead journal for small commits, kept in the slots of the [`header`] that follow the commit records.
//!
//! A redb commit rewrites about nine pages at scattered offsets, however little has changed. A small journal record and
//! its commit record dirty one or two pages, so their sync takes about half as long. When a write does not fit into the
//! remaining slots, one redb commit stores it together with all journaled writes. The journal then starts again at
//! [`FIRST_SLOT`].
//!
//! Journal records and redb commits share one sequence of commit numbers. The header therefore detects a damaged record
//! in the same way as a damaged redb commit. Records are encrypted like rows, and two records never share a sector.

use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use protobuf::Message;
use raft::eraftpb::{Entry, HardState};
use redb::StorageBackend;

use super::WriteBatch;
use super::encryption::Encryption;
use super::header::{self, HEADER_BYTES, HeaderError};

/// Index of the first 512-byte sector of the header that holds journal records. The journal starts again at this
/// sector after each redb commit.
pub(super) const FIRST_SLOT: u64 = 2;

/// Maximum number of slots that stay in use after [`super::Disk::sync_deferred`], which moves a longer journal to redb.
///
/// `--force-new-cluster` discards the records that follow a corrupt record or redb commit. This limit keeps that loss
/// small, because the rest of the journal is used only during a burst of writes.
pub(super) const RETAINED_SLOTS: u64 = 5;

/// A journal record: the commit number, the Raft log entries and Raft's hard state (term, vote and commit index). The
/// entries and the hard state are protobuf-encoded.
#[derive(Encode, Decode)]
struct Record {
    #[n(0)]
    commit: u64,
    #[n(1)]
    entries: Vec<ByteVec>,
    #[n(2)]
    hard_state: Option<ByteVec>,
}

/// Appends a batch of writes to the journal in the state file's header, without syncing. `commit` is the new
/// record's commit number, and `slot` is the sector at which the record starts. Returns the next free sector.
///
/// Returns `None` and writes nothing if the batch does not fit, or if it contains a snapshot or a log compaction.
pub(super) fn append(
    backend: &dyn StorageBackend,
    encryption: &Encryption,
    slot: u64,
    commit: u64,
    write: &WriteBatch,
) -> Result<Option<u64>, HeaderError> {
    encode(commit, write).map_or(Ok(None), |record| {
        header::write_record(backend, encryption, slot, &record)
    })
}

fn encode(
    commit: u64,
    WriteBatch {
        snapshot,
        compact,
        entries,
        hard_state,
    }: &WriteBatch,
) -> Option<Vec<u8>> {
    let bytes: u64 = entries.iter().map(|entry| u64::from(entry.compute_size())).sum();
    if snapshot.is_some() || compact.is_some() || bytes > HEADER_BYTES as u64 {
        return None;
    }
    let entries = entries.iter().map(|it| it.write_to_bytes().map(ByteVec::from));
    let entries = entries.collect::<Result<_, _>>().ok()?;
    let hard_state = hard_state
        .as_ref()
        .map(Message::write_to_bytes)
        .transpose()
        .ok()?
        .map(ByteVec::from);
    Some(mesh_encoding::encode(&Record {
        commit,
        entries,
        hard_state,
    }))
}

/// Returns the journaled writes that follow commit number `last`, in order. Stops at the first record that is torn,
/// corrupt or older than the last redb commit.
pub(super) fn read(header: &[u8], encryption: &Encryption, last: u64) -> Vec<WriteBatch> {
    let records = (last + 1..).scan(FIRST_SLOT, |slot, expected| {
        let (record, next) = header::read_record(header, encryption, *slot)?;
        *slot = next;
        let Record {
            commit,
            entries,
            hard_state,
        } = mesh_encoding::decode(&record).ok()?;
        let entries = entries
            .iter()
            .map(|it| Entry::parse_from_bytes(it))
            .collect::<Result<_, _>>()
            .ok()?;
        let hard_state = hard_state
            .map(|it| HardState::parse_from_bytes(&it))
            .transpose()
            .ok()?;
        (commit == expected).then(|| WriteBatch {
            entries,
            hard_state,
            ..WriteBatch::default()
        })
    });
    records.collect()
}
