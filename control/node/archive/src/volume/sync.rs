//! Makes a target tree equal to a source tree, and transfers only the blocks whose contents differ.
//!
//! ```text
//! target: write_signatures --> source: write_changes --> target: apply_changes
//! ```
//!
//! The three functions run at the same time, so both trees are hashed in parallel and no list of files is held in
//! memory. Both streams are in path order. The source sends a change only after it has read all signatures up to that
//! path and offset. Applying a change therefore never invalidates a signature that the source still needs.
//!
//! Each record is a big-endian `u32` length and that many bytes of CBOR. Both streams end with an `End` record.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use sha2::{Digest, Sha256};

use super::reader::{each_block, extents, walk};
use super::writer::{Writer, invalid};
use super::{Entry, EntryKind, as_path};

/// Maximum size of a record, in bytes. The largest records are entries with many extended attributes.
const RECORD_MAX: usize = 4 << 20;

/// A record that describes the target tree.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
enum Signature {
    /// The path of an entry, and whether the entry is a regular file that can be updated in place. If so, the file's
    /// `Block` records follow.
    #[n(0)]
    Path(#[n(0)] ByteVec, #[n(1)] bool),
    /// The offset and the SHA-256 digest of a block.
    #[n(1)]
    Block(#[n(0)] u64, #[cbor(n(1), with = "minicbor::bytes")] [u8; 32]),
    #[n(2)]
    End,
}

/// A record that changes the target tree. Each variant corresponds to a method of [`Writer`].
#[derive(Debug, Encode, Decode)]
enum TreeChange {
    #[n(0)]
    Put(#[n(0)] Entry, #[n(1)] bool),
    #[n(1)]
    Write(#[n(0)] u64, #[n(1)] ByteVec),
    #[n(2)]
    PunchHole(#[n(0)] u64, #[n(1)] u64),
    #[n(3)]
    Remove(#[n(0)] ByteVec),
    #[n(4)]
    End,
}

fn send(to: &mut impl Write, record: &impl Encode<()>) -> io::Result<()> {
    let bytes = mesh_encoding::encode(record);
    to.write_all(&u32::try_from(bytes.len()).map_err(io::Error::other)?.to_be_bytes())?;
    to.write_all(&bytes)
}

fn receive<T: for<'b> Decode<'b, ()>>(from: &mut impl Read) -> io::Result<T> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length) as usize;
    if length > RECORD_MAX {
        return Err(invalid("received a record that is too large"));
    }
    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes)?;
    mesh_encoding::decode(&bytes).map_err(|error| invalid(&error.to_string()))
}

fn block_signature(offset: u64, data: &[u8]) -> Signature {
    Signature::Block(offset, Sha256::digest(data).into())
}

/// Writes the paths and block digests of the tree at `target` to `to`. Fails if the tree cannot be read or `to` cannot
/// be written.
pub fn write_signatures(target: &Path, mut to: impl Write) -> io::Result<()> {
    walk(target, &mut |entry, file| {
        // Never update a file with several hard links in place, because that would also change it under its other
        // paths.
        let file = file.filter(|file| file.metadata().is_ok_and(|found| found.nlink() == 1));
        send(&mut to, &Signature::Path(entry.path, file.is_some()))?;
        if let (Some(file), EntryKind::File(size)) = (file, entry.kind) {
            for extent in extents(file, size)? {
                each_block(file, extent, |offset, data| send(&mut to, &block_signature(offset, &data)))?;
            }
        }
        Ok(())
    })?;
    send(&mut to, &Signature::End)?;
    to.flush()
}

/// Compares the tree at `source` with the target's `signatures`, and writes the differences. Calls `progress` with the
/// size of each block that has been compared.
///
/// Fails if the tree cannot be read, a stream fails, or the signatures are truncated or malformed.
pub fn write_changes(
    source: &Path,
    mut signatures: impl Read,
    to: impl Write,
    mut progress: impl FnMut(u64),
) -> io::Result<()> {
    let mut differ = Differ { next: receive(&mut signatures)?, signatures, to };
    walk(source, &mut |entry, file| {
        let keeps_data = differ.skip_to(Some(as_path(&entry.path)))? && file.is_some();
        let size = if let EntryKind::File(size) = entry.kind { size } else { 0 };
        send(&mut differ.to, &TreeChange::Put(entry, keeps_data))?;
        file.map_or(Ok(()), |file| differ.compare(file, size, keeps_data, &mut progress))
    })?;
    differ.skip_to(None)?;
    send(&mut differ.to, &TreeChange::End)?;
    differ.to.flush()
}

struct Differ<R, W> {
    /// The next unprocessed record from the target's signature stream.
    next: Signature,
    signatures: R,
    to: W,
}

impl<R: Read, W: Write> Differ<R, W> {
    fn advance(&mut self) -> io::Result<Signature> {
        Ok(std::mem::replace(&mut self.next, receive(&mut self.signatures)?))
    }

    /// Sends a `Remove` record for the target's entries that sort before `path`, or for all remaining entries if `path`
    /// is `None`. Returns whether the target has a file at `path` that can be updated in place.
    fn skip_to(&mut self, path: Option<&Path>) -> io::Result<bool> {
        loop {
            match &self.next {
                Signature::Block(..) => drop(self.advance()?),
                Signature::Path(other, _) if path.is_none_or(|path| as_path(other) < path) => {
                    let surplus = other.clone();
                    self.skip_tree(as_path(&surplus))?;
                    send(&mut self.to, &TreeChange::Remove(surplus))?;
                }
                Signature::Path(other, _) if Some(as_path(other)) == path => {
                    return Ok(matches!(self.advance()?, Signature::Path(_, true)));
                }
                Signature::Path(..) | Signature::End => return Ok(false),
            }
        }
    }

    fn skip_tree(&mut self, top: &Path) -> io::Result<()> {
        while match &self.next {
            Signature::Path(path, _) => as_path(path).starts_with(top),
            Signature::Block(..) => true,
            Signature::End => false,
        } {
            self.advance()?;
        }
        Ok(())
    }

    /// Sends the blocks of `file` that are missing or different on the target. If the target's file is updated in place
    /// (`keeps_data`), also sends a `PunchHole` record for each hole.
    fn compare(
        &mut self,
        file: &File,
        size: u64,
        keeps_data: bool,
        progress: &mut impl FnMut(u64),
    ) -> io::Result<()> {
        let mut end = 0;
        for extent in extents(file, size)?.into_iter().chain(std::iter::once(size..size)) {
            if keeps_data && extent.start > end {
                send(&mut self.to, &TreeChange::PunchHole(end, extent.start - end))?;
            }
            end = extent.end;
            each_block(file, extent, |offset, data| {
                while matches!(self.next, Signature::Block(at, _) if at < offset) {
                    self.advance()?;
                }
                progress(data.len() as u64);
                let has_block = keeps_data && matches!(self.next, Signature::Block(at, _) if at == offset);
                if has_block && self.next == block_signature(offset, &data) {
                    return Ok(());
                }
                send(&mut self.to, &TreeChange::Write(offset, data.into()))
            })?;
        }
        Ok(())
    }
}

/// Applies `changes` to the tree at `target`, and syncs it to disk.
///
/// Fails if a file cannot be written, or if the changes are truncated or malformed. The tree is then incomplete, but
/// the copy can be retried into the same directory.
pub fn apply_changes(target: &Path, mut changes: impl Read) -> io::Result<()> {
    let mut writer = Writer::open(target)?;
    loop {
        match receive(&mut changes)? {
            TreeChange::Put(entry, keeps_data) => writer.put(entry, keeps_data)?,
            TreeChange::Write(offset, data) => writer.write(offset, &data)?,
            TreeChange::PunchHole(offset, length) => writer.punch_hole(offset, length)?,
            TreeChange::Remove(path) => writer.remove(as_path(&path))?,
            TreeChange::End => return writer.finish(),
        }
    }
}
