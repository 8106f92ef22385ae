//! Configuration of the Raft thread, and the transport that it uses to reach peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::Message;

use crate::disk::Encryption;
use crate::replica::ReplicaConfig;

/// A transport that sends Raft messages to the other managers.
///
/// It is called on the Raft thread and must not block. It may drop messages. It should report unreachable peers with
/// [`crate::Raft::report_unreachable`] and the result of each snapshot transfer with [`crate::Raft::report_snapshot`].
/// The receiving manager passes each message to [`crate::Raft::receive`].
pub trait Transport: Send + Sync + 'static {
    /// Sends each message to the manager identified by its `to` field.
    fn send(&self, messages: Vec<Message>);
}

/// A transport that discards all messages, for a group with a single manager.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoPeers;

impl Transport for NoPeers {
    fn send(&self, messages: Vec<Message>) {
        drop(messages);
    }
}

/// Configuration for starting a [`crate::Raft`] instance.
#[derive(Clone)]
pub struct RaftConfig {
    /// Path of the state file. Its directory must exist.
    pub path: PathBuf,
    /// Encryption of the state file.
    pub encryption: Encryption,
    /// Raft ID of this manager. It must not be 0 and must never be reused for another manager.
    pub raft_id: u64,
    /// Raft IDs of the voters in the group to create or join. Ignored when opening existing state.
    pub voters: Vec<u64>,
    /// Management addresses of the voters and of this manager, by Raft ID.
    pub addrs: BTreeMap<u64, SocketAddr>,
    /// Duration of one Raft tick. Heartbeat and election timeouts are multiples of it.
    pub tick: Duration,
    /// Raft timeouts and limits, the compaction policy and the random seed.
    pub replica: ReplicaConfig,
    /// Timeout for [`crate::Raft::propose`].
    pub propose_deadline: Duration,
    /// Timeout for [`crate::Raft::read`].
    pub read_deadline: Duration,
    /// Transport for messages to the other managers.
    pub transport: Arc<dyn Transport>,
    /// A function that the Raft thread calls when it starts, for example to raise its scheduling priority.
    pub on_thread_start: fn(),
}

impl RaftConfig {
    /// Creates a configuration for an unencrypted single-manager group whose Raft ID is `node`.
    ///
    /// `seed` must be chosen randomly at each start, so that proposal and read IDs do not repeat after a restart.
    pub fn new(path: impl Into<PathBuf>, node: u64, seed: u64) -> Self {
        Self {
            path: path.into(),
            encryption: Encryption::Plaintext,
            raft_id: node,
            voters: vec![node],
            addrs: BTreeMap::new(),
            tick: Duration::from_millis(50),
            replica: ReplicaConfig {
                seed,
                ..ReplicaConfig::default()
            },
            propose_deadline: Duration::from_secs(10),
            read_deadline: Duration::from_secs(5),
            transport: Arc::new(NoPeers),
            on_thread_start: || {},
        }
    }
}

/// Options for [`crate::Raft::change_members_with`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberChangeOptions {
    /// Overall timeout, including the wait for earlier changes and for a learner to catch up. Defaults to 20 seconds.
    pub deadline: Duration,
    /// Whether to skip the quorum check for the membership change. The check rejects a change if too few of the
    /// resulting voters are reachable to form a quorum.
    pub force: bool,
}

impl Default for MemberChangeOptions {
    fn default() -> Self {
        Self {
            deadline: Duration::from_secs(20),
            force: false,
        }
    }
}
