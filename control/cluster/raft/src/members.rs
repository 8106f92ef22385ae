//! The members of a raft group, and their addresses.
//!
//! The raft crate knows ids only. The address of a member is in the context of the change that adds it, and beside the
//! store in every snapshot, so that all members have the same list as of the same log entry.

mod change;
mod metadata;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use raft::eraftpb::ConfState;
use serde::{Deserialize, Serialize};

pub use change::{ChangeOutcome, ChangeRejected, MemberChange};
pub use metadata::MetadataError;
pub(crate) use metadata::{ChangeContext, decode_metadata, encode_metadata};

/// Whether a member votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberKind {
    /// It votes and counts for the quorum.
    Voter,
    /// It gets the log and does not vote yet.
    Learner,
}

/// A member of the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// Its management address; `None` for the first member of a group that was made without addresses.
    pub addr: Option<SocketAddr>,
    /// Whether it votes.
    pub kind: MemberKind,
}

/// The members as of one log entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    list: BTreeMap<u64, Member>,
    metadata: MemberMetadata,
    joint: bool,
}

/// What the raft crate does not keep of the members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberMetadata {
    pub addrs: BTreeMap<u64, SocketAddr>,
    /// Ids of former members, which are never used again.
    pub removed: BTreeSet<u64>,
}

impl Members {
    pub(crate) fn new(conf: &ConfState, known: MemberMetadata) -> Self {
        let mut members = Self { list: BTreeMap::new(), metadata: known, joint: false };
        members.set_conf_state(conf);
        members
    }

    /// All members by raft's id.
    pub fn iter(&self) -> impl Iterator<Item = (u64, Member)> {
        self.list.iter().map(|(id, member)| (*id, *member))
    }

    /// The member with this id.
    pub fn get(&self, id: u64) -> Option<Member> {
        self.list.get(&id).copied()
    }

    /// The ids of those who vote.
    pub fn voters(&self) -> BTreeSet<u64> {
        self.iter().filter(|(_, member)| member.kind == MemberKind::Voter).map(|(id, _)| id).collect()
    }

    /// Whether this member alone decides.
    pub fn is_only_voter(&self, id: u64) -> bool {
        !self.joint
            && self.iter().filter(|(_, member)| member.kind == MemberKind::Voter).map(|(id, _)| id).eq([id])
    }

    /// Whether the group is between two configurations: until the change is complete, a majority of each must agree.
    pub fn is_joint(&self) -> bool {
        self.joint
    }

    /// Whether this id belongs to a former member. It is never used again.
    pub fn is_removed(&self, id: u64) -> bool {
        self.metadata.removed.contains(&id)
    }

    pub(crate) fn metadata(&self) -> &MemberMetadata {
        &self.metadata
    }

    /// Applies a change that led to the configuration `conf`.
    pub(crate) fn apply(&mut self, conf: &ConfState, change: Option<&MemberChange>) {
        if let Some(MemberChange::AddLearner { id, addr } | MemberChange::UpdateAddress { id, addr }) = change
        {
            self.metadata.addrs.insert(*id, *addr);
        }
        let before: BTreeSet<u64> = self.list.keys().copied().collect();
        self.set_conf_state(conf);
        self.metadata.removed.extend(before.into_iter().filter(|id| !self.list.contains_key(id)));
        self.metadata.addrs.retain(|id, _| self.list.contains_key(id));
    }

    fn set_conf_state(&mut self, conf: &ConfState) {
        self.joint = !conf.voters_outgoing.is_empty();
        let learners = conf.learners.iter().chain(&conf.learners_next).map(|id| (*id, MemberKind::Learner));
        let voters = conf.voters.iter().chain(&conf.voters_outgoing).map(|id| (*id, MemberKind::Voter));
        let member = |(id, kind)| (id, Member { addr: self.metadata.addrs.get(&id).copied(), kind });
        self.list = learners.chain(voters).map(member).collect();
    }
}
