//! The configuration of a manager's raft, and how it reaches its peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::Message;

use crate::disk::Encryption;
use crate::replica::ReplicaConfig;

/// Sends messages to the other managers. It is called on the raft thread, so it must not block; it may drop what it
/// cannot send. It reports peers that it cannot reach by [`crate::Raft::report_unreachable`], and what became of each
/// snapshot by [`crate::Raft::report_snapshot`].
pub trait Transport: Send + Sync + 'static {
    /// Sends each message to the manager in its field `to`.
    fn send(&self, messages: Vec<Message>);
}

/// The transport of an only manager.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoPeers;

impl Transport for NoPeers {
    fn send(&self, messages: Vec<Message>) {
        drop(messages);
    }
}

/// Configuration of a manager's raft.
#[derive(Clone)]
pub struct RaftConfig {
    /// The state file; its directory must exist.
    pub path: PathBuf,
    /// How the state file is encrypted.
    pub encryption: Encryption,
    /// Raft's id of this manager: not 0, and never used again for another one.
    pub raft_id: u64,
    /// Raft's ids of the voters of a new group, or of the group to join. Ignored when there is state.
    pub voters: Vec<u64>,
    /// The management addresses of the voters and of this manager.
    pub addrs: BTreeMap<u64, SocketAddr>,
    /// Length of a tick.
    pub tick: Duration,
    /// Timeouts, limits, snapshots and the seed.
    pub replica: ReplicaConfig,
    /// How long [`crate::Raft::propose`] waits for the outcome.
    pub propose_deadline: Duration,
    /// How long [`crate::Raft::read`] waits for a quorum.
    pub read_deadline: Duration,
    /// Sends messages to the other managers.
    pub transport: Arc<dyn Transport>,
}

impl RaftConfig {
    /// The configuration of an only manager. `seed` must be random at each start, so that the ids of proposals and reads
    /// differ from those before a restart.
    pub fn new(path: impl Into<PathBuf>, node: u64, seed: u64) -> Self {
        Self {
            path: path.into(),
            encryption: Encryption::Plaintext,
            raft_id: node,
            voters: vec![node],
            addrs: BTreeMap::new(),
            tick: Duration::from_millis(50),
            replica: ReplicaConfig { seed, ..ReplicaConfig::default() },
            propose_deadline: Duration::from_secs(10),
            read_deadline: Duration::from_secs(5),
            transport: Arc::new(NoPeers),
        }
    }
}

/// Options of [`crate::Raft::change_members_with`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberChangeOptions {
    /// How long to wait, for changes before this one, for a learner to catch up, and for the outcome.
    pub deadline: Duration,
    /// Makes the change even if the active voters would not be a quorum.
    pub force: bool,
}

impl Default for MemberChangeOptions {
    fn default() -> Self {
        Self { deadline: Duration::from_secs(20), force: false }
    }
}
