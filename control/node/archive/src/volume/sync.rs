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
//! Each side keeps its [`Digests`] for the next pass, which then reads only the files that have changed.
//!
//! Each record is a big-endian `u32` length and that many bytes of CBOR. Both streams end with an `End` record.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use sha2::{Digest, Sha256};

use super::digests::{BlockDigest, Digests, REMEMBERED_MAX};
use super::reader::{BLOCK_SIZE, blocks, extents, read_block, walk};
use super::stamp::{Baseline, Stamp};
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
    to.write_all(
        &u32::try_from(bytes.len())
            .map_err(io::Error::other)?
            .to_be_bytes(),
    )?;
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

fn digest_of(data: &[u8]) -> BlockDigest {
    Sha256::digest(data).into()
}

/// Writes the paths and block digests of the tree at `target` to `to`. Fails if the tree cannot be read or `to` cannot
/// be written.
pub fn write_signatures(target: &Path, digests: &Digests, mut to: impl Write) -> io::Result<()> {
    walk(target, &mut |entry, file| {
        // Never update a file with several hard links in place, because that would also change it under its other
        // paths.
        let file = file.filter(|file| file.metadata().is_ok_and(|found| found.nlink() == 1));
        let Some(file) = file else {
            return send(&mut to, &Signature::Path(entry.path, false));
        };
        let stamp = Stamp::of(file)?;
        digests.lock().validate(stamp);
        send(&mut to, &Signature::Path(entry.path, true))?;
        for block in extents(file, stamp.size)?.into_iter().flat_map(blocks) {
            let known = digests.lock().get(stamp.inode, &block);
            let digest = known.map_or_else(|| read_block(file, &block).map(|data| digest_of(&data)), Ok)?;
            digests.lock().insert(stamp.inode, &block, digest);
            send(&mut to, &Signature::Block(block.start, digest))?;
        }
        Ok(())
    })?;
    send(&mut to, &Signature::End)?;
    to.flush()
}

/// Compares the tree at `source` with the target's `signatures`, and writes the differences. Calls `progress` with the
/// size of each block that has been compared. Adds to `digests` only if there is a `baseline`.
///
/// Fails if the tree cannot be read, a stream fails, or the signatures are truncated or malformed.
pub fn write_changes(
    source: &Path,
    (digests, baseline): (&Digests, Option<&Baseline>),
    mut signatures: impl Read,
    to: impl Write,
    mut progress: impl FnMut(u64),
) -> io::Result<()> {
    let mut differ = Differ {
        next: receive(&mut signatures)?,
        signatures,
        to,
        digests,
        baseline,
    };
    walk(source, &mut |entry, file| {
        let keeps_data = differ.skip_to(Some(as_path(&entry.path)))? && file.is_some();
        let size = if let EntryKind::File(size) = entry.kind {
            size
        } else {
            0
        };
        send(&mut differ.to, &TreeChange::Put(entry, keeps_data))?;
        file.map_or(Ok(()), |file| {
            differ.compare(file, size, keeps_data, &mut progress)
        })
    })?;
    differ.skip_to(None)?;
    send(&mut differ.to, &TreeChange::End)?;
    differ.to.flush()
}

struct Differ<'a, R, W> {
    /// The next unprocessed record from the target's signature stream.
    next: Signature,
    signatures: R,
    to: W,
    digests: &'a Digests,
    baseline: Option<&'a Baseline>,
}

impl<R: Read, W: Write> Differ<'_, R, W> {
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
        let (stamp, mut end) = (Stamp::of(file)?, 0);
        self.digests.lock().validate(stamp);
        let is_covered = self
            .baseline
            .is_some_and(|baseline| baseline.covers(file, &stamp));
        for extent in extents(file, size)?
            .into_iter()
            .chain(std::iter::once(size..size))
        {
            if keeps_data && extent.start > end {
                send(&mut self.to, &TreeChange::PunchHole(end, extent.start - end))?;
            }
            end = extent.end;
            for block in blocks(extent) {
                while matches!(self.next, Signature::Block(at, _) if at < block.start) {
                    self.advance()?;
                }
                progress(block.end - block.start);
                let theirs = match self.next {
                    Signature::Block(at, digest) if keeps_data && at == block.start => Some(digest),
                    _ => None,
                };
                if theirs.is_some() && theirs == self.digests.lock().get(stamp.inode, &block) {
                    continue;
                }
                let data = read_block(file, &block)?;
                let ours = (is_covered || theirs.is_some()).then(|| digest_of(&data));
                if let Some(digest) = ours.filter(|_| is_covered) {
                    self.digests.lock().insert(stamp.inode, &block, digest);
                }
                if theirs.is_none() || theirs != ours {
                    send(&mut self.to, &TreeChange::Write(block.start, data.into()))?;
                }
            }
        }
        Ok(())
    }
}

/// Applies `changes` to the tree at `target`, and syncs it to disk. Updates the `digests` that [`write_signatures`] is
/// using. Nothing else may write to the tree while those digests are kept.
///
/// Fails if a file cannot be written, or if the changes are truncated or malformed. The tree is then incomplete, but
/// the copy can be retried into the same directory.
pub fn apply_changes(target: &Path, digests: &Digests, mut changes: impl Read) -> io::Result<()> {
    const WHOLE_FILE: (Range<u64>, Option<BlockDigest>) = (0..u64::MAX, None);
    let (mut writer, mut written) = (Writer::open(target)?, Vec::new());
    loop {
        let change = receive(&mut changes)?;
        // Update a file's digests only at its end. Until then, `write_signatures` may be reading the file.
        if !matches!(change, TreeChange::Write(..) | TreeChange::PunchHole(..)) {
            let written = std::mem::take(&mut written);
            writer
                .close_file()?
                .map_or(Ok(()), |file| remember(digests, &file, written))?;
        } else if written.len() > REMEMBERED_MAX {
            written = vec![WHOLE_FILE];
        }
        match change {
            TreeChange::Put(entry, keeps_data) => {
                writer.put(entry, keeps_data)?;
                written.extend((!keeps_data).then_some(WHOLE_FILE));
            }
            TreeChange::Write(offset, data) => {
                writer.write(offset, &data)?;
                let length = data.len() as u64;
                let digest = (length <= BLOCK_SIZE).then(|| digest_of(&data));
                written.push((offset..offset.saturating_add(length), digest));
            }
            TreeChange::PunchHole(offset, length) => {
                writer.punch_hole(offset, length)?;
                written.push((offset..offset.saturating_add(length), None));
            }
            TreeChange::Remove(path) => writer.remove(as_path(&path))?,
            TreeChange::End => return writer.finish(),
        }
    }
}

/// Updates the digests of `file`, given the ranges that were `written` and their new digests, where known.
fn remember(
    digests: &Digests,
    file: &File,
    written: Vec<(Range<u64>, Option<BlockDigest>)>,
) -> io::Result<()> {
    let (stamp, mut known) = (Stamp::of(file)?, digests.lock());
    for (range, digest) in written.into_iter().chain([(stamp.size..u64::MAX, None)]) {
        known.forget(stamp.inode, &range);
        if let Some(digest) = digest {
            known.insert(stamp.inode, &range, digest);
        }
    }
    known.set_stamp(stamp);
    Ok(())
}
