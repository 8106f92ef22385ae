//! What the leader is told, and what it wants done.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::assignment::{AssignmentDigest, AssignmentUpdate};
use crate::id::{NodeId, SessionId, TaskId};
use crate::object::{NodeDescription, TaskStatus};
use crate::refusal::Refusal;
use crate::store::{Change, Key, Transaction};
use crate::time::Timestamp;

/// What happens to the leader.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// A log entry was applied. Every entry after the store that [`Leader::new`](super::Leader::new) was given must be handed
    /// in, in order (entries that conflicted have no changes and may be left out).
    Committed {
        /// Index of the log entry.
        index: u64,
        /// What it changed.
        changes: Vec<Change>,
    },
    /// All entries up to this one were handed in, but for those that changed nothing.
    CaughtUp {
        /// Index of the log entry.
        index: u64,
    },
    /// One transaction of the outstanding batch is done. May come before or after its `Committed`.
    ProposalDone {
        /// Log entry at which it was applied; `None`: it conflicted, or was lost.
        index: Option<u64>,
    },
    /// The time asked for by [`Actions::wake_at`] has come.
    Wake,
    /// A node's agent opened a session. It is answered by what changed since what the agent has, or by a full
    /// set of assignments; an older session of the node is closed. For a session that is open already, the node
    /// tells of itself anew, and nothing is answered.
    ///
    /// It is handed in when a quorum has confirmed that this leader leads, after all entries of that time: one
    /// that was deposed and does not know it would withdraw tasks and take reports of them for old.
    SessionOpened {
        /// The node, from its certificate.
        node: NodeId,
        /// The new session.
        session: SessionId,
        /// What the node tells of itself.
        description: Box<NodeDescription>,
        /// Address it is reached at.
        addr: IpAddr,
        /// Address that its tunnels end at.
        data_path_addr: IpAddr,
        /// What the agent has of an earlier session.
        held: Option<AssignmentDigest>,
    },
    /// A session's connection is gone. The node stays Ready for as long as its silence may last.
    SessionClosed {
        /// The node.
        node: NodeId,
        /// The session.
        session: SessionId,
    },
    /// Something keeps the node from taking new tasks, or does not any more; counts as a heartbeat.
    Hindered {
        /// The node.
        node: NodeId,
        /// Its session.
        session: SessionId,
        /// What it is; empty when it is over.
        reason: String,
    },
    /// The node reaches the dataplanes of others that are down; counts as a heartbeat.
    Reachable {
        /// The node.
        node: NodeId,
        /// Its session.
        session: SessionId,
        /// All of those others.
        nodes: BTreeSet<NodeId>,
    },
    /// The agent is there.
    Heartbeat {
        /// The node.
        node: NodeId,
        /// Its session.
        session: SessionId,
    },
    /// What the agent saw of its tasks; counts as a heartbeat.
    Statuses {
        /// The node.
        node: NodeId,
        /// Its session.
        session: SessionId,
        /// The report's number; counts up within a session.
        number: u64,
        /// Tasks and their observed states.
        statuses: Vec<(TaskId, TaskStatus)>,
    },
    /// The agent tells the digest of the assignments that it has, to be compared; counts as a heartbeat.
    DigestReported {
        /// The node.
        node: NodeId,
        /// Its session.
        session: SessionId,
        /// What it has.
        held: AssignmentDigest,
    },
    /// A node's network and names are as the assignments of a version say; counts as a heartbeat.
    Applied {
        /// The node.
        node: NodeId,
        /// Its session.
        session: SessionId,
        /// The version.
        version: u64,
    },
    /// The daemon of a node restarts and leaves its tasks running.
    RestartAnnounced {
        /// The node.
        node: NodeId,
        /// Its session.
        session: SessionId,
    },
}

/// Why the leader ends a session.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum SessionEnd {
    /// The node opened another.
    #[error("replaced by a newer session of this node")]
    Replaced,
    /// It is not the node's session, as far as this leader knows.
    #[error("this manager knows of no such session")]
    Unknown,
    /// The node is not in the store.
    #[error("this node is not in the cluster: it was removed, and has to leave and to join again")]
    Removed,
    /// The node said that it leaves.
    #[error("this node left the cluster")]
    Left,
    /// What the node says of itself cannot be.
    #[error("what this node says of itself is refused: {0}")]
    Description(Refusal),
    /// Nothing was lost: it reports again in its next session.
    #[error("more reports wait than this manager takes")]
    Busy,
}

/// What the leader wants done.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Actions {
    /// Transactions to propose, in this order; each is answered by one [`Event::ProposalDone`].
    pub propose: Vec<Transaction>,
    /// Objects of which a change is not made, because it fits into no log entry.
    pub left_out: Vec<Key>,
    /// Messages to agents.
    pub send: Vec<(SessionId, AssignmentUpdate)>,
    /// Sessions of which all reports up to this number are durable.
    pub acknowledge: Vec<(SessionId, u64)>,
    /// Sessions to end, and why.
    pub close: Vec<(SessionId, SessionEnd)>,
    /// Nodes that are there and have not brought what they were told into their networks for too long: tasks
    /// leave without waiting for them.
    pub overdue: Vec<NodeId>,
    /// When to hand in [`Event::Wake`], if nothing else happens before; replaces what was asked for before.
    pub wake_at: Option<Timestamp>,
}
