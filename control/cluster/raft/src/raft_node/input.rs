//! Parameters, inputs and input errors of a Raft node.

use raft::eraftpb::{ConfChangeV2, Message, MessageType};

/// Raft timeouts, in ticks, and size limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftParameters {
    /// Number of ticks between the leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Minimum election timeout in ticks. The actual timeout is randomized between this value and twice this value.
    pub election_ticks: usize,
    /// Maximum size of the entries in one append message, in bytes. A single larger entry is still sent.
    pub max_message_bytes: u64,
    /// Maximum number of unacknowledged append messages per peer.
    pub max_inflight: usize,
    /// Maximum total size of uncommitted proposals, in bytes.
    pub max_uncommitted_bytes: u64,
}

impl Default for RaftParameters {
    fn default() -> Self {
        Self {
            heartbeat_ticks: 2,
            election_ticks: 10,
            max_message_bytes: 1 << 20,
            max_inflight: 64,
            max_uncommitted_bytes: 64 << 20,
        }
    }
}

/// An input to [`super::RaftNode::step`].
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// One tick of the logical clock.
    Tick,
    /// A request to send heartbeats now. It is ignored unless the node is the leader.
    Heartbeat,
    /// A message from a peer.
    Message(Box<Message>),
    /// A proposal to append this data as a new log entry.
    Propose(Vec<u8>),
    /// A proposed membership change.
    Change(ConfChangeV2),
    /// A request for the log index that must be applied before a linearizable read can be served.
    ///
    /// The bytes are a context that identifies the request, and the response is a [`raft::ReadState`] with the same
    /// context. Requests can be dropped silently, so retry with a new context after a timeout. A context must never be
    /// reused, even across restarts.
    ReadIndex(Vec<u8>),
    /// A request to start an election without waiting for the election timeout.
    Campaign,
    /// A request to transfer leadership to this peer.
    Transfer(u64),
    /// A report that a message could not be delivered to this peer.
    Unreachable(u64),
    /// A report that a snapshot transfer has ended.
    SnapshotSent {
        /// Raft ID of the recipient.
        to: u64,
        /// Whether the snapshot was delivered.
        arrived: bool,
    },
}

/// The reason why a Raft node rejected an input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// Only the leader accepts proposals.
    #[error("this node is not the leader")]
    NotLeader,
    /// The `raft` crate dropped the proposal, because too much data is uncommitted or a leadership transfer is in
    /// progress.
    #[error("proposal dropped: too much uncommitted data, or a leadership transfer is in progress")]
    Busy,
    /// The message has the wrong recipient, an invalid sender, or a type that peers never send.
    #[error("unexpected {kind:?} message from Raft ID {from} to Raft ID {to}")]
    Misdelivered { kind: MessageType, from: u64, to: u64 },
    /// The local log lacks entries that this node has acknowledged, so its state must have been restored from an older
    /// copy.
    #[error(
        "this node has lost Raft log entries: it acknowledged entry {acknowledged}, but its log ends at \
         entry {last}"
    )]
    LostEntries {
        /// Index of a log entry that, according to the leader, this node has acknowledged.
        acknowledged: u64,
        /// Index of the last entry in the local log.
        last: u64,
    },
    /// The leader's log conflicts with a locally committed entry, so one of the two logs must have been restored from
    /// an older copy.
    #[error("the leader's log conflicts with locally committed entry {index}")]
    DivergentLog {
        /// Index of the committed entry that conflicts with the leader's log.
        index: u64,
    },
    /// The node accepts no input while a disk write is pending. Finish the write and call [`super::RaftNode::advance`]
    /// first.
    #[error("Raft cannot process messages or proposals until the pending disk write completes")]
    AwaitsAdvance,
    /// An error from the `raft` crate.
    #[error("raft: {0}")]
    Raft(String),
}
