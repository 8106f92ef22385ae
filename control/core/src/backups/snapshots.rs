//! Relates the snapshots in a repository to each other.

use std::collections::BTreeSet;

use super::image_references;
use crate::object::Item;
use crate::store::Store;
use crate::time::Timestamp;

/// A restic snapshot that holds a complete item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    pub id: String,
    /// The ID of the cluster that wrote the snapshot.
    pub cluster: String,
    /// The start of the run.
    pub at: Timestamp,
    pub item: Item,
    /// Whether the item is the state, and its run has saved all other items.
    pub ends_complete_run: bool,
}

/// Returns the newest snapshot of `item` that is not newer than `limit`.
pub(super) fn newest<'a>(all: &'a [Snapshot], item: &Item, limit: Timestamp) -> Option<&'a Snapshot> {
    all.iter().filter(|it| it.item == *item && it.at <= limit).max_by_key(|it| it.at)
}

/// Returns the snapshots of images that neither a remaining backup nor the current state needs. `all` holds the snapshots
/// of one cluster. restic's policy alone would keep the last snapshots of every image forever.
pub fn expired_images<'a>(store: &Store, all: &'a [Snapshot]) -> Vec<&'a Snapshot> {
    let runs: BTreeSet<_> = all.iter().filter(|it| it.item == Item::State).map(|it| it.at).collect();
    let needed = image_references(store);
    let is_expired = |snapshot: &&Snapshot| {
        let Item::Image(reference) = &snapshot.item else { return false };
        let is_last = || newest(all, &snapshot.item, Timestamp(u64::MAX)) == Some(snapshot);
        !(runs.contains(&snapshot.at) || (needed.contains(reference.as_str()) && is_last()))
    };
    all.iter().filter(is_expired).collect()
}
