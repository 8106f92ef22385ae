//! The inputs of a raft node.

use raft::eraftpb::{ConfChangeV2, Message, MessageType};

/// Raft's timeouts, in ticks, and limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftParameters {
    /// Ticks between heartbeats of a leader.
    pub heartbeat_ticks: usize,
    /// Ticks without a leader until an election, at least. The actual timeout is between this and twice this.
    pub election_ticks: usize,
    /// Most bytes of entries in one message.
    pub max_message_bytes: u64,
    /// Most messages to a peer that are not acknowledged.
    pub max_inflight: usize,
    /// Most bytes of proposals that are not committed.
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

/// An input of [`super::RaftNode::step`].
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// A tick of the clock.
    Tick,
    /// A message from a peer.
    Message(Box<Message>),
    /// A proposal: data of a new log entry.
    Propose(Vec<u8>),
    /// A change of the members.
    Change(ConfChangeV2),
    /// Asks up to which entry must be applied for a linearizable read. The answer is a [`raft::ReadState`] with this
    /// context. It may never come: ask again then, with another context. A context must never repeat, not even after a
    /// restart.
    ReadIndex(Vec<u8>),
    /// Begins an election without waiting for the timeout.
    Campaign,
    /// Transfers leadership to this peer.
    Transfer(u64),
    /// A message for this peer was lost.
    Unreachable(u64),
    /// The transfer of a snapshot has ended.
    SnapshotSent {
        /// The peer.
        to: u64,
        /// Whether it arrived.
        arrived: bool,
    },
}

/// Why an input was not taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// Only the leader takes proposals.
    #[error("this node is not the leader")]
    NotLeader,
    /// Too many proposals are not committed yet.
    #[error("too many bytes of proposals wait to be committed")]
    Busy,
    /// The message is for another node, or of a kind that is never sent.
    #[error("message {kind:?} from {from} to {to} does not belong here")]
    Misdelivered {
        /// Kind of message.
        kind: MessageType,
        /// Sender.
        from: u64,
        /// Receiver.
        to: u64,
    },
    /// This node's log lacks entries that it had acknowledged: its disk was put back from an older copy.
    #[error("the leader relies on log entry {acknowledged}, and the log here ends at {last}")]
    LostEntries {
        /// The last entry that the leader knows to be here.
        acknowledged: u64,
        /// The last entry that is here.
        last: u64,
    },
    /// The leader's log lacks what is committed here: it was put back from an older copy, or this one was.
    #[error("the leader has another log entry {index} than the one that is committed here")]
    OtherHistory {
        /// The first entry that differs.
        index: u64,
    },
    /// [`super::RaftNode::advance`] must be called first.
    #[error("a write waits to become durable")]
    AwaitsAdvance,
    /// The raft crate reports an error.
    #[error("raft: {0}")]
    Raft(String),
}
