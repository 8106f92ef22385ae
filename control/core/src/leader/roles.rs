//! Reconciles the Raft membership with the nodes' desired roles.
//!
//! The leader calls `RoleReconciler::decide` whenever the roles or the members change, and
//! `control/cluster/manager/src/jobs/role_reconciler.rs` carries out the steps. Every step is idempotent, so a new
//! leader can continue where the previous one stopped.
//!
//! This module never adds members. It removes them, first from the Raft group and then from the store. A promoted node
//! requests membership itself once its certificate and endpoint are ready ([`crate::command::enter_raft`]).

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_model::id::NodeId;
use mesh_model::object::Node;
use mesh_model::spec::Role;
use mesh_model::time::Timestamp;

use crate::command::has_quorum;
use crate::store::Store;

/// Grace period before the leader removes a Raft member that matches no node in the store.
///
/// Such a member may be in the middle of joining. The previous leader may have added it to Raft and then failed before
/// updating the store. The grace period lets the node retry its join.
pub const UNKNOWN_MEMBER_GRACE: Duration = Duration::from_secs(10);

/// Interval at which the leader re-evaluates unfinished membership changes. Polling is needed because no event is sent
/// when a member becomes reachable or unreachable.
pub const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The leader's view of a member of the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// Whether the member is a voter rather than a learner.
    pub is_voter: bool,
    /// Whether the member is the leader or has responded within an election timeout.
    pub is_reachable: bool,
}

/// The input to [`RoleReconciler::decide`].
///
/// The caller must read the store before it reads the Raft member list. Otherwise a node that has just joined could
/// appear to have left the Raft group.
#[derive(Debug, Clone, Copy)]
pub struct Observed<'a> {
    pub store: &'a Store,
    /// All Raft members by Raft ID, including the leader.
    pub members: &'a BTreeMap<u64, Member>,
    /// The Raft IDs of members that this leader is currently adding.
    pub entering: &'a BTreeSet<u64>,
    /// The leader's Raft ID.
    pub own: u64,
    /// Whether a membership change is in progress. Only one can run at a time.
    pub change_in_progress: bool,
}

/// An action that the leader must take to make the Raft membership match the nodes' roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoleAction {
    /// Removes a member from the Raft group.
    RemoveMember {
        raft_id: u64,
        /// The ID of the node that the Raft member belongs to, if that node is still in the store.
        node: Option<NodeId>,
    },
    /// Transfers leadership so that the current leader can be removed from the Raft group. A leader never removes
    /// itself.
    TransferLeadership {
        /// The Raft ID of the next leader. It is a reachable voter that is not being removed from the Raft group.
        to: u64,
    },
    /// Records in the store that a node is no longer a Raft member ([`crate::command::leave_raft`]).
    ClearManager { node: NodeId },
}

/// The result of [`RoleReconciler::decide`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Decision {
    /// The actions that the leader must carry out now. At most one action changes the Raft membership or transfers
    /// leadership.
    pub actions: Vec<RoleAction>,
    /// The time at which to call `RoleReconciler::decide` again, unless the roles or members change earlier.
    pub wake_at: Option<Timestamp>,
}

/// Decides which members the leader should remove from the Raft group, based on the nodes' desired roles.
#[derive(Debug, Default)]
pub struct RoleReconciler {
    /// The Raft IDs of current members that have appeared in a node object in the store. If such an ID later disappears
    /// from the store, the member is removed from the Raft group without a grace period.
    known: BTreeSet<u64>,
    /// The Raft IDs of members that have never appeared in any node object in the store. Each ID maps to the time at
    /// which the reconciler first saw the member.
    unknown: BTreeMap<u64, Timestamp>,
}

impl RoleReconciler {
    /// Returns the next steps that bring the Raft membership in line with the nodes' desired roles. A step that is not
    /// carried out is returned again by later calls.
    pub fn decide(&mut self, observed: Observed<'_>, now: Timestamp) -> Decision {
        let owners: BTreeMap<u64, &Node> = observed
            .store
            .nodes()
            .filter_map(|node| Some((node.manager.as_ref()?.raft_id, &**node)))
            .collect();
        self.remember(observed, &owners, now);
        let leaving = self.leaving(observed, &owners, now);
        let gone = owners.iter().filter(|(id, _)| !observed.members.contains_key(id));
        let mut actions: Vec<_> = gone
            .map(|(_, node)| RoleAction::ClearManager { node: node.id })
            .collect();
        let node = |raft_id: u64| owners.get(&raft_id).map(|node| node.id);
        actions.extend(
            next_change(observed, &leaving)
                .filter(|_| !observed.change_in_progress)
                .map(|change| match change {
                    Change::Remove(raft_id) => RoleAction::RemoveMember {
                        raft_id,
                        node: node(raft_id),
                    },
                    Change::TransferLeadership(to) => RoleAction::TransferLeadership { to },
                }),
        );
        let again = (!actions.is_empty() || !leaving.is_empty()).then(|| now + RETRY_AFTER);
        let unknown = self
            .unknown
            .values()
            .map(|since| *since + UNKNOWN_MEMBER_GRACE)
            .filter(|at| *at > now);
        Decision {
            actions,
            wake_at: unknown.chain(again).min(),
        }
    }

    fn remember(&mut self, observed: Observed<'_>, owners: &BTreeMap<u64, &Node>, now: Timestamp) {
        self.known.extend(owners.keys());
        self.known.retain(|id| observed.members.contains_key(id));
        let known = &self.known;
        let is_unknown = |id: &u64| {
            observed.members.contains_key(id) && !known.contains(id) && !observed.entering.contains(id)
        };
        self.unknown.retain(|id, _| is_unknown(id));
        for id in observed.members.keys().filter(|id| is_unknown(id)) {
            self.unknown.entry(*id).or_insert(now);
        }
    }

    /// Returns the Raft IDs of the members that should be removed.
    fn leaving(
        &self,
        observed: Observed<'_>,
        owners: &BTreeMap<u64, &Node>,
        now: Timestamp,
    ) -> BTreeSet<u64> {
        let leaves = |id: &u64| match owners.get(id) {
            Some(node) => node.spec.role == Role::Worker,
            None if observed.entering.contains(id) => false,
            None => self
                .unknown
                .get(id)
                .is_none_or(|since| *since + UNKNOWN_MEMBER_GRACE <= now),
        };
        observed.members.keys().copied().filter(leaves).collect()
    }
}

/// A membership change, or the leadership transfer that must precede one.
enum Change {
    Remove(u64),
    TransferLeadership(u64),
}

/// Chooses the next membership change.
///
/// Learners are removed first, then unreachable voters, then reachable voters. A leader that must leave transfers
/// leadership last. A voter is never removed if that would lose the quorum.
fn next_change(observed: Observed<'_>, leaving: &BTreeSet<u64>) -> Option<Change> {
    let voters: BTreeSet<u64> = observed
        .members
        .iter()
        .filter(|(_, it)| it.is_voter)
        .map(|(id, _)| *id)
        .collect();
    let reachable: BTreeSet<u64> = observed
        .members
        .iter()
        .filter(|(_, it)| it.is_reachable)
        .map(|(id, _)| *id)
        .collect();
    let is_removable = |id: u64| {
        let others: BTreeSet<u64> = voters.iter().copied().filter(|other| *other != id).collect();
        !voters.contains(&id) || has_quorum(&others, &reachable)
    };
    let transferee = || {
        voters
            .difference(leaving)
            .copied()
            .find(|id| *id != observed.own && reachable.contains(id))
    };
    let others = leaving
        .iter()
        .copied()
        .filter(|id| *id != observed.own && is_removable(*id));
    let first = others.min_by_key(|id| (voters.contains(id), reachable.contains(id), *id));
    let own_turn = || leaving.contains(&observed.own).then(transferee).flatten();
    first
        .map(Change::Remove)
        .or_else(|| own_turn().map(Change::TransferLeadership))
}
