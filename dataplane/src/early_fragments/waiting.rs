//! The fragments that wait for the first one of their packet, bounded in number and time. Pure.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mesh_abi::conntrack::FragmentKey;
use mesh_abi::fragment;

/// How long a fragment waits. Paths that reorder differ by milliseconds, and a sender soon uses an identification again
/// (RFC 4963).
pub const PATIENCE: Duration = Duration::from_secs(2);

/// A packet: the bytes of a [`FragmentKey`].
pub type Key = [u8; size_of::<FragmentKey>()];

/// An uplink, a task or another node: the bytes of a [`fragment::Origin`].
pub type Origin = [u8; size_of::<fragment::Origin>()];

/// The fragments. When they are too many, the origin that has most loses its oldest: a flood pushes out its own kind.
#[derive(Debug, Default)]
pub struct Waiting {
    capacity: usize,
    /// Fragments so far; each is known by its number.
    count: u64,
    by_packet: BTreeMap<(Key, u64), (Origin, Vec<u8>)>,
    /// No origin is here without a fragment.
    by_origin: BTreeMap<Origin, BTreeMap<u64, Key>>,
    by_age: BTreeMap<u64, (Key, Instant)>,
}

impl Waiting {
    /// Room for so many fragments.
    pub fn new(capacity: usize) -> Self {
        Self { capacity, ..Self::default() }
    }

    /// Keeps a fragment. Gives the packet whose fragments had to go for it.
    pub fn keep(&mut self, key: Key, origin: Origin, record: Vec<u8>, now: Instant) -> Option<Key> {
        let evicted = if self.by_age.len() < self.capacity { None } else { self.evict() };
        self.count += 1;
        self.by_packet.insert((key, self.count), (origin, record));
        self.by_origin.entry(origin).or_default().insert(self.count, key);
        self.by_age.insert(self.count, (key, now));
        evicted
    }

    /// Takes out the fragments of a packet, in the order in which they came.
    pub fn release(&mut self, key: Key) -> Vec<Vec<u8>> {
        let mut records = Vec::new();
        for ((_, number), (origin, record)) in
            self.by_packet.extract_if((key, 0)..=(key, u64::MAX), |_, _| true)
        {
            self.by_age.remove(&number);
            let of_origin = self.by_origin.entry(origin).or_default();
            of_origin.remove(&number);
            if of_origin.is_empty() {
                self.by_origin.remove(&origin);
            }
            records.push(record);
        }
        records
    }

    /// Forgets the packets that have waited too long, and gives them.
    pub fn expire(&mut self, now: Instant) -> Vec<Key> {
        let mut expired = Vec::new();
        while let Some((_, &(key, since))) = self.by_age.first_key_value()
            && now.duration_since(since) >= PATIENCE
        {
            self.release(key);
            expired.push(key);
        }
        expired
    }

    fn evict(&mut self) -> Option<Key> {
        let (_, &key) = self.by_origin.values().max_by_key(|fragments| fragments.len())?.first_key_value()?;
        self.release(key);
        Some(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UPLINK: Origin = [1; 8];
    const TASK: Origin = [2; 8];

    #[test]
    fn fragments_of_a_packet_are_released_once_and_leave_nothing() {
        let (mut waiting, now) = (Waiting::new(8), Instant::now());
        for (packet, record) in [(1, 10), (2, 20), (1, 11)] {
            assert_eq!(waiting.keep([packet; 16], UPLINK, vec![record], now), None);
        }
        assert_eq!(waiting.release([1; 16]), [[10], [11]]);
        assert!(waiting.release([1; 16]).is_empty());
        assert_eq!(waiting.release([2; 16]), [[20]]);
        assert!(waiting.by_age.is_empty() && waiting.by_origin.is_empty() && waiting.by_packet.is_empty());
    }

    #[test]
    fn more_fragments_do_not_make_a_packet_wait_longer() {
        let (mut waiting, start) = (Waiting::new(8), Instant::now());
        waiting.keep([1; 16], UPLINK, vec![], start);
        for packet in [1, 2] {
            waiting.keep([packet; 16], UPLINK, vec![], start + PATIENCE / 2);
        }
        assert!(waiting.expire(start + PATIENCE / 2).is_empty());
        assert_eq!(waiting.expire(start + PATIENCE), [[1; 16]]);
        assert_eq!(waiting.by_packet.len(), 1);
    }

    #[test]
    fn a_flood_of_fragments_pushes_out_its_own_kind() {
        let (mut waiting, now) = (Waiting::new(8), Instant::now());
        waiting.keep([0; 16], TASK, vec![7], now);
        for packet in 1..=200 {
            let evicted = waiting.keep([packet; 16], UPLINK, vec![], now);
            assert_eq!(evicted, (packet > 7).then(|| [packet - 7; 16]));
        }
        assert_eq!(waiting.by_packet.len(), 8);
        assert_eq!(waiting.release([0; 16]), [[7]]);
    }
}
