//! Explains why a restore from a backup waits.

use mesh_core::features::backups::restore;
use mesh_core::store::Store;
use mesh_model::object::PendingItem;

/// Returns the reason why the restore of an item has failed, or cannot start without a user's help.
pub fn obstacle(store: &Store, pending: &PendingItem) -> Option<String> {
    let has_no_node =
        restore::target(store, None).is_some() && restore::destination(store, pending).is_none();
    let waits = if pending.needs_namesake {
        "it is restored when a node with its hostname joins, or by `meshctl backup restore --node NODE`"
    } else {
        "no active node meets the constraints of its services; it is restored when such a node joins"
    };
    pending
        .failure
        .as_ref()
        .map(|(_, error)| error.clone())
        .or(has_no_node.then(|| waits.to_owned()))
}
