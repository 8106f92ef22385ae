//! The header of a state file, which identifies the format and records the number of the last durable commit.
//!
//! The commit number detects silent rollbacks. redb makes a commit durable with a single sync, and after an unclean
//! shutdown it uses the newer of its two commits that has valid checksums. It cannot distinguish a torn commit, which
//! was never acknowledged, from an acknowledged commit that was corrupted later. In both cases it falls back to the
//! previous commit.
//!
//! The number of each commit is therefore recorded here after the commit has been synced. The record needs no sync of
//! its own, because the next commit or [`super::Disk::sync_deferred`] makes it durable. A database that is older than
//! the recorded number is corrupt. A database is one commit newer if meshd stopped before the record reached the disk.
//!
//! # Layout
//!
//! All integers are little-endian.
//!
//! - Offset 0: the magic `meshraft`, the format version (4 bytes), and the first 16 bytes of the SHA-256 of both.
//! - Offsets 512 and 1024: two commit records, written alternately. Each consists of a length (2 bytes), an encoded
//!   [`super::row`], and the first 16 bytes of the SHA-256 of both. If the newer record is invalid, the reader uses the
//!   other, which is one commit older.
//! - Remaining sectors: the [`super::journal`]. Its records use the same framing and may span several sectors.

use std::io;

use redb::{BackendError, StorageBackend};
use sha2::{Digest as _, Sha256};

use super::encryption::Encryption;
use super::row::{self, RowDecodeError, RowId, RowKey};

/// The format version of a state file. Raise it for any change that another release would misread.
pub(super) const FORMAT: u32 = 5;

/// Size of the header in bytes. The redb database starts at this offset. The size must not exceed 64 KiB, because one
/// record can fill the journal, and a record's length is stored in 2 bytes.
pub(crate) const HEADER_BYTES: usize = 64 << 10;

const MAGIC: [u8; 8] = *b"meshraft";
const PREFIX_BYTES: usize = 28;
const EMPTY_SLOT: [u8; 512] = [0; 512];
const SLOT_BYTES: u64 = EMPTY_SLOT.len() as u64;
const CHECKSUM_BYTES: usize = 16;

/// An error reading or writing the header.
#[derive(Debug, thiserror::Error)]
pub(super) enum HeaderError {
    #[error("the file header is missing or invalid")]
    Magic,
    #[error("unsupported format version {found}")]
    Format { found: u32 },
    #[error("both commit records in the header are unreadable")]
    NoRecord,
    #[error(transparent)]
    Row(#[from] RowDecodeError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<BackendError> for HeaderError {
    fn from(error: BackendError) -> Self {
        Self::Io(error.into())
    }
}

/// Writes the header of a new, empty Raft state file. The header does not record a commit number yet.
pub(super) fn create(backend: &dyn StorageBackend) -> Result<(), HeaderError> {
    backend.set_len(HEADER_BYTES as u64)?;
    let mut prefix = MAGIC.to_vec();
    prefix.extend_from_slice(&FORMAT.to_le_bytes());
    prefix.extend_from_slice(&checksum_of(&prefix));
    backend.write(0, &prefix)?;
    // Write the empty slots too, so that the file system does not have to allocate their blocks during a commit.
    Ok(erase_from(backend, 0)?)
}

/// Fails if the header is invalid, the format is unsupported or no database follows.
pub(super) fn check(backend: &dyn StorageBackend) -> Result<(), HeaderError> {
    let mut prefix = [0; PREFIX_BYTES];
    if backend.len()? < PREFIX_BYTES as u64 {
        return Err(HeaderError::Magic);
    }
    backend.read(0, &mut prefix)?;
    let (covered, checksum) = prefix.split_at(PREFIX_BYTES - CHECKSUM_BYTES);
    let (magic, format) = covered.split_at(MAGIC.len());
    if magic != MAGIC || checksum_of(covered) != checksum {
        return Err(HeaderError::Magic);
    }
    let found = format
        .try_into()
        .map(u32::from_le_bytes)
        .map_err(|_| HeaderError::Magic)?;
    if found != FORMAT {
        return Err(HeaderError::Format { found });
    }
    if backend.len()? > HEADER_BYTES as u64 {
        Ok(())
    } else {
        Err(HeaderError::Magic)
    }
}

/// Writes a record to the header that marks commit number `commit` as durable. Does not sync the file.
pub(super) fn record_commit(
    backend: &dyn StorageBackend,
    encryption: &Encryption,
    commit: u64,
) -> Result<(), HeaderError> {
    write_record(backend, encryption, commit % 2, &commit.to_le_bytes()).map(drop)
}

/// Writes `value` as a record that begins at `slot`. A slot is a 512-byte sector of the header. Does not sync the
/// file.
///
/// Returns the first slot after the record. If the record does not fit in the header, writes nothing and returns
/// `None`.
pub(super) fn write_record(
    backend: &dyn StorageBackend,
    encryption: &Encryption,
    slot: u64,
    value: &[u8],
) -> Result<Option<u64>, HeaderError> {
    let row = row::encode(encryption, row_id(slot), value)?;
    let mut record = [
        &u16::try_from(row.len()).unwrap_or(u16::MAX).to_le_bytes(),
        &row[..],
    ]
    .concat();
    record.extend_from_slice(&checksum_of(&record));
    let next = slot + (record.len() as u64).div_ceil(SLOT_BYTES);
    let fits = offset(next) <= HEADER_BYTES as u64;
    Ok(fits
        .then(|| backend.write(offset(slot), &record).map(|()| next))
        .transpose()?)
}

/// Overwrites `slot` and all later slots with zeros. Does not sync the file.
pub(super) fn erase_from(backend: &dyn StorageBackend, slot: u64) -> io::Result<()> {
    // Write one slot at a time. Linux would cache a single write in one large folio, and would then count each later
    // record as a write of the whole header in `/proc/PID/io`.
    let mut offsets = (slot..).map(offset).take_while(|at| *at < HEADER_BYTES as u64);
    Ok(offsets.try_for_each(|at| backend.write(at, &EMPTY_SLOT))?)
}

/// Reads the whole header.
pub(super) fn read(backend: &dyn StorageBackend) -> Result<Vec<u8>, HeaderError> {
    let mut header = vec![0; HEADER_BYTES];
    Ok(backend.read(0, &mut header).map(|()| header)?)
}

/// Returns the highest recorded commit number. Fails if neither commit record is valid.
pub(super) fn last_commit(backend: &dyn StorageBackend, encryption: &Encryption) -> Result<u64, HeaderError> {
    // Read only the sectors of the prefix and of the two commit records.
    let mut header = [0; 3 * EMPTY_SLOT.len()];
    backend.read(0, &mut header)?;
    let commit = |slot| {
        read_record(&header, encryption, slot)?
            .0
            .try_into()
            .map(u64::from_le_bytes)
            .ok()
    };
    commit(0).max(commit(1)).ok_or(HeaderError::NoRecord)
}

/// Reads the record that starts at `slot`, a 512-byte sector of the header. Returns the record's value and the
/// first slot after the record, or `None` if no valid record starts there.
pub(super) fn read_record(header: &[u8], encryption: &Encryption, slot: u64) -> Option<(Vec<u8>, u64)> {
    let rest = header.get(usize::try_from(offset(slot)).ok()?..)?;
    let (record, rest) = rest.split_at_checked(2 + usize::from(u16::from_le_bytes(*rest.first_chunk()?)))?;
    let record = rest.starts_with(&checksum_of(record)).then_some(record)?;
    let value = row::decode(encryption, row_id(slot), &record[2..]).ok()?;
    Some((
        value.into_owned(),
        slot + ((record.len() + CHECKSUM_BYTES) as u64).div_ceil(SLOT_BYTES),
    ))
}

fn checksum_of(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let digest = Sha256::digest(bytes);
    std::array::from_fn(|at| digest[at])
}

fn row_id(slot: u64) -> RowId<'static> {
    RowId {
        table: "header",
        key: RowKey::Number(slot),
    }
}

/// Returns the file offset of `slot`, a 512-byte sector of the header. Each record starts in a new sector, so a
/// torn write cannot corrupt another record.
fn offset(slot: u64) -> u64 {
    (slot + 1) * SLOT_BYTES
}

#[cfg(test)]
mod tests {
    use redb::backends::InMemoryBackend;

    use super::*;

    const PAGE: u64 = 4096;

    fn page(commits: std::ops::Range<u64>) -> InMemoryBackend {
        let backend = InMemoryBackend::new();
        create(&backend).expect("state should be created");
        backend
            .set_len(HEADER_BYTES as u64 + PAGE)
            .expect("resize should succeed");
        for commit in commits {
            record_commit(&backend, &Encryption::Plaintext, commit).expect("commit should be recorded");
        }
        backend
    }

    fn flip(backend: &InMemoryBackend, bit: u64) {
        let mut byte = [0];
        backend
            .read(bit / 8, &mut byte)
            .expect("offset should be in range");
        backend
            .write(bit / 8, &[byte[0] ^ (1 << (bit % 8))])
            .expect("offset should be in range");
    }

    #[test]
    fn last_commit_is_read_from_newest_record_in_header() {
        let backend = page(1..8);
        check(&backend).expect("header should be valid");
        assert_eq!(
            last_commit(&backend, &Encryption::Plaintext).expect("commit should be recorded"),
            7
        );
        assert!(matches!(
            last_commit(&page(1..1), &Encryption::Plaintext),
            Err(HeaderError::NoRecord)
        ));
    }

    #[test]
    fn flipped_bit_in_raft_file_header_corrupts_at_most_one_commit_record() {
        let backend = page(1..8);
        for bit in 0..PAGE * 8 {
            flip(&backend, bit);
            let prefix = check(&backend);
            if bit < PREFIX_BYTES as u64 * 8 {
                assert!(matches!(prefix, Err(HeaderError::Magic)), "bit {bit}: {prefix:?}");
            } else {
                prefix.expect("the prefix should be intact");
            }
            let seen =
                last_commit(&backend, &Encryption::Plaintext).expect("one commit record should be intact");
            assert!(seen == 7 || seen == 6, "bit {bit}: {seen}");
            flip(&backend, bit);
        }
    }

    #[test]
    fn state_file_with_unknown_format_version_is_not_reported_as_corrupt() {
        let backend = page(1..2);
        let mut prefix = MAGIC.to_vec();
        prefix.extend_from_slice(&9_u32.to_le_bytes());
        prefix.extend_from_slice(&checksum_of(&prefix));
        backend.write(0, &prefix).expect("write should succeed");
        assert!(matches!(check(&backend), Err(HeaderError::Format { found: 9 })));
    }
}
