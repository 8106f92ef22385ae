//! Adds a digest to a tar archive in a way that other tar programs ignore, and verifies it.
//!
//! The archive starts with a PAX global header whose comment announces the digest. After tar's end marker follows one
//! block with the text `mesh-sha256:HEX\n`, which is the SHA-256 digest of all preceding bytes.

use std::io::{self, Read, Write};

use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use super::writer::invalid;

/// The PAX record that announces the digest. It starts with its own length.
pub const ANNOUNCEMENT: &[u8] = b"46 comment=mesh volume backup, ends in sha256\n";

/// Maximum number of zeros after the end marker of an archive without a digest. GNU tar pads to a multiple of this size.
const PADDING_MAX: u64 = 10240;

const BLOCK: usize = 512;

/// A reader or writer that computes the digest of the bytes that pass through it.
pub struct Hashed<T> {
    inner: T,
    hash: Sha256,
}

impl<T> Hashed<T> {
    pub fn new(inner: T) -> Self {
        Self {
            inner,
            hash: Sha256::new(),
        }
    }

    fn trailer(&self) -> Vec<u8> {
        let mut block = format!("mesh-sha256:{}\n", hex::encode(self.hash.clone().finalize())).into_bytes();
        block.resize(BLOCK, 0);
        block
    }
}

impl<W: Write> Write for Hashed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.inner
            .write(bytes)
            .inspect(|length| self.hash.update(&bytes[..*length]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.inner
            .read(buffer)
            .inspect(|length| self.hash.update(&buffer[..*length]))
    }
}

/// Starts an archive that announces a digest. End it with [`finish`].
pub fn start<W: Write>(to: W) -> io::Result<Builder<Hashed<W>>> {
    let (mut archive, mut header) = (Builder::new(Hashed::new(to)), Header::new_ustar());
    header.set_entry_type(EntryType::XGlobalHeader);
    header.set_size(ANNOUNCEMENT.len() as u64);
    header.set_mode(0o644);
    for set in [Header::set_uid, Header::set_gid, Header::set_mtime] {
        set(&mut header, 0);
    }
    archive.append_data(&mut header, "pax_global_header", ANNOUNCEMENT)?;
    Ok(archive)
}

/// Writes the end marker and the digest.
pub fn finish(archive: Builder<Hashed<impl Write>>) -> io::Result<()> {
    let mut to = archive.into_inner()?;
    to.write_all(&to.trailer())?;
    to.flush()
}

/// Reads the rest of an archive, which follows the first block of its end marker. Returns whether the archive has a
/// digest. Fails if the digest is wrong, if it `is_announced` but missing, or if the archive's end looks overwritten.
pub fn verify(mut from: Hashed<impl Read>, is_announced: bool) -> io::Result<bool> {
    let mut rest = Vec::new();
    (&mut from).take(BLOCK as u64).read_to_end(&mut rest)?;
    let (expected, start) = (from.trailer(), rest.len());
    (&mut from).take(PADDING_MAX + 1).read_to_end(&mut rest)?;
    let is_too_long = (rest.len() - start) as u64 > PADDING_MAX;
    let has_digest = rest[start..].starts_with(&expected);
    let padding = if has_digest { &rest[start + BLOCK..] } else { &rest };
    if is_announced && !has_digest {
        Err(invalid(
            "the archive is corrupt or truncated: its digest is missing or does not match",
        ))
    } else if padding.iter().any(|byte| *byte != 0) {
        Err(invalid("the archive is corrupt: data follows its end marker"))
    } else if is_too_long {
        Err(invalid(
            "the archive ends with more zeros than tar writes, so its end may have been overwritten",
        ))
    } else {
        Ok(has_digest)
    }
}
