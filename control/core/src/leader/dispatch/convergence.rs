//! Tracks which assignment version each node has applied, so that callers can wait until every node has applied a Raft
//! log entry to its dataplane.

use std::collections::BTreeSet;

use imbl::OrdMap;
use mesh_model::id::{NodeId, SessionId};

/// Tracks which version of its assignments each connected node has been sent, and which version it has applied.
///
/// The cluster has converged on a log entry once every node has applied the resulting assignments. Nodes without a
/// session, and nodes that are down or have left, are not waited for. Cloning is cheap, so the leader can share
/// snapshots with other components.
#[derive(Debug, Clone, Default)]
pub struct Convergence {
    /// Raft log index up to which the leader has sent all assignment updates to the nodes.
    dispatched: u64,
    nodes: OrdMap<NodeId, Progress>,
}

#[derive(Debug, Clone, Copy)]
struct Progress {
    session: SessionId,
    /// Whether the node is down or has left the cluster.
    is_down_or_left: bool,
    /// Last assignment version sent to the node. A version is a Raft log index.
    sent: u64,
    /// Highest assignment version that the node has reported as applied in this session.
    applied: u64,
}

impl Convergence {
    /// Creates a tracker with no sessions for a store at log index `index`.
    pub(crate) fn new(index: u64) -> Self {
        Self {
            dispatched: index,
            nodes: OrdMap::new(),
        }
    }

    /// Returns whether every connected node has applied the assignments for all log entries up to `index`. Nodes that
    /// are down are ignored.
    pub fn has_converged(&self, index: u64) -> bool {
        self.dispatched >= index && self.lagging_nodes(index).next().is_none()
    }

    /// Returns whether the leader has sent the assignments for all log entries up to `index`.
    pub fn has_dispatched(&self, index: u64) -> bool {
        self.dispatched >= index
    }

    /// Returns the nodes that lag behind the Raft log index `index`. Such a node has not applied the last update that
    /// it was sent, and the version that it has applied is lower than `index`.
    pub fn waiting(&self, index: u64) -> Vec<NodeId> {
        self.lagging_nodes(index).collect()
    }

    /// Returns the nodes that have an open session.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.sessions().map(|(node, _)| node).collect()
    }

    /// Returns whether `other` is a clone of `self` and neither has changed since the cloning. This method compares
    /// pointers, so it can return `false` for two values with equal contents.
    pub fn is_same(&self, other: &Self) -> bool {
        self.dispatched == other.dispatched && self.nodes.ptr_eq(&other.nodes)
    }

    /// Starts tracking a new session, replacing the node's previous one.
    pub(super) fn open(&mut self, node: NodeId, session: SessionId) {
        self.nodes.insert(
            node,
            Progress {
                session,
                is_down_or_left: false,
                sent: 0,
                applied: 0,
            },
        );
    }

    /// Stops tracking `node` if `session` is its current session.
    pub(super) fn close(&mut self, node: NodeId, session: SessionId) {
        if self.session(node) == Some(session) {
            self.nodes.remove(&node);
        }
    }

    /// Returns the node's open session, if any.
    pub(super) fn session(&self, node: NodeId) -> Option<SessionId> {
        self.nodes.get(&node).map(|progress| progress.session)
    }

    /// Returns every open session with its node.
    pub(super) fn sessions(&self) -> impl Iterator<Item = (NodeId, SessionId)> {
        self.nodes
            .iter()
            .map(|(node, progress)| (*node, progress.session))
    }

    /// Records whether the node is down or has left the cluster.
    pub(super) fn set_down_or_left(&mut self, node: NodeId, is_down_or_left: bool) {
        if self
            .nodes
            .get(&node)
            .is_some_and(|progress| progress.is_down_or_left != is_down_or_left)
            && let Some(progress) = self.nodes.get_mut(&node)
        {
            progress.is_down_or_left = is_down_or_left;
        }
    }

    /// Returns the last assignment version sent to `node`, or `None` if it has no session.
    pub(super) fn sent(&self, node: NodeId) -> Option<u64> {
        self.nodes.get(&node).map(|progress| progress.sent)
    }

    /// Records that assignments up to `version` have been sent to `node`.
    pub(super) fn set_sent(&mut self, node: NodeId, version: u64) {
        if let Some(progress) = self.nodes.get_mut(&node) {
            progress.sent = version;
        }
    }

    /// Returns the log index up to which `node` has applied its assignments, or `None` if it has no session.
    ///
    /// The result is normally the last version that the node reported as applied. If the node has applied every update
    /// sent to it, the result is `u64::MAX`. No later log entry has changed the assignments of such a node, so it is
    /// fully up to date.
    pub(crate) fn applied(&self, node: NodeId) -> Option<u64> {
        self.nodes.get(&node).map(Progress::applied)
    }

    /// Records that `node` has applied assignment `version`. An older version is ignored.
    pub(super) fn set_applied(&mut self, node: NodeId, version: u64) {
        if let Some(progress) = self.nodes.get_mut(&node) {
            progress.applied = progress.applied.max(version);
        }
    }

    /// Records that the assignment updates for all log entries up to `index` have been sent.
    pub(super) fn set_dispatched(&mut self, index: u64) {
        self.dispatched = self.dispatched.max(index);
    }

    fn lagging_nodes(&self, index: u64) -> impl Iterator<Item = NodeId> {
        let late = move |progress: &Progress| !progress.is_down_or_left && progress.applied() < index;
        self.nodes
            .iter()
            .filter(move |(_, progress)| late(progress))
            .map(|(node, _)| *node)
    }
}

impl Progress {
    fn applied(&self) -> u64 {
        if self.applied >= self.sent {
            u64::MAX
        } else {
            self.applied
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: SessionId = SessionId::from_bits(1);
    const TWO: SessionId = SessionId::from_bits(2);

    fn node(session: SessionId) -> NodeId {
        NodeId::from_bits(if session == ONE { 11 } else { 12 })
    }

    /// Returns a tracker with two nodes that have both applied version 5 of their assignments.
    fn two() -> Convergence {
        let mut convergence = Convergence::new(5);
        for session in [ONE, TWO] {
            convergence.open(node(session), session);
            convergence.set_sent(node(session), 5);
            convergence.set_applied(node(session), 5);
        }
        convergence
    }

    #[test]
    fn cluster_converges_once_all_nodes_apply_log_entry() {
        let mut convergence = two();
        assert!(convergence.has_converged(5));
        assert!(
            !convergence.has_converged(6),
            "the leader has not reached entry 6"
        );
        convergence.set_sent(node(ONE), 6);
        convergence.set_sent(node(TWO), 6);
        convergence.set_dispatched(6);
        assert_eq!(convergence.waiting(6), [node(ONE), node(TWO)]);
        convergence.set_applied(node(TWO), 6);
        assert_eq!(convergence.waiting(6), [node(ONE)]);
        assert!(!convergence.has_converged(6));
        convergence.set_applied(node(ONE), 6);
        assert!(convergence.has_converged(6));
    }

    #[test]
    fn change_has_converged_once_all_affected_nodes_have_applied_it() {
        let mut convergence = two();
        convergence.set_sent(node(ONE), 6);
        convergence.set_dispatched(6);
        convergence.set_applied(node(ONE), 6);
        assert!(convergence.has_converged(6));
        convergence.set_dispatched(9);
        assert!(convergence.has_converged(9));
    }

    #[test]
    fn change_has_converged_even_if_nodes_have_not_applied_later_changes() {
        let mut convergence = two();
        for version in [6, 7, 8] {
            convergence.set_sent(node(ONE), version);
            convergence.set_dispatched(version);
        }
        assert!(convergence.has_converged(5));
        convergence.set_applied(node(ONE), 7);
        assert!(convergence.has_converged(6) && convergence.has_converged(7));
        assert_eq!(convergence.waiting(8), [node(ONE)]);
        convergence.set_applied(node(ONE), 6);
        assert!(
            convergence.has_converged(7),
            "a stale report must not lower the applied version"
        );
    }

    #[test]
    fn convergence_waits_for_reconnected_node() {
        let mut convergence = Convergence::new(5);
        convergence.open(node(ONE), ONE);
        convergence.set_sent(node(ONE), 5);
        assert_eq!(convergence.waiting(5), [node(ONE)]);
        convergence.set_applied(node(ONE), 5);
        assert!(convergence.has_converged(5));
    }

    #[test]
    fn convergence_does_not_wait_for_nodes_that_are_disconnected_or_down() {
        let mut convergence = two();
        convergence.set_sent(node(ONE), 6);
        convergence.set_sent(node(TWO), 6);
        convergence.set_dispatched(6);
        convergence.close(node(ONE), ONE);
        assert_eq!(convergence.waiting(6), [node(TWO)]);
        convergence.set_down_or_left(node(TWO), true);
        assert!(convergence.has_converged(6));
        convergence.set_down_or_left(node(TWO), false);
        assert_eq!(
            convergence.waiting(6),
            [node(TWO)],
            "the node recovered on the same session"
        );
    }
}
