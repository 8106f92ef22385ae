//! The role, leader and alarms that the Raft thread reports.

use std::path::PathBuf;

/// A manager's role in the Raft group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RaftRole {
    /// The manager is the leader and has applied all entries committed in earlier terms.
    Leader,
    /// The manager follows a leader or is waiting to hear from one.
    #[default]
    Follower,
    /// The manager is in one of these states:
    ///
    /// - It is campaigning in an election.
    /// - It was elected but has not applied all earlier entries yet.
    /// - It was elected, but no quorum has confirmed its leadership recently.
    /// - It has an alarm and knows no leader.
    Candidate,
    /// The Raft thread has stopped.
    Stopped,
}

/// A condition that prevents a manager from accepting writes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Alarm {
    /// The disk is full. The alarm clears automatically once space is available.
    #[error("no space left for {}; free some disk space", path.display())]
    DiskFull {
        /// Path of the Raft state file.
        path: PathBuf,
    },
    /// A disk operation failed. The contents of the file are now uncertain, so nothing is written until meshd restarts.
    #[error("{reason}; fix the disk problem, then restart meshd")]
    DiskFailed { reason: String },
    /// The Raft thread is making no progress, usually because disk I/O is blocked. The alarm clears when the thread
    /// resumes.
    #[error("the Raft thread is stalled; check this manager's disk and CPU load")]
    Stalled,
    /// The local log lacks entries that this manager has acknowledged to the leader. The Raft thread has stopped.
    #[error(
        "this manager acknowledged Raft log entry {acknowledged}, but its log ends at entry {last}; its \
         state was restored from an older copy"
    )]
    LostEntries {
        /// Index of a log entry that, according to the leader, this manager has acknowledged.
        acknowledged: u64,
        /// Index of the last entry in the local log.
        last: u64,
    },
    /// The leader's log conflicts with a locally committed entry, because some managers were restored from older
    /// copies. The Raft thread has stopped.
    #[error(
        "this manager's Raft log conflicts with the leader's at entry {index}, because some managers were \
         restored from older copies; to keep this manager's state, run `meshctl swarm init \
         --force-new-cluster` on this node; to keep the leader's state, run `meshctl node demote` and \
         then `meshctl node promote` for this node on the leader"
    )]
    DivergentLog {
        /// Index of the entry at which the leader's log conflicts with this manager's log.
        index: u64,
    },
    /// The Raft thread has stopped. Some requests also return this alarm when the thread's command queue is full.
    #[error("Raft has stopped: {reason}")]
    Stopped { reason: String },
}

/// A manager's Raft role, term, known leader and alarm.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftStatus {
    pub role: RaftRole,
    pub term: u64,
    /// Raft ID of the leader, if known.
    pub leader: Option<u64>,
    /// The condition that currently prevents writes, if any.
    pub alarm: Option<Alarm>,
}

impl RaftStatus {
    /// Returns whether this manager is the leader and accepts writes.
    pub fn is_leader(&self) -> bool {
        self.role == RaftRole::Leader && self.alarm.is_none()
    }
}
