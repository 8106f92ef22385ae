//! Membership changes and their validation.

use std::net::SocketAddr;

use minicbor::{Decode, Encode};
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};

use super::{MemberKind, Members};

/// A membership change that affects a single member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum MemberChange {
    /// Adds a non-voting member.
    #[n(0)]
    AddLearner {
        /// Raft ID of the new member. It must not have been used before.
        #[n(0)]
        id: u64,
        /// Address at which the other managers reach the new member.
        #[n(1)]
        addr: SocketAddr,
    },
    /// Promotes a learner to a voter once it has caught up with the log.
    #[n(1)]
    Promote {
        #[n(0)]
        id: u64,
    },
    /// Removes a member.
    #[n(2)]
    Remove {
        #[n(0)]
        id: u64,
    },
    /// Changes the address of a member.
    #[n(3)]
    UpdateAddress {
        #[n(0)]
        id: u64,
        /// The new address at which the other managers reach the member.
        #[n(1)]
        addr: SocketAddr,
    },
}

impl MemberChange {
    /// Returns the Raft ID of the affected member.
    pub fn id(&self) -> u64 {
        match self {
            Self::AddLearner { id, .. }
            | Self::Promote { id }
            | Self::Remove { id }
            | Self::UpdateAddress { id, .. } => *id,
        }
    }

    /// Converts the change to the `raft` crate's `ConfChangeV2`. Raft applies the change through joint consensus, and
    /// leaves the joint configuration automatically.
    ///
    /// `kind` is the member's current role, voter or learner. An address update uses `kind` to preserve that role.
    pub(crate) fn to_raft(self, kind: Option<MemberKind>, context: Vec<u8>) -> ConfChangeV2 {
        let kind = match (self, kind) {
            (Self::Remove { .. }, _) => ConfChangeType::RemoveNode,
            (Self::Promote { .. }, _) | (Self::UpdateAddress { .. }, Some(MemberKind::Voter)) => {
                ConfChangeType::AddNode
            }
            (Self::AddLearner { .. } | Self::UpdateAddress { .. }, _) => ConfChangeType::AddLearnerNode,
        };
        let mut single = ConfChangeSingle {
            node_id: self.id(),
            ..ConfChangeSingle::default()
        };
        single.set_change_type(kind);
        let mut change = ConfChangeV2 {
            context: context.into(),
            ..ConfChangeV2::default()
        };
        change.set_transition(ConfChangeTransition::Implicit);
        change.mut_changes().push(single);
        change
    }

    /// Checks that the change is valid for the current membership.
    pub(crate) fn check(&self, members: &Members) -> Result<(), ChangeRejected> {
        let id = self.id();
        let found = members.get(id).map(|member| member.kind);
        match (self, found) {
            (Self::AddLearner { .. }, Some(_)) => Err(ChangeRejected::AlreadyMember { id }),
            (Self::AddLearner { .. }, None) if id == 0 || members.is_removed(id) => {
                Err(ChangeRejected::IdReused { id })
            }
            (Self::AddLearner { .. }, None) => Ok(()),
            (_, None) => Err(ChangeRejected::NotMember { id }),
            (Self::Promote { .. }, Some(MemberKind::Voter)) => Err(ChangeRejected::AlreadyVoter { id }),
            (Self::Remove { .. }, Some(MemberKind::Voter)) if members.voters().len() == 1 => {
                Err(ChangeRejected::LastVoter { id })
            }
            (Self::Promote { .. } | Self::Remove { .. } | Self::UpdateAddress { .. }, Some(_)) => Ok(()),
        }
    }

    /// Checks that a majority of the voters would still be active after this change. Changes that neither add nor
    /// remove a voter always pass.
    pub(crate) fn check_quorum(
        &self,
        members: &Members,
        is_active: impl Fn(u64) -> bool,
    ) -> Result<(), ChangeRejected> {
        let mut voters = members.voters();
        let changes = match self {
            Self::Promote { id } => voters.insert(*id),
            Self::Remove { id } => voters.remove(id),
            Self::AddLearner { .. } | Self::UpdateAddress { .. } => false,
        };
        let active = voters.iter().filter(|id| is_active(**id)).count();
        if changes && active * 2 <= voters.len() {
            return Err(ChangeRejected::NoQuorum {
                voters: voters.len(),
                active,
            });
        }
        Ok(())
    }
}

/// The outcome of a proposed membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeOutcome {
    /// The change is complete, and the group has left the joint configuration.
    Applied,
    /// A new leader overwrote the change's log entry, so the change will never be applied.
    Overwritten,
}

/// The reason why a membership change was not proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRejected {
    /// This manager is not the leader.
    #[error("this manager is not the leader{}", leader.map_or_default(|id| format!(" (the leader has Raft ID {id})")))]
    NotLeader {
        /// Raft ID of the leader, if known.
        leader: Option<u64>,
    },
    /// Another membership change is still in progress.
    #[error("another Raft membership change is in progress; try again later")]
    Pending,
    /// Too many proposals are waiting to be committed.
    #[error("too many Raft proposals are waiting to be committed; try again later")]
    Busy,
    /// The learner is inactive or its log is too far behind the leader's.
    #[error("manager with Raft ID {id} has not caught up with the leader's log")]
    NotCaughtUp { id: u64 },
    /// The leader cannot remove itself: it has to transfer leadership first.
    #[error("manager with Raft ID {id} is the leader and must transfer leadership before it can be removed")]
    IsLeader { id: u64 },
    /// No member has this Raft ID.
    #[error("no manager has Raft ID {id}")]
    NotMember { id: u64 },
    /// A member with this Raft ID already exists.
    #[error("a manager with Raft ID {id} already exists")]
    AlreadyMember { id: u64 },
    /// The Raft ID belonged to a removed member, or is 0.
    #[error("Raft ID {id} is reserved or belonged to a removed manager")]
    IdReused { id: u64 },
    /// The member is already a voter.
    #[error("manager with Raft ID {id} is already a voter")]
    AlreadyVoter { id: u64 },
    /// The change would remove the last voter.
    #[error("cannot remove the manager with Raft ID {id}: it is the only voter")]
    LastVoter { id: u64 },
    /// The leader was elected too recently to know which voters are active.
    #[error("the leader was just elected and has not heard from all managers yet; try again later")]
    LeaderTooNew,
    /// The active voters would not form a quorum after the change.
    #[error(
        "the cluster would lose its quorum after this change: only {active} of the resulting {voters} \
         voting managers are reachable"
    )]
    NoQuorum {
        /// Number of voters after the change.
        voters: usize,
        /// Number of active voters after the change.
        active: usize,
    },
}

impl ChangeRejected {
    /// Returns whether the change may succeed if it is retried shortly.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Pending
            | Self::Busy
            | Self::LeaderTooNew
            | Self::NotCaughtUp { .. }
            | Self::IsLeader { .. } => true,
            Self::NotLeader { leader } => leader.is_none(),
            _ => false,
        }
    }
}
