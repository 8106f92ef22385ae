//! The errors of [`crate::Raft`].

use std::time::Duration;

use mesh_core::store::Conflict;

use super::status::Alarm;
use crate::disk::DiskError;
use crate::members::ChangeRejected;
use crate::proposal::ProposalEncodeError;
use crate::replica::{FlushError, ReplicaError};

/// Why the state of a manager cannot be opened or created.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The state file cannot be used.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The state in the file cannot be used.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    /// The file belongs to another manager.
    #[error("{} belongs to the manager with raft id {found}, and this one has {wanted}", path.display())]
    OtherNode {
        /// The file.
        path: std::path::PathBuf,
        /// The id in the file.
        found: u64,
        /// The id of this manager.
        wanted: u64,
    },
    /// The first transaction does not apply to an empty store.
    #[error("a new cluster cannot begin with this: {0}")]
    First(#[from] Conflict),
    /// The thread cannot be started, or ended at once.
    #[error("the raft thread cannot run: {reason}")]
    Thread {
        /// Why.
        reason: String,
    },
}

impl From<FlushError> for OpenError {
    fn from(error: FlushError) -> Self {
        match error {
            FlushError::Disk(error) => Self::Disk(error),
            FlushError::Replica(error) => Self::Replica(error),
        }
    }
}

/// Why a proposal was not acknowledged.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The transaction conflicts with what was committed before. It was not applied.
    #[error(transparent)]
    Conflict(#[from] Conflict),
    /// This manager is not the leader. The transaction was not applied.
    #[error("this manager does not lead{}", leader.map(|id| format!(", manager {id} does")).unwrap_or_default())]
    NotLeader {
        /// The leader, where it is known.
        leader: Option<u64>,
    },
    /// The transaction cannot be encoded. It was not applied.
    #[error(transparent)]
    Encode(#[from] ProposalEncodeError),
    /// Too many proposals are not committed yet. The transaction was not applied.
    #[error("too many proposals wait to be committed")]
    Busy,
    /// This manager takes no writes. The transaction was not applied.
    #[error("no writes are taken: {0}")]
    ReadOnly(Alarm),
    /// There was no answer in time. The transaction may have been applied, or may still be.
    #[error("no answer within {} s: it is not known whether the change was made", after.as_secs_f32())]
    Timeout {
        /// How long was waited.
        after: Duration,
    },
    /// Raft stopped, or its disk is full. The transaction may have been applied, or may still be after a restart.
    #[error("{reason}: it is not known whether the change was made")]
    Interrupted {
        /// What happened.
        reason: String,
    },
}

impl ProposeError {
    /// Whether the transaction may have been applied all the same.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Timeout { .. } | Self::Interrupted { .. })
    }
}

/// Why a linearizable read was not answered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No quorum confirmed in time that this manager is up to date.
    #[error("no quorum of managers answered within {} s", after.as_secs_f32())]
    Timeout {
        /// How long was waited.
        after: Duration,
    },
    /// This manager has stopped, or its disk is full.
    #[error("this manager cannot answer: {0}")]
    Alarm(Alarm),
}

/// Why a state file was not encrypted again.
#[derive(Debug, thiserror::Error)]
pub enum ReencryptError {
    /// The state file cannot be written. With [`DiskError::MissingKey`] the keys do not decrypt what it holds, and nothing
    /// was changed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// This manager has stopped, or its disk is full.
    #[error("the state file was not encrypted again: {0}")]
    Alarm(Alarm),
}

/// Why a change of the members was not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberChangeError {
    /// The change is not possible, and was not made.
    #[error(transparent)]
    Rejected(#[from] ChangeRejected),
    /// A new leader overwrote its log entry. The change was not made.
    #[error("the leader changed before the managers did: try again")]
    Overwritten,
    /// This manager takes no writes. The change was not made.
    #[error("no writes are taken: {0}")]
    Alarm(Alarm),
    /// There was no answer in time. The change may have been made, or may still be.
    #[error("no answer within {} s: it is not known whether the managers changed", after.as_secs_f32())]
    Timeout {
        /// How long was waited.
        after: Duration,
    },
    /// Raft stopped, or its disk is full. The change may have been made, or may still be after a restart.
    #[error("{reason}: it is not known whether the managers changed")]
    Interrupted {
        /// What happened.
        reason: String,
    },
}

/// Why leadership was not transferred.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This manager is not the leader.
    #[error("this manager does not lead{}", leader.map(|id| format!(", manager {id} does")).unwrap_or_default())]
    NotLeader {
        /// The leader, where it is known.
        leader: Option<u64>,
    },
    /// No other voter is active, or not the one that was asked for.
    #[error("no other manager that votes answers")]
    NoTarget,
    /// No other manager took over in time.
    #[error("nobody took over within {} s", after.as_secs_f32())]
    Timeout {
        /// How long was waited.
        after: Duration,
    },
    /// This manager has stopped, or its disk is full.
    #[error("leadership cannot be transferred: {0}")]
    Alarm(Alarm),
}
