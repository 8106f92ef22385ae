//! Keeps a BPF hash map equal to a copy in memory.

use std::collections::HashMap;

use aya::Pod;

use super::maps::Hash;
use super::pins::{BpfMapError, Pins};

/// A BPF hash map and its desired contents.
pub struct Mirror<K, V> {
    hash: Hash<K, V>,
    wanted: HashMap<K, V>,
    /// Whether the BPF map matches `wanted`. If `false`, the next update compares every entry.
    pub is_synced: bool,
}

impl<K: Pod + Eq + std::hash::Hash, V: Pod + PartialEq> Mirror<K, V> {
    pub fn open(pins: &Pins, name: &'static str) -> Result<Self, BpfMapError> {
        Ok(Self {
            hash: Hash::open(pins, name)?,
            wanted: HashMap::new(),
            is_synced: false,
        })
    }

    /// Opens the map, and takes its current entries as the desired contents.
    pub fn adopt(pins: &Pins, name: &'static str) -> Result<Self, BpfMapError> {
        let hash = Hash::open(pins, name)?;
        Ok(Self {
            wanted: hash.read_all()?,
            hash,
            is_synced: true,
        })
    }

    pub fn wanted(&self) -> &HashMap<K, V> {
        &self.wanted
    }

    /// Replaces all entries. Returns the number of entries written or deleted.
    pub fn replace(&mut self, entries: HashMap<K, V>) -> Result<u64, BpfMapError> {
        let gone = self.wanted.keys().filter(|key| !entries.contains_key(key));
        let mut changes: Vec<_> = gone.map(|key| (*key, None)).collect();
        changes.extend(entries.into_iter().map(|(key, value)| (key, Some(value))));
        self.change(changes)
    }

    /// Clears the in-memory copy of the entries that the BPF map should contain. The BPF map itself is not modified.
    /// The next call to `Self::change` rebuilds the copy and compares it with every entry of the BPF map.
    pub fn forget(&mut self) {
        (self.wanted, self.is_synced) = (HashMap::new(), false);
    }

    /// Applies `changes`, where `None` deletes an entry. Returns the number of entries written or deleted.
    pub fn change(&mut self, changes: Vec<(K, Option<V>)>) -> Result<u64, BpfMapError> {
        let mut modified = Vec::new();
        for (key, value) in changes {
            let before = match value {
                Some(value) => self.wanted.insert(key, value),
                None => self.wanted.remove(&key),
            };
            if before != value {
                modified.push((key, value));
            }
        }
        if !self.is_synced {
            return self.write_all();
        }
        self.write(modified)
    }

    /// Compares the whole BPF map with the desired contents and corrects the differences. Returns the number of entries
    /// written or deleted.
    pub fn write_all(&mut self) -> Result<u64, BpfMapError> {
        self.is_synced = false;
        let present: HashMap<K, V> = self.hash.read_all()?;
        let gone = present
            .keys()
            .filter(|key| !self.wanted.contains_key(key))
            .map(|key| (*key, None));
        let differ = self
            .wanted
            .iter()
            .filter(|(key, value)| present.get(key) != Some(value));
        let changes = gone
            .chain(differ.map(|(key, value)| (*key, Some(*value))))
            .collect();
        self.write(changes)
    }

    fn write(&mut self, changes: Vec<(K, Option<V>)>) -> Result<u64, BpfMapError> {
        self.is_synced = false;
        let mut count = 0;
        for (key, value) in changes {
            match value {
                Some(value) => self.hash.insert(key, value)?,
                None => self.hash.remove(&key)?,
            }
            count += 1;
        }
        self.is_synced = true;
        Ok(count)
    }

    /// Deletes all entries from the BPF map but keeps the desired contents, so that the next write restores the
    /// entries.
    pub fn delete_all(&mut self) -> Result<(), BpfMapError> {
        self.is_synced = false;
        for (key, _) in self.hash.read_all::<Vec<_>>()? {
            self.hash.remove(&key)?;
        }
        Ok(())
    }
}
