//! The membership of the Raft group, including each member's address.
//!
//! The `raft` crate tracks only IDs. A member's address is stored in the context of the configuration change that adds
//! it, and in every snapshot. All members therefore have the same list at the same log index.

mod change;
mod metadata;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use minicbor::{Decode, Encode};
use raft::eraftpb::ConfState;

pub use change::{ChangeOutcome, ChangeRejected, MemberChange};
pub use metadata::MetadataError;
pub(crate) use metadata::{ChangeContext, decode_metadata};

/// The voting status of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberKind {
    /// A member that votes and counts towards the quorum.
    Voter,
    /// A member that receives the log but does not vote.
    Learner,
}

/// A member of the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// The address at which other managers reach the member. It is `None` for an initial member of a Raft group that
    /// was created without addresses.
    pub addr: Option<SocketAddr>,
    pub kind: MemberKind,
}

/// The membership of the Raft group at a particular log index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    list: BTreeMap<u64, Member>,
    metadata: MemberMetadata,
    joint: bool,
}

/// Membership data that the `raft` crate does not store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct MemberMetadata {
    #[n(0)]
    pub addrs: BTreeMap<u64, SocketAddr>,
    /// IDs of removed members. They are never reused.
    #[n(1)]
    pub removed: BTreeSet<u64>,
}

impl Members {
    pub(crate) fn new(conf: &ConfState, known: MemberMetadata) -> Self {
        let mut members = Self {
            list: BTreeMap::new(),
            metadata: known,
            joint: false,
        };
        members.set_conf_state(conf);
        members
    }

    /// Iterates over all members in order of Raft ID.
    pub fn iter(&self) -> impl Iterator<Item = (u64, Member)> {
        self.list.iter().map(|(id, member)| (*id, *member))
    }

    /// Returns the member with the Raft ID `id`.
    pub fn get(&self, id: u64) -> Option<Member> {
        self.list.get(&id).copied()
    }

    /// Returns the Raft IDs of all voters. In a joint configuration, this includes the outgoing voters.
    pub fn voters(&self) -> BTreeSet<u64> {
        self.iter()
            .filter(|(_, member)| member.kind == MemberKind::Voter)
            .map(|(id, _)| id)
            .collect()
    }

    /// Returns whether `id` is the only voter and the configuration is not joint.
    pub fn is_only_voter(&self, id: u64) -> bool {
        !self.joint
            && self
                .iter()
                .filter(|(_, member)| member.kind == MemberKind::Voter)
                .map(|(id, _)| id)
                .eq([id])
    }

    /// Returns whether the group is in a joint configuration, where decisions need a majority of both the old and the
    /// new voters.
    pub fn is_joint(&self) -> bool {
        self.joint
    }

    /// Returns whether `id` belonged to a removed member. Such IDs are never reused.
    pub fn is_removed(&self, id: u64) -> bool {
        self.metadata.removed.contains(&id)
    }

    pub(crate) fn metadata(&self) -> &MemberMetadata {
        &self.metadata
    }

    /// Updates the members, addresses and removed IDs after `change` resulted in the configuration `conf`.
    pub(crate) fn apply(&mut self, conf: &ConfState, change: Option<&MemberChange>) {
        if let Some(MemberChange::AddLearner { id, addr } | MemberChange::UpdateAddress { id, addr }) = change
        {
            self.metadata.addrs.insert(*id, *addr);
        }
        let before: BTreeSet<u64> = self.list.keys().copied().collect();
        self.set_conf_state(conf);
        self.metadata
            .removed
            .extend(before.into_iter().filter(|id| !self.list.contains_key(id)));
        self.metadata.addrs.retain(|id, _| self.list.contains_key(id));
    }

    fn set_conf_state(&mut self, conf: &ConfState) {
        self.joint = !conf.voters_outgoing.is_empty();
        let learners = conf
            .learners
            .iter()
            .chain(&conf.learners_next)
            .map(|id| (*id, MemberKind::Learner));
        let voters = conf
            .voters
            .iter()
            .chain(&conf.voters_outgoing)
            .map(|id| (*id, MemberKind::Voter));
        let member = |(id, kind)| {
            (
                id,
                Member {
                    addr: self.metadata.addrs.get(&id).copied(),
                    kind,
                },
            )
        };
        self.list = learners.chain(voters).map(member).collect();
    }
}
