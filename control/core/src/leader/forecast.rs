//! Predicts the effect of losing a node, by running the leader's planning stages on a copy of the store.

use mesh_model::id::Entropy;
use mesh_model::object::{Node, NodeState, Silence};
use mesh_model::time::Timestamp;

use super::Leader;
use crate::leader::draft::Draft;
use crate::store::{Change, Delta, History, Store};

/// Maximum number of batches that the simulated leader commits. One batch replaces thousands of tasks.
const BATCHES_MAX: usize = 16;

/// Returns a copy of the store in which `node` is down, and its tasks are due for replacement.
#[must_use]
pub fn with_lost_node(store: &Store, node: &Node) -> Store {
    let mut lost = node.clone();
    lost.status.state = NodeState::Down;
    lost.status.silence = Silence::Unexplained;
    lost.status.replace_at = None;
    let mut forecast = store.clone();
    let delta = Delta {
        old: store.node(node.id).cloned(),
        new: Some(lost.into()),
    };
    forecast.apply_change(Change::Node(delta));
    forecast
}

/// Returns a copy of the store in which the leader has created and placed all the tasks that it can at `now`. No
/// agent takes part, so the new tasks are at most `Assigned`. A task that fits nowhere has the scheduler's error.
#[must_use]
pub fn after_scheduling(store: &Store, now: Timestamp, entropy: &mut dyn Entropy) -> Store {
    let mut leader = Leader::new(store, History::new(store), now);
    let mut forecast = store.clone();
    for _ in 0..BATCHES_MAX {
        let base = forecast.clone();
        let mut draft = Draft::new(&base, now, entropy);
        leader.plan_tasks(&mut draft);
        let transactions = draft.finish().transactions;
        if transactions.is_empty() {
            break;
        }
        for transaction in &transactions {
            // A conflict needs a second writer, which the copy does not have.
            let changes = forecast
                .apply(forecast.index() + 1, transaction)
                .unwrap_or_default();
            leader.observe(&forecast, &changes);
        }
    }
    forecast
}
