//! Remembers the digests of a tree's blocks between the passes of a move, so that unchanged files are not read again.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use parking_lot::{Mutex, MutexGuard};

use super::reader::BLOCK_SIZE;
use super::stamp::Stamp;

/// Maximum number of blocks, and of files, that are remembered. This covers 128 GiB with about 200 MB of memory.
pub(super) const REMEMBERED_MAX: usize = 2 << 20;

pub(super) type BlockDigest = [u8; 32];

/// The known SHA-256 digests of one tree. Use a value for one pass at a time, and discard it if the pass fails.
#[derive(Debug, Default)]
pub struct Digests(Mutex<Known>);

#[derive(Debug, Default)]
pub(super) struct Known {
    /// The state of each file to which its digests apply, keyed by inode number.
    stamps: HashMap<u64, Stamp>,
    /// The end offset and the digest of each block, keyed by inode number and start offset.
    blocks: BTreeMap<(u64, u64), (u64, BlockDigest)>,
}

impl Digests {
    pub(super) fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock()
    }
}

impl Known {
    /// Forgets the digests of a file unless it still has the same `stamp`.
    pub fn validate(&mut self, stamp: Stamp) {
        if self.stamps.get(&stamp.inode) != Some(&stamp) {
            self.forget(stamp.inode, &(0..u64::MAX));
            self.set_stamp(stamp);
        }
    }

    /// Declares that the remembered digests of a file apply to its state `stamp`.
    pub fn set_stamp(&mut self, stamp: Stamp) {
        if self.stamps.remove(&stamp.inode).is_some() || self.stamps.len() < REMEMBERED_MAX {
            self.stamps.insert(stamp.inode, stamp);
        }
    }

    pub fn get(&self, inode: u64, block: &Range<u64>) -> Option<BlockDigest> {
        self.blocks
            .get(&(inode, block.start))
            .filter(|(end, _)| *end == block.end)
            .map(|(_, digest)| *digest)
    }

    pub fn insert(&mut self, inode: u64, block: &Range<u64>, digest: BlockDigest) {
        if self.blocks.len() < REMEMBERED_MAX {
            self.blocks.insert((inode, block.start), (block.end, digest));
        }
    }

    /// Forgets the digests of the blocks that overlap `range`.
    pub fn forget(&mut self, inode: u64, range: &Range<u64>) {
        let candidates = (inode, range.start.saturating_sub(BLOCK_SIZE))..(inode, range.end);
        self.blocks
            .extract_if(candidates, |_, (end, _)| *end > range.start)
            .for_each(drop);
    }
}
