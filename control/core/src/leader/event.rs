//! The inputs and outputs of the leader state machine.

use std::collections::BTreeSet;
use std::net::IpAddr;

use mesh_model::assignment::{AssignmentDigest, AssignmentUpdate, HeldTask};
use mesh_model::id::{NodeId, SessionId, TaskId};
use mesh_model::object::{NodeDescription, TaskStatus};
use mesh_model::time::Timestamp;

use crate::command::refusal::Refusal;
use crate::store::{Change, Key, Transaction};

/// An input to [`Leader::step`](super::Leader::step).
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// A log entry was applied to the store. The caller must send this event for each entry, in log order, starting
    /// with the first entry that is applied after the call to [`Leader::new`](super::Leader::new). The caller may skip
    /// an entry whose transaction had a conflict, because such an entry changes nothing.
    Committed { index: u64, changes: Vec<Change> },
    /// The caller has sent a `Committed` event for every log entry up to `index` that changed the store.
    CaughtUp { index: u64 },
    /// A transaction from `Actions::propose` was committed or has failed. This event may arrive before or after the
    /// transaction's [`Event::Committed`].
    ProposalDone {
        /// Log index at which the transaction was applied, or `None` if it conflicted or was lost.
        index: Option<u64>,
    },
    /// The time requested in [`Actions::wake_at`] has been reached.
    Wake,
    /// A node's agent listed its tasks. The caller sends this event just before [`Event::SessionOpened`], unless the agent
    /// has neither tasks nor assignments.
    TasksHeld { node: NodeId, tasks: Vec<HeldTask> },
    /// A node's agent opened a session.
    ///
    /// The leader closes the node's previous session and sends the agent its assignments, either in full or as an
    /// incremental update. If the session is already open, the event only updates the node's description and addresses,
    /// and no reply is sent.
    ///
    /// Before sending this event, the caller must confirm its leadership with a quorum and deliver all entries
    /// committed by then. Otherwise a deposed leader with an outdated store could tell the agent to drop tasks, and
    /// could discard their status reports as stale.
    SessionOpened {
        /// The node ID, taken from the node's certificate.
        node: NodeId,
        session: SessionId,
        /// The description that the node reports about itself.
        description: Box<NodeDescription>,
        /// The node's advertise address.
        addr: IpAddr,
        /// The address of the node's tunnel endpoint, or 0.0.0.0 if no working interface has that address.
        data_path_addr: IpAddr,
        source: Option<Source>,
        /// Version and digest of the assignments that the agent kept from an earlier session.
        held: Option<AssignmentDigest>,
    },
    /// The connection of an agent's session was closed. The leader does not mark the node as down until its heartbeat
    /// timeout expires.
    SessionClosed { node: NodeId, session: SessionId },
    /// The node became unschedulable or schedulable again. Also counts as a heartbeat.
    Unschedulable {
        node: NodeId,
        session: SessionId,
        /// The reason why the node cannot accept new tasks. An empty string means that the node is schedulable again.
        reason: String,
    },
    /// The agent reported the nodes that are marked as down but still reply to the agent's liveness probes. This event
    /// also counts as a heartbeat.
    Reachable {
        node: NodeId,
        session: SessionId,
        /// All nodes that are marked down but that the reporting node can still reach.
        nodes: BTreeSet<NodeId>,
    },
    /// The agent sent a heartbeat.
    Heartbeat { node: NodeId, session: SessionId },
    /// The agent reported the status of its tasks, including their health. Also counts as a heartbeat.
    Statuses {
        node: NodeId,
        session: SessionId,
        /// Sequence number of the report, increasing within a session.
        number: u64,
        statuses: Vec<(TaskId, TaskStatus)>,
    },
    /// The agent reported a digest of its assignments, so that the leader can check that the agent's copy is correct.
    /// Also counts as a heartbeat.
    DigestReported {
        node: NodeId,
        session: SessionId,
        /// Version and digest of the agent's assignments.
        held: AssignmentDigest,
    },
    /// The node has applied the given `version` of its assignments to its network and its DNS table. This event also
    /// counts as a heartbeat.
    Applied {
        node: NodeId,
        session: SessionId,
        version: u64,
    },
    /// The node's daemon is about to restart and will leave its tasks running.
    RestartAnnounced { node: NodeId, session: SessionId },
}

/// The reason why the leader closes a session.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum SessionEnd {
    /// The node opened a newer session.
    #[error("session replaced by a newer session from this node")]
    Replaced,
    /// The session is not the node's current session on this leader.
    #[error("session is unknown to this manager")]
    Unknown,
    /// The node is not in the store.
    #[error("this node was removed from the cluster; run `meshctl swarm leave` on it, then join again")]
    Removed,
    /// The session has had no assignments, and the next one will.
    #[error("the restored cluster has adopted this node's tasks; reconnecting")]
    Adopted,
    /// The node left the cluster.
    #[error("this node left the cluster")]
    Left,
    /// The node's description failed validation.
    #[error("the manager rejected the information that this node reported about itself: {0}")]
    Description(Refusal),
    /// The leader's queue of status reports is full. The agent sends the report again in its next session.
    #[error(
        "the manager has too many queued task status reports; this node will resend its report after \
         reconnecting"
    )]
    Busy,
}

/// The output of [`Leader::step`](super::Leader::step), which the caller must carry out.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Actions {
    /// Transactions to propose to Raft, in order. Report the outcome of each with one [`Event::ProposalDone`].
    pub propose: Vec<Transaction>,
    /// Objects whose change was dropped because it is too large for a log entry.
    pub oversized: Vec<Key>,
    /// Assignment updates to send to agents.
    pub send: Vec<(SessionId, AssignmentUpdate)>,
    /// Acknowledgements of task status reports, as pairs of a session and a report's sequence number. Each pair
    /// confirms that all of the session's reports up to that number are committed or obsolete.
    pub acknowledge: Vec<(SessionId, u64)>,
    /// Sessions to close, each with the reason.
    pub close: Vec<(SessionId, SessionEnd)>,
    /// Nodes that did not confirm in time that they have removed stopping tasks from their load balancers. The leader
    /// stops those tasks without the confirmation.
    pub overdue: Vec<NodeId>,
    /// Nodes that change the statuses of their tasks faster than the leader writes them.
    pub throttled: BTreeSet<NodeId>,
    /// The time at which the caller must deliver [`Event::Wake`] to the leader, unless another event arrives first.
    /// This time replaces any previously requested time.
    pub wake_at: Option<Timestamp>,
}

/// The address from which a node has connected to a manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Source {
    pub addr: IpAddr,
    /// Whether the connection proves that the node receives traffic at `addr`. A proxy's connection does not.
    pub is_direct: bool,
}

impl Source {
    pub fn direct(addr: IpAddr) -> Self {
        Self {
            addr,
            is_direct: true,
        }
    }
}
