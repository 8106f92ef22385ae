//! Changes of the members: the checks before one is proposed, and how its outcome is found out.

use raft::eraftpb::ConfState;

use super::{Replica, ReplicaError, State};
use crate::members::{ChangeContext, ChangeOutcome, ChangeRejected, MemberChange};
use crate::position::LogPosition;
use crate::proposal::ProposalId;
use crate::raft_node::{Input, StepError};

/// A change that was begun here.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingChange {
    at: LogPosition,
    id: ProposalId,
    /// It was applied, and the joint configuration that it led to is not left yet.
    entered: bool,
}

impl Replica {
    /// Begins a change of the members, one at a time; its outcome comes in [`super::Effects::changes`]. The leader never
    /// removes itself. `force` skips the check that a quorum is left, and no other.
    pub fn change(
        &mut self,
        id: ProposalId,
        change: MemberChange,
        force: bool,
    ) -> Result<(), ChangeRejected> {
        if !self.leads() {
            let leader = self.node.status().leader.filter(|leader| *leader != self.id());
            return Err(ChangeRejected::NotLeader { leader });
        }
        if self.node.is_changing() {
            return Err(ChangeRejected::Pending);
        }
        self.allows(&change)?;
        if !force {
            let counted = change.check_quorum(&self.state.members, |peer| self.node.is_active(peer));
            counted.map_err(|few| {
                if self.node.activity_is_known() { few } else { ChangeRejected::LeaderTooNew }
            })?;
        }
        let kind = self.state.members.get(change.id()).map(|member| member.kind);
        let context = ChangeContext { id, change }.encode().map_err(|_| ChangeRejected::Busy)?;
        match self.node.step(Input::Change(change.to_raft(kind, context))) {
            Ok(Some(at)) => {
                self.state.end_change(ChangeOutcome::Overwritten);
                self.state.change = Some(PendingChange { at, id, entered: false });
                Ok(())
            }
            Err(StepError::NotLeader) => Err(ChangeRejected::NotLeader { leader: None }),
            Ok(None) | Err(_) => Err(ChangeRejected::Busy),
        }
    }

    fn allows(&self, change: &MemberChange) -> Result<(), ChangeRejected> {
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
    /// Applies an entry that changed the members.
    pub(super) fn change_members(
        &mut self,
        at: LogPosition,
        conf: &ConfState,
        context: &[u8],
    ) -> Result<(), ReplicaError> {
        let context = ChangeContext::decode(context)
            .map_err(|source| ReplicaError::Members { index: at.index, source })?;
        self.members.apply(conf, context.as_ref().map(|context| &context.change));
        self.resolve_change(at, context.map(|context| context.id));
        if !self.members.is_joint() && self.change.is_some_and(|change| change.entered) {
            self.end_change(ChangeOutcome::Applied);
        }
        Ok(())
    }

    /// Resolves the pending change when the entry at its index is committed, which has the id `found`.
    pub(super) fn resolve_change(&mut self, at: LogPosition, found: Option<ProposalId>) {
        let Some(change) = self.change.as_mut().filter(|change| change.at.index == at.index) else { return };
        if found == Some(change.id) {
            change.entered = true;
        } else {
            self.end_change(ChangeOutcome::Overwritten);
        }
    }

    /// Resolves the pending change after a snapshot. It shows that a change was completed that had been applied here, and
    /// nothing of one that had not.
    pub(super) fn resolve_change_by_snapshot(&mut self) {
        match self.change {
            Some(change) if change.entered && !self.members.is_joint() => {
                self.end_change(ChangeOutcome::Applied);
            }
            Some(change) if !change.entered => self.change = None,
            _ => {}
        }
    }

    fn end_change(&mut self, outcome: ChangeOutcome) {
        self.effects.changes.extend(self.change.take().map(|change| (change.id, outcome)));
    }
}
