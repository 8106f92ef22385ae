//! Decides whether a disk is nearly full, and which directory tree holds more than its share.

use std::path::Path;

use mesh_runtime::volume::Footprint;
use nix::sys::statvfs::statvfs;

/// Free share of a disk, in thousandths, below which the disk is nearly full. The alert `MeshDiskFull` uses it too.
const FREE_MIN: u64 = 100;
/// Share of a disk, in thousandths, that a writable layer can always keep. Without this floor, every task would exceed
/// its share once a volume has filled the disk.
const GUARANTEED: u64 = 100;
/// Share of a disk, in thousandths, above which a layer counts as the cause of a full disk even if it does not grow.
const DOMINANT: u64 = 500;
/// Share of a disk, in thousandths, below which a tree or its growth is too small to be a cause.
const NOTICEABLE: u64 = 10;

/// The bytes or the inodes of a file system. `size` is 0 if the file system does not count them.
#[derive(Debug, Clone, Copy)]
struct Capacity {
    size: u64,
    free: u64,
}

impl Capacity {
    /// Returns `amount` in thousandths of the size.
    fn share(self, amount: u64) -> u64 {
        amount.saturating_mul(1000).checked_div(self.size).unwrap_or(0)
    }

    fn is_short(self) -> bool {
        self.size > 0 && self.share(self.free) < FREE_MIN
    }
}

/// The bytes and the inodes of a file system, in that order.
#[derive(Debug, Clone, Copy)]
pub struct Disk([Capacity; 2]);

impl Disk {
    /// Reads the usage of the file system of `path`. As in df(1), blocks that are reserved for root are left out.
    pub fn of(path: &Path) -> nix::Result<Self> {
        let disk = statvfs(path)?;
        let capacity = |total: u64, unused, free: u64, unit: u64| Capacity {
            size: total
                .saturating_sub(unused)
                .saturating_add(free)
                .saturating_mul(unit),
            free: free.saturating_mul(unit),
        };
        Ok(Self([
            capacity(
                disk.blocks(),
                disk.blocks_free(),
                disk.blocks_available(),
                disk.fragment_size(),
            ),
            capacity(disk.files(), disk.files_free(), disk.files_available(), 1),
        ]))
    }

    /// Returns the size and the used space in bytes. If a larger share of the inodes is in use, that share counts.
    pub fn usage(&self) -> (u64, u64) {
        let [bytes, inodes] = self.0;
        let by_inodes = bytes.size / 1000 * inodes.share(inodes.size.saturating_sub(inodes.free));
        (bytes.size, bytes.size.saturating_sub(bytes.free).max(by_inodes))
    }

    pub fn is_nearly_full(&self) -> bool {
        self.0.iter().any(|capacity| capacity.is_short())
    }

    /// Returns whether the free bytes or inodes have shrunk by more than a tenth since `earlier`.
    pub fn has_shrunk(self, earlier: Self) -> bool {
        self.0
            .iter()
            .zip(earlier.0)
            .any(|(now, then)| now.free < then.free - then.free / 10)
    }

    /// Returns whether `layer` is the cause of the shortage. It is if it holds most of the disk, or if it has grown
    /// noticeably from its size `before`, and has taken most of the space that the disk has lost since `then`.
    pub fn is_filled_by(self, layer: Footprint, then: Self, before: Footprint) -> bool {
        let amounts = |tree: Footprint| [tree.bytes, tree.inodes];
        (0..2).filter(|index| self.0[*index].is_short()).any(|index| {
            let (capacity, held) = (self.0[index], amounts(layer)[index]);
            let growth = held.saturating_sub(amounts(before)[index]);
            let loss = then.0[index].free.saturating_sub(capacity.free);
            capacity.share(held) > DOMINANT || (capacity.share(growth) >= NOTICEABLE && growth > loss / 2)
        })
    }

    /// Returns the largest layer that holds over three quarters of the space that everything else leaves free.
    pub fn over_share<T>(self, layers: Vec<(T, Footprint)>) -> Option<(T, Footprint)> {
        self.largest_if(layers, |capacity, held| {
            capacity.share(held) > GUARANTEED && held / 3 > capacity.free
        })
    }

    /// Returns the owner of the largest tree, unless that tree is negligible.
    pub fn largest<T>(self, trees: Vec<(T, Footprint)>) -> Option<T> {
        Some(
            self.largest_if(trees, |capacity, held| capacity.share(held) >= NOTICEABLE)?
                .0,
        )
    }

    /// Returns the tree with the largest share of a capacity that is short, among the amounts that pass `test`.
    fn largest_if<T>(
        self,
        trees: Vec<(T, Footprint)>,
        test: impl Fn(Capacity, u64) -> bool,
    ) -> Option<(T, Footprint)> {
        let share = |tree: Footprint| {
            let amounts = self.0.into_iter().zip([tree.bytes, tree.inodes]);
            let counted = amounts.filter(|(capacity, held)| capacity.is_short() && test(*capacity, *held));
            counted.map(|(capacity, held)| capacity.share(held)).max()
        };
        trees
            .into_iter()
            .filter(|(_, tree)| share(*tree).is_some())
            .max_by_key(|(_, tree)| share(*tree))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the index of the evicted layer. Each pair gives bytes and inodes, of which the disk has 1,000 each.
    fn evicted(free: [u64; 2], layers: &[[u64; 2]]) -> Option<usize> {
        let layers = layers
            .iter()
            .map(|&[bytes, inodes]| Footprint { bytes, inodes })
            .enumerate()
            .collect();
        Disk(free.map(|free| Capacity { size: 1000, free }))
            .over_share(layers)
            .map(|(index, _)| index)
    }

    #[test]
    fn only_layer_over_its_share_of_nearly_full_disk_is_evicted() {
        assert_eq!(
            evicted([100, 900], &[[890, 1]]),
            None,
            "one task can use most of an idle disk"
        );
        assert_eq!(evicted([50, 900], &[[200, 1], [700, 1], [1, 90]]), Some(1));
        assert_eq!(
            evicted([900, 50], &[[90, 1], [1, 700]]),
            Some(1),
            "inodes count too"
        );
        assert_eq!(
            evicted([90, 400], &[[200, 590]]),
            None,
            "the layer is within its share of the bytes"
        );
        assert_eq!(
            evicted([0, 0], &[[100, 100], [5, 5]]),
            None,
            "something else has filled the disk"
        );
    }

    #[test]
    fn large_layer_is_not_blamed_when_another_writer_fills_the_disk() {
        let disk = |free| Disk([Capacity { size: 1000, free }, Capacity { size: 0, free: 0 }]);
        let layer = |bytes| Footprint { bytes, inodes: 1 };
        let is_blamed = |before, now| disk(10).is_filled_by(layer(now), disk(90), layer(before));
        assert_eq!(
            [is_blamed(200, 205), is_blamed(200, 275), is_blamed(600, 600)],
            [false, true, true]
        );
        assert!(
            !disk(0).is_filled_by(layer(202), disk(2), layer(200)),
            "taking the last bytes is not the cause"
        );
    }

    #[test]
    fn file_system_without_inode_counts_is_not_full() {
        assert!(
            !Disk([
                Capacity {
                    size: 1000,
                    free: 500
                },
                Capacity { size: 0, free: 0 }
            ])
            .is_nearly_full()
        );
    }
}
