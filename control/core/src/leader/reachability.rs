//! Reachability reports from peers about nodes that have stopped sending heartbeats.
//!
//! If such a node's dataplane still answers probes, the leader assumes that only the daemon is down and that the tasks
//! are still serving. It therefore waits longer before replacing the tasks. A false report can delay the replacement
//! only once, and only by a bounded time.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_model::id::NodeId;

/// Multiplier for the task replacement delay. When a node stops sending heartbeats, the leader waits before replacing
/// the node's tasks. The wait is this many times longer while a peer can still reach the node.
pub(super) const REACHABLE_DELAY_FACTOR: u32 = 3;

/// Reports that a node is still reachable from its peers, although it has stopped sending heartbeats. The outer key is
/// the silent node, and the inner key is the reporting peer. The value is `true` until the peer withdraws its report.
/// The value then stays `false`, even if the peer reaches the node again.
#[derive(Debug, Default)]
pub(super) struct ReachabilityReports(BTreeMap<NodeId, BTreeMap<NodeId, bool>>);

impl ReachabilityReports {
    /// Records whether `reporter` can reach the node `silent`, and returns whether the record changed.
    ///
    /// Once `reporter` has changed its report from reachable to unreachable, its later reports about `silent` are
    /// ignored. A flapping reporter therefore cannot cause unlimited writes to the store.
    pub(super) fn record(&mut self, reporter: NodeId, silent: NodeId, reaches: bool) -> bool {
        let reports = self.0.entry(silent).or_default();
        let is_change = matches!(
            (reports.get(&reporter), reaches),
            (None, true) | (Some(true), false)
        );
        if is_change {
            reports.insert(reporter, reaches);
        }
        is_change
    }

    /// Withdraws all reachability reports made by `reporter`, which has stopped sending heartbeats or is no longer in
    /// the cluster. Yields the nodes that `reporter` had reported as reachable.
    pub(super) fn withdraw(&mut self, reporter: NodeId) -> impl Iterator<Item = NodeId> {
        self.0
            .iter_mut()
            .filter_map(move |(node, reports)| std::mem::take(reports.get_mut(&reporter)?).then_some(*node))
    }

    /// Drops all reports about `node`. Called when the node sends a heartbeat again or leaves the cluster.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// Returns the time without a heartbeat after which the tasks of `node` are replaced. This is `usual`, or three
    /// times `usual` if a peer can still reach the node.
    pub(super) fn replace_delay(&self, node: NodeId, usual: Duration) -> Duration {
        if self.is_reached(node) {
            usual.saturating_mul(REACHABLE_DELAY_FACTOR)
        } else {
            usual
        }
    }

    /// Returns whether a peer can still reach `node`.
    pub(super) fn is_reached(&self, node: NodeId) -> bool {
        self.0
            .get(&node)
            .is_some_and(|reports| reports.values().any(|reaches| *reaches))
    }
}
