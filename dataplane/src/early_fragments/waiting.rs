//! Buffer for fragments that are waiting for the first fragment of their packet. It is bounded in size and time, and
//! performs no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mesh_abi::conntrack::FragmentKey;
use mesh_abi::fragment;

/// Maximum time that a fragment is buffered. Reordering delays are only milliseconds, and senders reuse IP IDs quickly
/// (RFC 4963).
pub const FRAGMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Identifier of a fragmented packet: the bytes of a [`FragmentKey`].
pub type Key = [u8; size_of::<FragmentKey>()];

/// Source of a fragment (an uplink, a task or another node): the bytes of a [`fragment::Origin`].
pub type Origin = [u8; size_of::<fragment::Origin>()];

/// A buffer of IP fragments that arrived before the first fragment of their packet.
///
/// When the buffer is full, it finds the source (uplink, task or node) with the most fragments and evicts that source's
/// oldest packet. A source that floods the buffer therefore only evicts its own fragments.
#[derive(Debug, Default)]
pub struct Waiting {
    capacity: usize,
    /// Number of fragments added so far. Used as each fragment's sequence number.
    count: u64,
    by_packet: BTreeMap<(Key, u64), (Origin, Vec<u8>)>,
    /// An index of the buffered fragments, grouped by source. In each inner map, the key is a fragment's sequence
    /// number and the value identifies the fragment's packet. A source is removed when it has no fragments left.
    by_origin: BTreeMap<Origin, BTreeMap<u64, Key>>,
    by_age: BTreeMap<u64, (Key, Instant)>,
}

impl Waiting {
    /// Creates a buffer that holds up to `capacity` fragments.
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity,
            ..Self::default()
        }
    }

    /// Buffers the fragment `record` of the packet `key`. If the buffer was full, evicts the fragments of one packet to
    /// make room and returns that packet's key.
    pub fn keep(&mut self, key: Key, origin: Origin, record: Vec<u8>, now: Instant) -> Option<Key> {
        let evicted = if self.by_age.len() < self.capacity {
            None
        } else {
            self.evict()
        };
        self.count += 1;
        self.by_packet.insert((key, self.count), (origin, record));
        self.by_origin.entry(origin).or_default().insert(self.count, key);
        self.by_age.insert(self.count, (key, now));
        evicted
    }

    /// Removes and returns the fragments of a packet, in arrival order.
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

    /// Removes the packets whose oldest fragment has timed out, and returns their keys.
    pub fn expire(&mut self, now: Instant) -> Vec<Key> {
        let mut expired = Vec::new();
        while let Some((_, &(key, since))) = self.by_age.first_key_value()
            && now.duration_since(since) >= FRAGMENT_TIMEOUT
        {
            self.release(key);
            expired.push(key);
        }
        expired
    }

    fn evict(&mut self) -> Option<Key> {
        let (_, &key) = self
            .by_origin
            .values()
            .max_by_key(|fragments| fragments.len())?
            .first_key_value()?;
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
    fn buffered_fragments_are_released_once_and_then_forgotten() {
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
    fn timeout_of_fragmented_packet_is_not_extended_by_later_fragments() {
        let (mut waiting, start) = (Waiting::new(8), Instant::now());
        waiting.keep([1; 16], UPLINK, vec![], start);
        for packet in [1, 2] {
            waiting.keep([packet; 16], UPLINK, vec![], start + FRAGMENT_TIMEOUT / 2);
        }
        assert!(waiting.expire(start + FRAGMENT_TIMEOUT / 2).is_empty());
        assert_eq!(waiting.expire(start + FRAGMENT_TIMEOUT), [[1; 16]]);
        assert_eq!(waiting.by_packet.len(), 1);
    }

    #[test]
    fn flooding_source_evicts_only_its_own_fragments() {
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
