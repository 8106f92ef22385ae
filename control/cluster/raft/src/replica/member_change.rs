//! Validates and proposes membership changes, and tracks their outcome.

use raft::eraftpb::ConfState;

use super::{Replica, ReplicaError, State};
use crate::members::{ChangeContext, ChangeOutcome, ChangeRejected, MemberChange};
use crate::position::LogPosition;
use crate::proposal::ProposalId;
use crate::raft_node::{Input, StepError};

/// A membership change that was proposed on this node and has not completed.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingChange {
    at: LogPosition,
    id: ProposalId,
    /// Whether the log entry that starts the change has been applied. The change completes later, when the group leaves
    /// the joint configuration.
    entered_joint: bool,
}

impl Replica {
    /// Proposes a membership change. The result is reported later in [`super::Effects::changes`].
    ///
    /// Fails if this node is not the leader or another change is in progress. Also fails if the change is invalid,
    /// would lose the quorum or would remove the leader. `force` skips only the quorum check.
    pub fn change(
        &mut self,
        id: ProposalId,
        change: MemberChange,
        force: bool,
    ) -> Result<(), ChangeRejected> {
        if !self.is_leader() {
            let leader = self.node.status().leader.filter(|leader| *leader != self.id());
            return Err(ChangeRejected::NotLeader { leader });
        }
        if self.node.is_changing() {
            return Err(ChangeRejected::Pending);
        }
        self.check_change_allowed(&change)?;
        if !force {
            let counted = change.check_quorum(&self.state.members, |peer| self.node.is_active(peer));
            counted.map_err(|no_quorum| {
                if self.node.activity_is_known() {
                    no_quorum
                } else {
                    ChangeRejected::LeaderTooNew
                }
            })?;
        }
        let kind = self.state.members.get(change.id()).map(|member| member.kind);
        let context = ChangeContext { id, change }.encode();
        match self.node.step(Input::Change(change.to_raft(kind, context))) {
            Ok(Some(at)) => {
                self.state.end_change(ChangeOutcome::Overwritten);
                self.state.change = Some(PendingChange {
                    at,
                    id,
                    entered_joint: false,
                });
                Ok(())
            }
            Err(StepError::NotLeader) => Err(ChangeRejected::NotLeader { leader: None }),
            Ok(None) | Err(_) => Err(ChangeRejected::Busy),
        }
    }

    fn check_change_allowed(&self, change: &MemberChange) -> Result<(), ChangeRejected> {
        change.check(&self.state.members)?;
        match *change {
            MemberChange::Promote { id } if !self.node.has_caught_up(id) => {
                Err(ChangeRejected::NotCaughtUp { id })
            }
            MemberChange::Remove { id } if id == self.id() => Err(ChangeRejected::IsLeader { id }),
            _ => Ok(()),
        }
    }
}

impl State {
    /// Applies a committed configuration change to the membership.
    pub(super) fn change_members(
        &mut self,
        at: LogPosition,
        conf: &ConfState,
        context: &[u8],
    ) -> Result<(), ReplicaError> {
        let context = ChangeContext::decode(context).map_err(|source| ReplicaError::Members {
            index: at.index,
            source,
        })?;
        self.members
            .apply(conf, context.as_ref().map(|context| &context.change));
        self.resolve_change(at, context.map(|context| context.id));
        if !self.members.is_joint() && self.change.is_some_and(|change| change.entered_joint) {
            self.end_change(ChangeOutcome::Applied);
        }
        Ok(())
    }

    /// Updates the pending membership change after the log entry at `at` was committed. `found` is the proposal ID of
    /// that entry. If the ID matches, the change is recorded as committed. Otherwise another proposal has overwritten
    /// the change. Does nothing if the change was proposed at a different log index.
    pub(super) fn resolve_change(&mut self, at: LogPosition, found: Option<ProposalId>) {
        let Some(change) = self.change.as_mut().filter(|change| change.at.index == at.index) else {
            return;
        };
        if found == Some(change.id) {
            change.entered_joint = true;
        } else {
            self.end_change(ChangeOutcome::Overwritten);
        }
    }

    /// Updates the pending membership change after a snapshot was installed. If the change's log entry was already
    /// applied and the group has left the joint configuration, the change completes. If the entry was not applied, the
    /// change is dropped, because its outcome is unknown.
    pub(super) fn resolve_change_by_snapshot(&mut self) {
        match self.change {
            Some(change) if change.entered_joint && !self.members.is_joint() => {
                self.end_change(ChangeOutcome::Applied);
            }
            Some(change) if !change.entered_joint => self.change = None,
            _ => {}
        }
    }

    fn end_change(&mut self, outcome: ChangeOutcome) {
        self.effects
            .changes
            .extend(self.change.take().map(|change| (change.id, outcome)));
    }
}
