//! Decides whether the silence of a node may have another cause than the node's death.
//!
//! A leader that has lost its own network sees all workers fail at once. As in Kubernetes' rule for unhealthy zones, the
//! leader then waits longer. It does not wait for ever, because a switch or a rack can really fail.

use std::time::Duration;

use mesh_model::id::NodeId;
use mesh_model::object::{Node, NodeState, Silence};
use mesh_model::spec::Role;
use mesh_model::time::Timestamp;

use super::{BOOT_GRACE, Liveness, REACHABLE_DELAY_FACTOR};
use crate::store::Store;

/// Time for which the workers that were lost together can still return to their tasks after those were replaced.
const RETURN_GRACE: Duration = Duration::from_mins(15);

impl Liveness {
    /// Counts `node`, whose tasks are replaced at `replace_at`, among the workers that were lost together.
    pub(super) fn expect_return(&mut self, node: NodeId, replace_at: Timestamp) {
        self.lost_together.insert(node);
        self.lost_together_until = self.lost_together_until.max(Some(replace_at + RETURN_GRACE));
    }

    /// Postpones the replacement of tasks if at least two workers, and most of them, have just fallen silent. Managers do
    /// not count, because the leader's quorum proves nothing about its path to the workers.
    pub(super) fn detect_widespread_silence(&mut self, store: &Store, now: Timestamp) {
        let is_worker = |id: &NodeId| store.node(*id).is_some_and(|node| node.spec.role == Role::Worker);
        let window = self.replace_after.max(self.grace());
        let recent = self.silent.iter_mut().filter(|(node, deadline)| {
            is_worker(node) && !self.booting.contains(node) && deadline.down_at + window > now
        });
        let recent: Vec<_> = recent.collect();
        if recent.len()
            <= self
                .deadlines
                .keys()
                .filter(|node| is_worker(node))
                .count()
                .max(1)
        {
            return;
        }
        let wait = BOOT_GRACE.max(self.replace_after.saturating_mul(REACHABLE_DELAY_FACTOR));
        let new = recent
            .into_iter()
            .filter(|(node, _)| !self.lost_together.contains(node));
        let postponed = new.map(|(node, deadline)| {
            deadline.down_at = deadline.down_at.max(deadline.last_seen + wait);
            (*node, deadline.down_at)
        });
        for (node, replace_at) in postponed.collect::<Vec<_>>() {
            self.expect_return(node, replace_at);
            self.changed.insert(node);
        }
    }

    /// Gives the other workers that were lost together the usual time to follow the first one, which has returned at
    /// `now`. Otherwise that worker would get all of their tasks.
    pub(super) fn end_widespread_silence(&mut self, now: Timestamp) {
        let until = now + self.replace_after.max(self.grace());
        for node in std::mem::take(&mut self.lost_together) {
            if let Some(deadline) = self.silent.get_mut(&node) {
                deadline.down_at = deadline.down_at.max(until);
                self.changed.insert(node);
            }
        }
    }

    /// Returns the value for the `silence` of `node`, whose state is up to date.
    pub(super) fn explain_silence(&self, node: &Node) -> Silence {
        if node.status.state != NodeState::Down {
            Silence::Unexplained
        } else if self.reachability.is_reached(node.id) {
            Silence::DaemonOnly
        } else if self.lost_together.contains(&node.id) {
            Silence::Widespread
        } else if self.informed_at.is_some() || !self.silent.contains_key(&node.id) {
            node.status.silence
        } else {
            Silence::Unexplained
        }
    }
}
