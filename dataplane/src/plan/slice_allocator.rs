//! Best-fit allocator for slices of the `BACKEND_SLICES` array. Each load balancer frontend (a VIP or published port)
//! points to one slice, which lists its backends.
//!
//! A slice is never modified while a frontend points to it. An update writes a free slice and then changes the
//! frontend's map entry. An eBPF program that has read the old entry may still read the old slice, so a freed slice is
//! not reused until [`GRACE_PERIOD`] has passed. Adjacent free ranges are merged, and slices are never moved.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

/// Time before a freed slice of the backend array can be allocated again.
pub const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The range `offset..offset + len` of the backend array.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slice {
    /// Index in the backend array at which the slice starts.
    pub offset: u32,
    /// Number of elements.
    pub len: u32,
}

impl Slice {
    pub const EMPTY: Self = Self { offset: 0, len: 0 };
}

/// Error returned when no free range of the backend array is large enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "backend map is full: cannot allocate {wanted} contiguous entries ({free} of {capacity} are free, and \
     {pending} more will be free within a second)"
)]
pub struct SlicesFull {
    /// Number of elements requested.
    pub wanted: u32,
    /// Total number of free elements in the backend array. The allocation failed because no contiguous free range is
    /// large enough.
    pub free: u32,
    /// Number of elements that were freed less than `GRACE_PERIOD` ago and cannot be reused yet.
    pub pending: u32,
    /// Total number of elements in the array.
    pub capacity: u32,
}

/// Allocator that tracks the free ranges of the backend array.
#[derive(Debug, Clone)]
pub struct SliceAllocator {
    capacity: u32,
    by_offset: BTreeMap<u32, u32>,
    by_len: BTreeSet<(u32, u32)>,
    pending: VecDeque<(Instant, Slice)>,
}

impl SliceAllocator {
    /// Creates an allocator with `capacity` free elements.
    pub fn new(capacity: u32) -> Self {
        let mut slices = Self {
            capacity,
            by_offset: BTreeMap::new(),
            by_len: BTreeSet::new(),
            pending: VecDeque::new(),
        };
        slices.insert(Slice {
            offset: 0,
            len: capacity,
        });
        slices
    }

    /// Creates an allocator in which the `used` slices are already allocated, as after a restart of meshd. Ignores
    /// slices that are out of bounds or overlap an earlier slice.
    pub fn with_used(capacity: u32, used: impl IntoIterator<Item = Slice>) -> Self {
        let mut slices = Self::new(capacity);
        for slice in used {
            slices.reserve(slice);
        }
        slices
    }

    /// Allocates a slice of `len` elements.
    pub fn allocate(&mut self, len: u32, now: Instant) -> Result<Slice, SlicesFull> {
        if len == 0 {
            return Ok(Slice::EMPTY);
        }
        self.reclaim(now);
        let Some(&(gap_len, offset)) = self.by_len.range((len, 0)..).next() else {
            return Err(self.full(len));
        };
        self.remove(Slice { offset, len: gap_len });
        self.insert(Slice {
            offset: offset + len,
            len: gap_len - len,
        });
        Ok(Slice { offset, len })
    }

    /// Frees a slice. It can be allocated again once [`GRACE_PERIOD`] has passed since `now`.
    pub fn release(&mut self, slice: Slice, now: Instant) {
        if slice.len > 0 {
            self.pending.push_back((now + GRACE_PERIOD, slice));
        }
    }

    /// Returns the number of unallocated elements, including recently freed ones that cannot be reused yet.
    #[cfg(test)]
    fn unused(&self) -> u32 {
        self.free() + self.pending()
    }

    fn free(&self) -> u32 {
        self.by_offset.values().sum()
    }

    fn pending(&self) -> u32 {
        self.pending.iter().map(|(_, slice)| slice.len).sum()
    }

    fn full(&self, wanted: u32) -> SlicesFull {
        SlicesFull {
            wanted,
            free: self.free(),
            pending: self.pending(),
            capacity: self.capacity,
        }
    }

    fn reclaim(&mut self, now: Instant) {
        while let Some(&(at, slice)) = self.pending.front() {
            if at > now {
                break;
            }
            self.pending.pop_front();
            self.join(slice);
        }
    }

    /// Adds a free range and merges it with adjacent free ranges.
    fn join(&mut self, slice: Slice) {
        let mut joined = slice;
        if let Some((&offset, &len)) = self.by_offset.range(..slice.offset).next_back()
            && offset + len == slice.offset
        {
            self.remove(Slice { offset, len });
            joined = Slice {
                offset,
                len: len + joined.len,
            };
        }
        let end = joined.offset + joined.len;
        if let Some(&len) = self.by_offset.get(&end) {
            self.remove(Slice { offset: end, len });
            joined.len += len;
        }
        self.insert(joined);
    }

    fn reserve(&mut self, slice: Slice) {
        let Some(end) = slice.offset.checked_add(slice.len) else {
            return;
        };
        let gap = self
            .by_offset
            .range(..=slice.offset)
            .next_back()
            .map(|(&offset, &len)| Slice { offset, len });
        let Some(gap) = gap.filter(|gap| slice.len > 0 && end <= gap.offset + gap.len) else {
            return;
        };
        self.remove(gap);
        self.insert(Slice {
            offset: gap.offset,
            len: slice.offset - gap.offset,
        });
        self.insert(Slice {
            offset: end,
            len: gap.offset + gap.len - end,
        });
    }

    fn insert(&mut self, slice: Slice) {
        if slice.len > 0 {
            self.by_offset.insert(slice.offset, slice.len);
            self.by_len.insert((slice.len, slice.offset));
        }
    }

    fn remove(&mut self, slice: Slice) {
        self.by_offset.remove(&slice.offset);
        self.by_len.remove(&(slice.len, slice.offset));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freed_slice_of_map_is_reused_only_after_grace_period() {
        let start = Instant::now();
        let mut slices = SliceAllocator::new(8);
        let first = slices.allocate(8, start).unwrap();
        slices.release(first, start);
        let full = slices.allocate(1, start + GRACE_PERIOD / 2).unwrap_err();
        assert_eq!(
            full,
            SlicesFull {
                wanted: 1,
                free: 0,
                pending: 8,
                capacity: 8
            }
        );
        assert_eq!(slices.allocate(8, start + GRACE_PERIOD), Ok(first));
    }

    #[test]
    fn allocation_uses_smallest_fitting_gap() {
        let start = Instant::now();
        let mut slices =
            SliceAllocator::with_used(20, [Slice { offset: 3, len: 2 }, Slice { offset: 9, len: 1 }]);
        assert_eq!(slices.allocate(4, start), Ok(Slice { offset: 5, len: 4 }));
        assert_eq!(slices.allocate(3, start), Ok(Slice { offset: 0, len: 3 }));
        assert_eq!(slices.allocate(10, start), Ok(Slice { offset: 10, len: 10 }));
        assert_eq!(slices.unused(), 0);
        assert_eq!(slices.allocate(0, start), Ok(Slice::EMPTY));
    }

    #[test]
    fn adjacent_slices_merge_when_freed_out_of_order() {
        let start = Instant::now();
        let mut slices = SliceAllocator::new(9);
        let taken: Vec<_> = (0..3).map(|_| slices.allocate(3, start).unwrap()).collect();
        for index in [1, 0, 2] {
            slices.release(taken[index], start);
        }
        assert_eq!(
            slices.allocate(9, start + GRACE_PERIOD),
            Ok(Slice { offset: 0, len: 9 })
        );
    }

    #[test]
    fn allocator_ignores_existing_slices_that_overlap_or_are_out_of_bounds() {
        let claims = [
            Slice { offset: 4, len: 4 },
            Slice { offset: 6, len: 4 },
            Slice { offset: 90, len: 20 },
            Slice {
                offset: u32::MAX,
                len: 2,
            },
        ];
        assert_eq!(SliceAllocator::with_used(100, claims).unused(), 96);
    }

    #[test]
    fn random_allocations_never_overlap_or_leak() {
        let mut now = Instant::now();
        let mut slices = SliceAllocator::new(512);
        let mut held: Vec<Slice> = Vec::new();
        let mut seed: u32 = 7;
        for _ in 0..20_000 {
            seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            now += GRACE_PERIOD / 8;
            if seed >> 31 == 0 && !held.is_empty() {
                let index = (seed >> 8) as usize % held.len();
                slices.release(held.swap_remove(index), now);
            } else if let Ok(slice) = slices.allocate(1 + (seed >> 16) % 40, now) {
                let end = slice.offset + slice.len;
                assert!(end <= 512);
                assert!(
                    held.iter()
                        .all(|other| other.offset >= end || other.offset + other.len <= slice.offset)
                );
                held.push(slice);
            }
            let used: u32 = held.iter().map(|slice| slice.len).sum();
            assert_eq!(used + slices.unused(), 512);
        }
        for slice in held {
            slices.release(slice, now);
        }
        assert_eq!(
            slices.allocate(512, now + GRACE_PERIOD),
            Ok(Slice { offset: 0, len: 512 })
        );
    }
}
