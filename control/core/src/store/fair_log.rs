//! A bounded log in which one owner's entries cannot displace those of the other owners.

use imbl::{OrdMap, OrdSet};

/// A log whose entries have an owner `K`, a sequence number and a weight. Clones share their memory.
///
/// Any owner can fill an idle log. A full log evicts the oldest entry of the largest owner if that owner holds more
/// than a quarter of the capacity, and otherwise the oldest entry of all. Without that threshold, the last entries of
/// many former owners would stay forever.
#[derive(Debug, Clone)]
pub struct FairLog<K: Ord + Clone, T: Clone, const CAPACITY: usize> {
    entries: OrdMap<u64, Entry<K, T>>,
    /// The total weight and the sequence numbers of each owner's entries.
    owners: OrdMap<K, (usize, OrdSet<u64>)>,
    weight: usize,
}

/// An entry of a [`FairLog`].
#[derive(Debug, Clone)]
pub struct Entry<K, T> {
    pub owner: K,
    /// The part of the log's capacity that the entry uses. Derive it from the size, so that the log is bounded in bytes.
    pub weight: usize,
    pub item: T,
}

impl<K: Ord + Clone, T: Clone, const CAPACITY: usize> Default for FairLog<K, T, CAPACITY> {
    fn default() -> Self {
        Self {
            entries: OrdMap::new(),
            owners: OrdMap::new(),
            weight: 0,
        }
    }
}

impl<K: Ord + Clone, T: Clone, const CAPACITY: usize> FairLog<K, T, CAPACITY> {
    /// Appends `entry`, and evicts older entries until the log is within its capacity.
    pub fn push(&mut self, entry: Entry<K, T>) {
        let sequence = self.next_sequence();
        self.insert(sequence, entry);
        while self.weight > CAPACITY {
            let of_largest = self.largest(CAPACITY / 4).filter(|oldest| *oldest != sequence);
            match of_largest.or(self.entries.get_min().map(|(oldest, _)| *oldest)) {
                Some(victim) if victim != sequence => self.remove(victim),
                _ => return,
            }
        }
    }

    /// Returns the entry that the next [`Self::push`] is going to evict, if its owner holds over half of the log.
    pub fn oldest_of_dominant_owner(&self) -> Option<&Entry<K, T>> {
        (self.weight >= CAPACITY).then(|| self.entries.get(&self.largest(CAPACITY / 2)?))?
    }

    /// Returns the items whose sequence number is above `sequence`, oldest first. The first item has the number 1.
    pub fn after(&self, sequence: u64) -> impl DoubleEndedIterator<Item = (u64, &T)> {
        self.entries
            .range(sequence + 1..)
            .map(|(sequence, entry)| (*sequence, &entry.item))
    }

    fn next_sequence(&self) -> u64 {
        self.entries.get_max().map_or(0, |(last, _)| *last) + 1
    }

    /// Adds an entry with a new sequence number, and evicts nothing.
    pub(crate) fn insert(&mut self, sequence: u64, entry: Entry<K, T>) {
        let (weight, sequences) = self.owners.entry(entry.owner.clone()).or_default();
        *weight += entry.weight;
        sequences.insert(sequence);
        self.weight += entry.weight;
        self.entries.insert(sequence, entry);
    }

    pub(crate) fn remove(&mut self, sequence: u64) {
        let Some(entry) = self.entries.remove(&sequence) else {
            return;
        };
        self.weight -= entry.weight;
        let Some((weight, sequences)) = self.owners.get_mut(&entry.owner) else {
            return;
        };
        *weight -= entry.weight;
        sequences.remove(&sequence);
        if sequences.is_empty() {
            self.owners.remove(&entry.owner);
        }
    }

    /// Returns the number of the largest owner's oldest entry, if that owner's weight exceeds `threshold`.
    fn largest(&self, threshold: usize) -> Option<u64> {
        let (weight, sequences) = self.owners.values().max_by_key(|(weight, _)| *weight)?;
        sequences.get_min().copied().filter(|_| *weight > threshold)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_of(entries: impl IntoIterator<Item = (char, usize)>) -> (FairLog<char, char, 8>, String) {
        let mut log = FairLog::default();
        entries.into_iter().for_each(|(owner, weight)| {
            log.push(Entry {
                owner,
                weight,
                item: owner,
            });
        });
        let items = log.after(0).map(|(_, item)| *item).collect();
        (log, items)
    }

    #[test]
    fn full_log_evicts_from_large_owner_or_else_oldest_entry() {
        for (pushed, kept, dominant) in [
            ("xxxxxxx", "xxxxxxx", None),
            ("abxxxxxxxxxxxxxxc", "abxxxxxc", Some('x')),
            ("xxxxxxxxyyyyyyyy", "xxxxyyyy", None),
            ("abcdefghijj", "defghijj", None),
        ] {
            let (log, items) = log_of(pushed.chars().map(|owner| (owner, 1)));
            assert_eq!(
                (items.as_str(), log.oldest_of_dominant_owner().map(|it| it.owner)),
                (kept, dominant)
            );
        }
    }

    #[test]
    fn heavy_entries_count_by_weight() {
        assert_eq!(
            log_of([('a', 1), ('x', 3), ('x', 3), ('x', 3), ('b', 1)]).1,
            "axxb"
        );
        assert_eq!(
            log_of([('a', 1), ('x', 9)]).1,
            "x",
            "the newest entry should always stay"
        );
    }
}
