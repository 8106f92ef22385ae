//! A bounded log in which a busy owner displaces its own entries first.
//!
//! The rule is that of `mesh_core::store::fair_log::FairLog`. This log evicts in batches and allocates nothing for an entry,
//! because it receives two entries for every connection.

/// An entry of a [`Log`].
pub trait Entry {
    /// Returns the time of the entry.
    fn at(&self) -> u64;

    /// Returns the hash of the entry's owner. Owners with the same hash have one share.
    fn owner(&self) -> u8;
}

/// A log that evicts an eighth of its entries when it is full. These are the oldest entries of the largest owner if
/// that owner holds more than a quarter of the log, and otherwise the oldest entries of all.
#[derive(Debug, Clone)]
pub struct Log<T> {
    entries: Vec<T>,
    capacity: usize,
    /// Number of entries of each owner.
    counts: Vec<usize>,
    overwritten_until: Option<u64>,
}

impl<T: Entry> Log<T> {
    pub fn new(capacity: usize) -> Self {
        Self {
            entries: Vec::with_capacity(capacity),
            capacity,
            counts: vec![0; 256],
            overwritten_until: None,
        }
    }

    pub fn push(&mut self, entry: T) {
        if self.entries.len() >= self.capacity {
            self.evict();
        }
        self.counts[usize::from(entry.owner())] += 1;
        self.entries.push(entry);
    }

    /// Returns the entries, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.entries.iter()
    }

    /// Returns the time of the newest entry that has been evicted.
    pub fn overwritten_until(&self) -> Option<u64> {
        self.overwritten_until
    }

    fn evict(&mut self) {
        let largest = (0..self.counts.len()).max_by_key(|owner| self.counts[*owner]);
        let victim = largest.filter(|owner| self.counts[*owner] > self.capacity / 4);
        let mut left = self.capacity / 8;
        self.entries.retain(|entry| {
            let owner = usize::from(entry.owner());
            let is_evicted = left != 0 && victim.is_none_or(|victim| victim == owner);
            if is_evicted {
                left -= 1;
                self.counts[owner] -= 1;
                self.overwritten_until = self.overwritten_until.max(Some(entry.at()));
            }
            !is_evicted
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Entry for (u64, u8) {
        fn at(&self) -> u64 {
            self.0
        }

        fn owner(&self) -> u8 {
            self.1
        }
    }

    #[test]
    fn busy_service_overwrites_only_its_own_flows() {
        for (pushed, kept, overwritten) in [
            ("xxxxxxxx", "xxxxxxxx", None),
            ("abxxxxxxxxxxxxxxc", "abxxxxxc", Some(10)),
            ("abcdefghijj", "defghijj", Some(2)),
        ] {
            let mut log = Log::new(8);
            (0..).zip(pushed.bytes()).for_each(|entry| log.push(entry));
            let owners: String = log.iter().map(|(_, owner)| char::from(*owner)).collect();
            assert_eq!((owners.as_str(), log.overwritten_until()), (kept, overwritten));
        }
    }
}
