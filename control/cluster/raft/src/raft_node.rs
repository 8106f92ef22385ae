//! A Raft node that does no I/O, built on the `raft` crate's `RawNode`.
//!
//! The caller passes inputs to [`RaftNode::step`] and then processes the results in two phases:
//!
//! 1. [`RaftNode::ready`] returns the state to persist.
//! 2. Once that state is durable, [`RaftNode::advance`] returns the messages that depend on it and applies committed
//!    entries to a [`StateMachine`].
//!
//! The node rejects inputs between the two phases.

mod first_election;
#[cfg(any(test, feature = "testing"))]
mod injected_bugs;
mod input;
mod known_commit;
mod peers;
mod ready;
mod tie_break;

use std::collections::BTreeMap;

use raft::eraftpb::Snapshot;
use raft::eraftpb::{ConfChange, ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType};
use raft::{Config, RawNode, ReadOnlyOption, ReadState, Ready, SnapshotStatus, StateRole};

use crate::disk::{Compact, PersistentState, WriteBatch};
use crate::log::Log;
use crate::logger;
use crate::position::LogPosition;

use first_election::FirstElection;
pub use input::{Input, RaftParameters, StepError};

/// The replicated state machine to which committed entries are applied. Errors are fatal, because a node cannot skip an
/// entry.
pub trait StateMachine {
    /// The error returned when an entry or a snapshot cannot be applied.
    type Error: From<RaftNodeError>;
    /// Replaces the entire state with a snapshot received from the leader.
    fn install_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), Self::Error>;
    /// Applies the next committed entry. `data` is empty for entries that Raft generates, such as a new leader's no-op.
    fn apply(&mut self, at: LogPosition, data: &[u8]) -> Result<(), Self::Error>;
    /// Applies a committed configuration change. `conf` is the resulting configuration, and `context` is the data that
    /// the proposer attached.
    fn apply_conf_change(
        &mut self,
        at: LogPosition,
        conf: &ConfState,
        context: &[u8],
    ) -> Result<(), Self::Error>;
}

/// A fatal error in a Raft node.
#[derive(Debug, thiserror::Error)]
pub enum RaftNodeError {
    /// An error from the `raft` crate.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// A configuration change entry cannot be parsed.
    #[error("log entry {index} is not a valid membership change: {source}")]
    Change {
        index: u64,
        source: protobuf::ProtobufError,
    },
}

/// The result of [`RaftNode::ready`]: messages to send and state to persist before calling [`RaftNode::advance`].
#[derive(Debug)]
pub struct PendingReady {
    /// Messages that can be sent immediately, because they do not depend on `write` being durable.
    pub messages: Vec<Message>,
    /// State that must be durable before [`RaftNode::advance`] is called.
    pub write: Option<WriteBatch>,
    ready: Ready,
}

/// The result of [`RaftNode::advance`].
#[derive(Debug, Default)]
pub struct Advanced {
    /// Raft messages that were held back until the Raft state had been persisted.
    pub messages: Vec<Message>,
    /// Responses to [`Input::ReadIndex`] requests.
    pub reads: Vec<ReadState>,
}

/// A node's role, current term and known leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SoftState {
    pub role: StateRole,
    pub term: u64,
    /// Raft ID of the leader, if known.
    pub leader: Option<u64>,
}

/// The Raft protocol state of one member of the group.
pub struct RaftNode {
    raw: RawNode<Log>,
    parameters: RaftParameters,
    seed: u64,
    awaits_advance: bool,
    /// Ticks since a snapshot was sent, for each peer whose transfer result is still outstanding.
    snapshots: BTreeMap<u64, usize>,
    /// Ticks since the last message from each peer. A peer's entry is removed from this map after an election timeout
    /// without messages.
    active: BTreeMap<u64, usize>,
    /// The last term in which this node was the leader, and the number of ticks for which it held that role.
    leading: (u64, usize),
    /// The highest commit index that other voters have reported in vote requests and responses.
    known_commit: u64,
    /// The pre-vote responses that this node received in its first election after startup. The value is `None` once
    /// this node has seen a leader.
    first_election: Option<FirstElection>,
    /// The last term in which this node withdrew from a pre-vote round in favour of another voter.
    withdrawn_in_term: Option<u64>,
    /// Whether to inject the bug `InjectedBug::NoJoint`, for tests only. With this bug, the node leaves a Raft joint
    /// configuration immediately after entering it.
    #[cfg(any(test, feature = "testing"))]
    skips_joint: bool,
}

/// Maximum number of committed entries that a learner may lack and still count as caught up.
const CAUGHT_UP_LAG: u64 = 64;

/// Number of election timeouts after which an unconfirmed snapshot transfer counts as failed. Without this limit, the
/// `raft` crate would wait forever for the confirmation.
const SNAPSHOT_ELECTION_TIMEOUTS: usize = 4;

impl RaftNode {
    /// Creates a node from its persistent state. Entries after the snapshot are reapplied once they are known to be
    /// committed. Election timeouts are derived deterministically from `seed`.
    ///
    /// Fails if the `raft` crate rejects the configuration.
    pub fn new(saved: PersistentState, parameters: RaftParameters, seed: u64) -> Result<Self, RaftNodeError> {
        let config = Config {
            id: saved.raft_id,
            applied: saved.snapshot.get_metadata().index,
            election_tick: parameters.election_ticks,
            heartbeat_tick: parameters.heartbeat_ticks,
            max_size_per_msg: parameters.max_message_bytes,
            max_inflight_msgs: parameters.max_inflight,
            max_uncommitted_size: parameters.max_uncommitted_bytes.max(parameters.max_message_bytes),
            max_committed_size_per_ready: 16 << 20,
            check_quorum: true,
            pre_vote: true,
            // Confirm each read with a quorum instead of using a leader lease. A lease is measured in ticks, so a
            // suspended leader that misses ticks would still trust its expired lease.
            read_only_option: ReadOnlyOption::Safe,
            ..Config::default()
        };
        let raw = RawNode::new(&config, Log::new(saved), &logger::logger())?;
        let mut node = Self {
            raw,
            parameters,
            seed,
            awaits_advance: false,
            snapshots: BTreeMap::new(),
            active: BTreeMap::new(),
            leading: (0, 0),
            known_commit: 0,
            first_election: Some(FirstElection::default()),
            withdrawn_in_term: None,
            #[cfg(any(test, feature = "testing"))]
            skips_joint: false,
        };
        node.set_election_timeout();
        Ok(node)
    }

    /// Processes one input. For a proposal or a configuration change, returns the position of the new, still
    /// uncommitted entry. See [`StepError`] for the reasons why an input is rejected.
    pub fn step(&mut self, input: Input) -> Result<Option<LogPosition>, StepError> {
        if self.awaits_advance {
            return Err(StepError::AwaitsAdvance);
        }
        let result = self.handle_input(input);
        self.set_election_timeout();
        result
    }

    fn handle_input(&mut self, input: Input) -> Result<Option<LogPosition>, StepError> {
        match input {
            Input::Tick => {
                self.raw.tick();
                self.tick_snapshots();
                self.tick_peers();
                self.tick_leadership();
                self.tick_first_election();
            }
            Input::Heartbeat => self.raw.ping(),
            Input::Message(message) => self.receive(*message)?,
            Input::Propose(data) => return self.propose(|raw| raw.propose(Vec::new(), data)),
            Input::Change(change) => {
                return self.propose(|raw| raw.propose_conf_change(Vec::new(), change));
            }
            Input::ReadIndex(context) => self.raw.read_index(context),
            Input::Campaign => self
                .raw
                .campaign()
                .map_err(|error| StepError::Raft(error.to_string()))?,
            Input::Transfer(peer) => self.raw.transfer_leader(peer),
            Input::Unreachable(peer) => self.raw.report_unreachable(peer),
            Input::SnapshotSent { to, arrived } => {
                let status = if arrived {
                    SnapshotStatus::Finish
                } else {
                    SnapshotStatus::Failure
                };
                self.snapshots.remove(&to);
                self.raw.report_snapshot(to, status);
            }
        }
        Ok(None)
    }

    fn tick_snapshots(&mut self) {
        let timeout_ticks = SNAPSHOT_ELECTION_TIMEOUTS * self.parameters.election_ticks;
        self.snapshots.values_mut().for_each(|age| *age += 1);
        for (peer, _) in self.snapshots.extract_if(.., |_, age| *age >= timeout_ticks) {
            self.raw.report_snapshot(peer, SnapshotStatus::Failure);
        }
    }

    fn tick_peers(&mut self) {
        self.active.values_mut().for_each(|age| *age += 1);
        let timeout_ticks = self.parameters.election_ticks;
        self.active.retain(|_, age| *age < timeout_ticks);
    }

    fn track_snapshots(&mut self, messages: &[Message]) {
        let sent = messages
            .iter()
            .filter(|message| message.get_msg_type() == MessageType::MsgSnapshot);
        self.snapshots.extend(sent.map(|message| (message.to, 0)));
    }

    fn receive(&mut self, message: Message) -> Result<(), StepError> {
        let (kind, from, to) = (message.get_msg_type(), message.from, message.to);
        // Reject a message that has an invalid sender or recipient. Also reject every proposal from a peer, because
        // only the leader makes proposals and nodes never forward them.
        if to != self.id() || from == self.id() || from == 0 || kind == MessageType::MsgPropose {
            return Err(StepError::Misdelivered { kind, from, to });
        }
        // Reject a heartbeat whose commit index is beyond the end of this node's log, because it would make the `raft`
        // crate panic.
        let last = self.last_index();
        if kind == MessageType::MsgHeartbeat && message.commit > last {
            return Err(StepError::LostEntries {
                acknowledged: message.commit,
                last,
            });
        }
        self.check_history(&message)?;
        self.active.insert(from, 0);
        if !self.admit_by_commit_index(&message) {
            return Ok(());
        }
        self.break_pre_vote_tie(&message);
        let result = self
            .defer_pre_vote(message)
            .map_or(Ok(()), |message| self.raw.step(message));
        self.release_deferred_votes();
        match result {
            Ok(()) | Err(raft::Error::StepPeerNotFound) => Ok(()),
            Err(raft::Error::StepLocalMsg) => Err(StepError::Misdelivered { kind, from, to }),
            Err(error) => Err(StepError::Raft(error.to_string())),
        }
    }

    fn propose(
        &mut self,
        propose: impl FnOnce(&mut RawNode<Log>) -> raft::Result<()>,
    ) -> Result<Option<LogPosition>, StepError> {
        if self.raw.raft.state != StateRole::Leader {
            return Err(StepError::NotLeader);
        }
        match propose(&mut self.raw) {
            Ok(()) => Ok(Some(LogPosition {
                index: self.raw.raft.raft_log.last_index(),
                term: self.raw.raft.term,
            })),
            Err(raft::Error::ProposalDropped) => Err(StepError::Busy),
            Err(error) => Err(StepError::Raft(error.to_string())),
        }
    }

    /// Derives the randomized election timeout from the seed, the node ID and the term.
    ///
    /// Call this after every Raft step. The `raft` crate overwrites the timeout with a value from a thread-local RNG,
    /// which a simulation cannot reproduce.
    fn set_election_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        let draw = splitmix64(self.seed ^ splitmix64(raft.id ^ splitmix64(raft.term)));
        let election = self.parameters.election_ticks;
        let spread = usize::try_from(draw % u64::try_from(election).unwrap_or(1)).unwrap_or(0);
        raft.set_randomized_election_timeout(election + spread);
    }

    /// Returns the Raft ID of this node.
    pub fn id(&self) -> u64 {
        self.raw.raft.id
    }

    /// Returns the index of the last log entry, whether or not it is committed.
    pub fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    /// Returns the highest index known to be replicated on each member (`matchIndex`). Only meaningful on the leader.
    pub fn acknowledged(&self) -> BTreeMap<u64, u64> {
        self.raw
            .raft
            .prs()
            .iter()
            .map(|(id, progress)| (*id, progress.matched))
            .collect()
    }

    /// Returns the current role, term and leader.
    pub fn status(&self) -> SoftState {
        let raft = &self.raw.raft;
        let leader = (raft.leader_id != 0).then_some(raft.leader_id);
        SoftState {
            role: raft.state,
            term: raft.term,
            leader,
        }
    }

    /// Returns whether a peer is waiting for a newer snapshot than the current one.
    pub fn wants_snapshot(&self) -> bool {
        self.raw.store().wants_snapshot()
    }

    /// Returns the size of the in-memory log in bytes.
    pub fn log_bytes(&self) -> usize {
        self.raw.store().bytes()
    }

    /// Returns how many log entries fit into `bytes`, counting backwards from index `last`.
    pub fn entries_within(&self, last: u64, bytes: usize) -> u64 {
        self.raw.store().entries_within(last, bytes)
    }

    /// Returns the size of the latest snapshot's data in bytes.
    pub fn snapshot_bytes(&self) -> usize {
        self.raw.store().newest_snapshot().get_data().len()
    }

    /// Returns the position of the last entry included in the latest snapshot.
    pub fn snapshot_position(&self) -> LogPosition {
        position_of(self.raw.store().newest_snapshot())
    }

    /// Returns the write batch to persist at shutdown. The batch stores the current commit index, so that the node can
    /// apply its log at the next start without waiting for a peer.
    pub fn shutdown_write(&self) -> WriteBatch {
        WriteBatch {
            hard_state: Some(self.raw.store().hard_state().clone()),
            ..WriteBatch::default()
        }
    }

    /// Returns a batch that stores a snapshot and compacts the log.
    ///
    /// `data` is the encoded state machine, and `at` is the position of the last entry applied to it. The last `keep`
    /// entries that the snapshot covers stay in the log. Call [`RaftNode::checkpoint_written`] once the batch is
    /// durable.
    pub fn checkpoint(&self, at: LogPosition, data: Vec<u8>, keep: u64) -> Result<WriteBatch, RaftNodeError> {
        use raft::Storage as _;
        let log = self.raw.store();
        let mut snapshot = Snapshot {
            data: data.into(),
            ..Snapshot::default()
        };
        let meta = snapshot.mut_metadata();
        (meta.index, meta.term) = (at.index, at.term);
        meta.set_conf_state(self.conf_state());
        let index = at.index.saturating_sub(keep).max(log.first_index()? - 1);
        let compact = LogPosition {
            index,
            term: log.term(index)?,
        };
        Ok(WriteBatch {
            snapshot: Some(snapshot),
            compact: Some(Compact::UpTo(compact)),
            entries: Vec::new(),
            hard_state: Some(log.hard_state().clone()),
        })
    }

    /// Updates the in-memory log after the batch from [`RaftNode::checkpoint`] has become durable.
    pub fn checkpoint_written(&mut self, write: WriteBatch) {
        if let (Some(snapshot), Some(Compact::UpTo(position))) = (write.snapshot, write.compact) {
            self.raw.mut_store().checkpoint(snapshot, position);
        }
    }
}

/// Extracts the `context` field from a configuration change entry.
pub(crate) fn context_of(entry: &Entry) -> Result<Vec<u8>, protobuf::ProtobufError> {
    use protobuf::Message as _;
    let data = entry.get_data();
    Ok(match entry.get_entry_type() {
        EntryType::EntryConfChange => ConfChange::parse_from_bytes(data)?.get_context().to_vec(),
        _ => ConfChangeV2::parse_from_bytes(data)?.get_context().to_vec(),
    })
}

fn position_of(snapshot: &Snapshot) -> LogPosition {
    let meta = snapshot.get_metadata();
    LogPosition {
        index: meta.index,
        term: meta.term,
    }
}

/// Mixes the bits of `value` with the output function of `SplitMix64` (Steele, Lea and Flood, 2014).
pub(crate) fn splitmix64(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
