//! Sends a map to a helper as its differences from the previous map.

use std::collections::BTreeMap;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

/// Returns the entries that turn `old` into `new`. `None` removes an entry.
pub fn changes<K: Ord + Clone, V: PartialEq + Clone>(
    old: Option<&OrdMap<K, V>>,
    new: &OrdMap<K, V>,
) -> BTreeMap<K, Option<V>> {
    let change = |item: DiffItem<'_, '_, K, V>| match item {
        DiffItem::Add(key, value)
        | DiffItem::Update {
            new: (key, value), ..
        } => (key.clone(), Some(value.clone())),
        DiffItem::Remove(key, _) => (key.clone(), None),
    };
    old.unwrap_or(&OrdMap::new()).diff(new).map(change).collect()
}

/// Applies `changes` to the `entries` of a complete update.
pub fn apply<K: Ord, V>(entries: &mut BTreeMap<K, Option<V>>, changes: BTreeMap<K, Option<V>>) {
    for (key, value) in changes {
        drop(if value.is_some() {
            entries.insert(key, value)
        } else {
            entries.remove(&key)
        });
    }
}

/// Adds a removal to a `complete` update for each of the `known` keys that the update does not list.
pub fn remove_unlisted<'a, K: Ord + Clone + 'a, V>(
    complete: &mut BTreeMap<K, Option<V>>,
    known: impl Iterator<Item = &'a K>,
) {
    for key in known {
        complete.entry(key.clone()).or_default();
    }
}
