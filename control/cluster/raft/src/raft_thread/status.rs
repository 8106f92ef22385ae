//! The status of a manager's raft.

use std::path::PathBuf;

/// What a manager does in its raft group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RaftRole {
    /// It leads, and has applied all that earlier leaders committed.
    Leader,
    /// It follows a leader, or waits for one.
    #[default]
    Follower,
    /// It wants to lead, was elected and has not applied everything yet, or leads without the word of a quorum or without
    /// a disk.
    Candidate,
    /// Its raft thread has ended.
    Stopped,
}

/// Why a manager takes no writes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Alarm {
    /// The disk is full. The alarm ends by itself when there is space again.
    #[error("no space left for {}: free some", path.display())]
    DiskFull {
        /// The state file.
        path: PathBuf,
    },
    /// The disk fails. What is on it is not known any more, so that nothing is written before a restart.
    #[error("{reason}: mend the disk, then restart meshd")]
    DiskFails {
        /// What failed.
        reason: String,
    },
    /// The raft thread does not go on. The alarm ends by itself when it does.
    #[error("the disk of this manager does not answer")]
    Hangs,
    /// The log lacks entries that this manager had acknowledged, on which the others rely. The raft thread has ended.
    #[error(
        "the log of this manager ends at entry {last}, and it had acknowledged {acknowledged}: its disk was put back from \
         an older copy"
    )]
    LostEntries {
        /// The last entry that it had acknowledged.
        acknowledged: u64,
        /// The last entry that it has.
        last: u64,
    },
    /// What is committed here is not what the leader has: the disks of some managers were put back from older copies. The
    /// raft thread has ended.
    #[error(
        "the leader has another log entry {index} than this manager, since some disks were put back from older copies: to go \
         on with what this manager has, run `meshctl swarm init --force-new-cluster` here; to go on with what the others have, \
         demote this node there, then promote it again"
    )]
    OtherHistory {
        /// The first entry that differs.
        index: u64,
    },
    /// The raft thread has ended.
    #[error("raft has stopped: {reason}")]
    Stopped {
        /// Why.
        reason: String,
    },
}

/// Role, term, leader and alarm of a manager.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// What this manager does.
    pub role: RaftRole,
    /// The current term.
    pub term: u64,
    /// Raft's id of the leader, where it is known.
    pub leader: Option<u64>,
    /// Why this manager takes no writes.
    pub alarm: Option<Alarm>,
}

impl RaftStatus {
    /// Whether this manager leads and takes writes.
    pub fn is_leader(&self) -> bool {
        self.role == RaftRole::Leader && self.alarm.is_none()
    }
}
