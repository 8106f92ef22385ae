//! Errors returned by [`crate::Raft`].

use std::time::Duration;

use mesh_core::store::Conflict;

use super::status::Alarm;
use crate::disk::DiskError;
use crate::members::ChangeRejected;
use crate::proposal::ProposalEncodeError;
use crate::replica::{FlushError, ReplicaError};

/// An error opening or creating a manager's Raft state.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The state file cannot be read or written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The replica cannot be started from the saved state. For example, a log entry cannot be decoded, or a new cluster
    /// is forced on a manager that never joined the Raft group.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    /// The state file belongs to a manager with a different Raft ID.
    #[error("Raft state file {} belongs to Raft ID {found}, but this manager has Raft ID {wanted}", path.display())]
    WrongRaftId {
        path: std::path::PathBuf,
        /// Raft ID stored in the file.
        found: u64,
        /// Raft ID of the manager that is opening the file.
        wanted: u64,
    },
    /// The initial transaction cannot be applied to an empty store.
    #[error("cannot apply the initial transaction of the new cluster: {0}")]
    First(#[from] Conflict),
    /// The Raft thread could not be spawned or exited during startup.
    #[error("cannot start the Raft thread: {reason}")]
    Thread { reason: String },
}

impl From<FlushError> for OpenError {
    fn from(error: FlushError) -> Self {
        match error {
            FlushError::Disk(error) => Self::Disk(error),
            FlushError::Replica(error) => Self::Replica(error),
        }
    }
}

/// An error returned by [`crate::Raft::propose`].
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The transaction conflicts with an earlier commit and was not applied.
    #[error(transparent)]
    Conflict(#[from] Conflict),
    /// This manager is not the leader. The transaction was not applied.
    #[error("this manager is not the leader{}", leader.map_or_default(|id| format!(" (the leader has Raft ID {id})")))]
    NotLeader {
        /// Raft ID of the leader, if known.
        leader: Option<u64>,
    },
    /// The transaction is too large or requires a later cluster version. It was not applied.
    #[error(transparent)]
    Encode(#[from] ProposalEncodeError),
    /// Too many proposals are pending, or a leadership transfer is in progress. The transaction was not applied.
    #[error("too many Raft proposals are pending, or the leader is changing; try again later")]
    Busy,
    /// This manager cannot write, for example because its disk is full. The transaction was not applied.
    #[error("this manager cannot accept writes: {0}")]
    ReadOnly(Alarm),
    /// The proposal timed out. The transaction may have been applied or may be applied later.
    #[error("Raft proposal timed out after {} s; the change may or may not have been applied", after.as_secs_f32())]
    Timeout { after: Duration },
    /// The Raft thread stopped or stalled, or a disk write failed. The transaction may have been applied or may be
    /// applied later.
    #[error("the change may or may not have been applied: {reason}")]
    Interrupted { reason: String },
}

impl ProposeError {
    /// Returns whether the transaction may have been applied despite this error.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Timeout { .. } | Self::Interrupted { .. })
    }
}

/// An error returned by [`crate::Raft::read`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No quorum confirmed the read before the timeout, or the command queue was full.
    #[error("a quorum of managers did not respond within {} s", after.as_secs_f32())]
    Timeout { after: Duration },
    /// The Raft thread has stopped or stalled, or cannot write to its disk.
    #[error("this manager cannot serve reads: {0}")]
    Alarm(Alarm),
}

/// An error returned by [`crate::Raft::reencrypt`].
#[derive(Debug, thiserror::Error)]
pub enum ReencryptError {
    /// The state file cannot be re-encrypted. [`DiskError::MissingKey`] means that the key ring lacks the file's
    /// current key, in which case nothing was changed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The state file was not re-encrypted, because the Raft thread has stopped or is not accepting commands.
    #[error("cannot re-encrypt the Raft state file: {0}")]
    Alarm(Alarm),
}

/// An error returned by [`crate::Raft::change_members`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberChangeError {
    /// The change was rejected and not applied.
    #[error(transparent)]
    Rejected(#[from] ChangeRejected),
    /// A new leader overwrote the change's log entry. The change was not applied.
    #[error("the leader changed before the membership change was committed; try again")]
    Overwritten,
    /// This manager cannot write, for example because its disk is full. The membership change was not applied.
    #[error("this manager cannot accept writes: {0}")]
    Alarm(Alarm),
    /// The change timed out. It may have been applied or may be applied later.
    #[error("membership change timed out after {} s; it may or may not have been applied", after.as_secs_f32())]
    Timeout { after: Duration },
    /// The Raft thread stopped or a disk write failed. The change may have been applied or may be applied later.
    #[error("the membership change may or may not have been applied: {reason}")]
    Interrupted { reason: String },
}

/// An error returned by [`crate::Raft::transfer_leadership`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This manager is not the leader.
    #[error("this manager is not the leader{}", leader.map_or_default(|id| format!(" (the leader has Raft ID {id})")))]
    NotLeader {
        /// Raft ID of the leader, if known.
        leader: Option<u64>,
    },
    /// The requested new leader is unreachable, is not a voter, or is this manager. If the caller did not name a new
    /// leader, this error means that no other voter is reachable.
    #[error("cannot transfer leadership: no eligible voting manager is reachable")]
    NoTarget,
    /// No other manager became the leader before the timeout.
    #[error("leadership transfer timed out after {} s", after.as_secs_f32())]
    Timeout { after: Duration },
    /// The Raft thread has stopped or is not accepting commands.
    #[error("cannot transfer leadership: {0}")]
    Alarm(Alarm),
}
