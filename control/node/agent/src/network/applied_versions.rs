//! Tracks which version of the node's assignments is in effect in the dataplane.
//!
//! The agent computes a desired network configuration from the assignments, and numbers each result with a generation.
//! An assignment version counts as applied once the generation computed from it has been applied.

use std::collections::VecDeque;

/// Maximum number of assignment versions that are queued while they wait to be applied. When the queue is full, a new
/// version replaces the newest queued version.
const MAX_PENDING: usize = 64;

/// A queue of assignment versions that this node has received but not yet applied to its dataplane.
#[derive(Debug, Default)]
pub(crate) struct AppliedVersions {
    /// Latest assignment version received since the network configuration was last computed.
    fresh: Option<u64>,
    /// Assignment versions that are not applied yet, oldest first. Each pair is (generation of the network
    /// configuration, assignment version that it was computed from).
    waiting: VecDeque<(u64, u64)>,
    /// Generation number of the latest network configuration that was applied completely.
    applied: u64,
}

impl AppliedVersions {
    /// Records that the assignments have been updated to `version`.
    pub fn receive(&mut self, version: u64) {
        self.fresh = Some(version);
    }

    /// Records that the agent has computed a network configuration from the latest assignments. `generation` is the
    /// sequence number of that configuration.
    ///
    /// If that generation has already been applied, the latest assignments now count as applied too. Returns the newest
    /// assignment version that has become applied, or `None` if there is no such version.
    pub fn rendered(&mut self, generation: u64) -> Option<u64> {
        let version = self.fresh.take()?;
        if self.waiting.len() == MAX_PENDING {
            self.waiting.pop_back();
        }
        self.waiting.push_back((generation, version));
        self.applied(self.applied)
    }

    /// Records that the network configuration numbered `generation` has been applied. Returns the latest assignment
    /// version that now counts as applied, or `None` if there is no new one.
    pub fn applied(&mut self, generation: u64) -> Option<u64> {
        self.applied = self.applied.max(generation);
        let done = self
            .waiting
            .partition_point(|(waiting, _)| *waiting <= self.applied);
        self.waiting.drain(..done).next_back().map(|(_, version)| version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignment_is_acknowledged_after_network_is_applied() {
        let mut versions = AppliedVersions::default();
        assert_eq!(versions.rendered(1), None, "no version was received");
        versions.receive(7);
        assert_eq!(versions.rendered(2), None);
        versions.receive(8);
        versions.receive(9);
        assert_eq!(versions.rendered(3), None);
        assert_eq!(versions.applied(1), None);
        assert_eq!(versions.applied(2), Some(7));
        assert_eq!(versions.applied(3), Some(9));
        assert_eq!(versions.applied(3), None);
    }

    #[test]
    fn assignment_without_network_change_is_acknowledged_at_once() {
        let mut versions = AppliedVersions::default();
        assert_eq!(versions.applied(4), None);
        versions.receive(7);
        assert_eq!(versions.rendered(4), Some(7));
    }

    #[test]
    fn latest_assignment_is_acknowledged_despite_skipped_versions() {
        let mut versions = AppliedVersions::default();
        for version in 1..=3 {
            versions.receive(version);
            assert_eq!(versions.rendered(version), None);
        }
        assert_eq!(versions.applied(3), Some(3));
    }

    #[test]
    fn queue_of_unapplied_assignment_versions_is_bounded() {
        let mut versions = AppliedVersions::default();
        for version in 1..=1000 {
            versions.receive(version);
            assert_eq!(versions.rendered(version), None);
        }
        assert_eq!(versions.waiting.len(), MAX_PENDING);
        assert_eq!(
            versions.applied(999),
            Some(63),
            "an unapplied version must not be returned"
        );
        assert_eq!(versions.applied(1000), Some(1000));
    }
}
