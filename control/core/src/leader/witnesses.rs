//! What nodes say of others that the leader does not hear of: a node whose dataplane answers their probes has only lost its
//! daemon, and its tasks serve on. Who lies about that delays their replacement once, and by a bounded time.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::id::NodeId;

/// How many times as long such a node is waited for.
const PATIENCE: u32 = 3;

/// For each silent node: who has reached it, and whether each still does.
#[derive(Debug, Default)]
pub(super) struct Witnesses(BTreeMap<NodeId, BTreeMap<NodeId, bool>>);

impl Witnesses {
    /// Takes in a word; gives whether it is news. One that was taken back is not given again, so that nobody has the leader
    /// write without end.
    pub(super) fn hear(&mut self, witness: NodeId, silent: NodeId, reaches: bool) -> bool {
        let words = self.0.entry(silent).or_default();
        let is_news = matches!((words.get(&witness), reaches), (None, true) | (Some(true), false));
        if is_news {
            words.insert(witness, reaches);
        }
        is_news
    }

    /// A witness has fallen silent itself; gives the nodes that it has spoken for.
    pub(super) fn withdraw(&mut self, witness: NodeId) -> impl Iterator<Item = NodeId> {
        self.0
            .iter_mut()
            .filter_map(move |(node, words)| std::mem::take(words.get_mut(&witness)?).then_some(*node))
    }

    /// The node is heard of again, or gone.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// How long the node may be silent before its tasks are replaced.
    pub(super) fn patience(&self, node: NodeId, usual: Duration) -> Duration {
        let is_reached = self.0.get(&node).is_some_and(|words| words.values().any(|reaches| *reaches));
        if is_reached { usual.saturating_mul(PATIENCE) } else { usual }
    }
}
