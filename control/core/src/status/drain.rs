//! Describes the data that a drain leaves behind.

use mesh_model::id::NodeId;
use mesh_model::object::Task;

use crate::features::data::anonymous::{ANONYMOUS_LOSS, may_lose_anonymous_volumes};
use crate::features::data::directory::describe_directories;
use crate::features::data::directory_pin;
use crate::store::Store;

/// Returns a note for each task on `node` that has data which a drain cannot move.
pub fn immovable_data(store: &Store, node: NodeId) -> Vec<String> {
    let host = store.hostname(node);
    let describe = |task: &Task| {
        let effect = match directory_pin(store, task) {
            Some(pin) => format!("stays on {host}, {}", describe_directories(&pin.paths)),
            None if may_lose_anonymous_volumes(store, task) => {
                format!("leaves {host}, and {ANONYMOUS_LOSS}")
            }
            None => return None,
        };
        Some(format!("task {} {effect}", task.slot_name()))
    };
    let live = store.node_tasks(node).filter(|task| task.may_run());
    live.filter_map(|task| describe(task)).collect()
}
