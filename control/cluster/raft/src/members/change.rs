//! Changes of the members, and why one is rejected.

use std::net::SocketAddr;

use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};
use serde::{Deserialize, Serialize};

use super::{MemberKind, Members};

/// A change of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// Adds a member that does not vote yet.
    AddLearner {
        /// Its id, never used before.
        id: u64,
        /// Its management address.
        addr: SocketAddr,
    },
    /// Makes a learner a voter, once it has caught up.
    Promote {
        /// Its id.
        id: u64,
    },
    /// Removes a member.
    Remove {
        /// Its id.
        id: u64,
    },
    /// Changes the address of a member.
    UpdateAddress {
        /// Its id.
        id: u64,
        /// Its new management address.
        addr: SocketAddr,
    },
}

impl MemberChange {
    /// The id of the member that it changes.
    pub fn id(&self) -> u64 {
        match self {
            Self::AddLearner { id, .. }
            | Self::Promote { id }
            | Self::Remove { id }
            | Self::UpdateAddress { id, .. } => *id,
        }
    }

    /// Converts it for the raft crate. It goes through a joint configuration, which raft leaves by itself.
    pub(crate) fn to_raft(self, kind: Option<MemberKind>, context: Vec<u8>) -> ConfChangeV2 {
        let kind = match (self, kind) {
            (Self::Remove { .. }, _) => ConfChangeType::RemoveNode,
            (Self::Promote { .. }, _) | (Self::UpdateAddress { .. }, Some(MemberKind::Voter)) => {
                ConfChangeType::AddNode
            }
            (Self::AddLearner { .. } | Self::UpdateAddress { .. }, _) => ConfChangeType::AddLearnerNode,
        };
        let mut single = ConfChangeSingle { node_id: self.id(), ..ConfChangeSingle::default() };
        single.set_change_type(kind);
        let mut change = ConfChangeV2 { context: context.into(), ..ConfChangeV2::default() };
        change.set_transition(ConfChangeTransition::Implicit);
        change.mut_changes().push(single);
        change
    }

    /// Checks that it is possible with these members.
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

    /// Checks that the active voters are still a quorum after it.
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
            return Err(ChangeRejected::NoQuorum { voters: voters.len(), active });
        }
        Ok(())
    }
}

/// The outcome of a change that was begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeOutcome {
    /// It is complete, and the group is no longer between two configurations.
    Applied,
    /// A new leader overwrote its log entry. It was not made and never will be.
    Overwritten,
}

/// Why a change was not begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRejected {
    /// This manager is not the leader.
    #[error("this manager does not lead{}", leader.map(|id| format!(", manager {id} does")).unwrap_or_default())]
    NotLeader {
        /// The leader, where it is known.
        leader: Option<u64>,
    },
    /// Another change is not complete yet.
    #[error("another change of the managers is not complete yet")]
    Pending,
    /// Too many proposals are not committed yet.
    #[error("too many proposals wait to be committed")]
    Busy,
    /// The learner lacks log entries that the others have.
    #[error("manager {id} has not caught up with the others")]
    NotCaughtUp {
        /// The learner.
        id: u64,
    },
    /// The leader cannot remove itself: it has to transfer leadership first.
    #[error("manager {id} is the leader: another one must take over first")]
    IsLeader {
        /// The leader.
        id: u64,
    },
    /// There is no such member.
    #[error("no manager has raft id {id}")]
    NotMember {
        /// The id.
        id: u64,
    },
    /// There is such a member already.
    #[error("a manager has raft id {id} already")]
    AlreadyMember {
        /// The id.
        id: u64,
    },
    /// The id belonged to a former member, or is 0.
    #[error("raft id {id} cannot be given to a manager (again)")]
    IdReused {
        /// The id.
        id: u64,
    },
    /// The member votes already.
    #[error("manager {id} votes already")]
    AlreadyVoter {
        /// The member.
        id: u64,
    },
    /// No voter would be left.
    #[error("manager {id} is the last one: the cluster ends with it")]
    LastVoter {
        /// The member.
        id: u64,
    },
    /// The leader is too new to know which voters are active.
    #[error("this manager became the leader only now and has not active from all managers yet")]
    LeaderTooNew,
    /// The active voters would not be a quorum.
    #[error("only {active} of the {voters} managers that would be left answer: no quorum")]
    NoQuorum {
        /// Voters after the change.
        voters: usize,
        /// Those of them that are active.
        active: usize,
    },
}

impl ChangeRejected {
    /// Whether the same change may succeed a little later.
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
