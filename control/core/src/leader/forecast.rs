//! Predicts the effect of losing a node, by running the leader's planning stages on a copy of the store.

use super::Leader;
use crate::draft::Draft;
use crate::id::Entropy;
use crate::object::{Node, NodeState, Silence};
use crate::store::{Change, Delta, History, Store};
use crate::time::Timestamp;

/// Maximum number of batches that the simulated leader commits. One batch replaces thousands of tasks.
const BATCHES_MAX: usize = 16;

impl Store {
    /// Returns a copy of the store in which `node` is down, and its tasks are due for replacement.
    #[must_use]
    pub fn with_lost_node(&self, node: &Node) -> Self {
        let mut lost = node.clone();
        lost.status.state = NodeState::Down;
        lost.status.silence = Silence::Unexplained;
        lost.status.replace_at = None;
        let mut store = self.clone();
        let delta = Delta { old: self.node(node.id).cloned(), new: Some(lost.into()) };
        store.apply_change(Change::Node(delta));
        store
    }

    /// Returns a copy of the store in which the leader has created and placed all the tasks that it can at `now`. No
    /// agent takes part, so the new tasks are at most `Assigned`. A task that fits nowhere has the scheduler's error.
    #[must_use]
    pub fn after_scheduling(&self, now: Timestamp, entropy: &mut dyn Entropy) -> Self {
        let mut leader = Leader::new(self, History::new(self), now);
        let mut store = self.clone();
        for _ in 0..BATCHES_MAX {
            let base = store.clone();
            let mut draft = Draft::new(&base, now, entropy);
            leader.plan_tasks(&mut draft);
            let transactions = draft.finish().transactions;
            if transactions.is_empty() {
                break;
            }
            for transaction in &transactions {
                // A conflict needs a second writer, which the copy does not have.
                let changes = store.apply(store.index() + 1, transaction).unwrap_or_default();
                leader.observe(&store, &changes);
            }
        }
        store
    }
}
