//! A Raft node combined with its copy of the store, without any I/O.
//!
//! Both the thread behind [`crate::Raft`] and the simulation in `tests/sim` run a replica through a [`Driver`].

mod driver;
mod force_new_cluster;
mod initial_state;
#[cfg(any(test, feature = "testing"))]
mod injected_bugs;
mod member_change;
mod snapshot;
mod timing;

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_core::store::{Change, Conflict, Store};
use mesh_model::format::DecodeError;
use mesh_model::time::Timestamp;
use raft::eraftpb::{ConfState, Message, Snapshot};

use crate::disk::{PersistentState, WriteBatch};
use crate::members::{ChangeOutcome, Members, MetadataError};
use crate::position::LogPosition;
use crate::proposal::{self, ProposalDecodeError, ProposalId};
use crate::raft_node::{
    Input, PendingReady, RaftNode, RaftNodeError, RaftParameters, SoftState, StateMachine, StepError,
};
use member_change::PendingChange;
use snapshot::{decode_snapshot, encode_snapshot};
use timing::Timing;

pub use driver::{Driver, EffectSink, FlushError};
pub use force_new_cluster::{ForcedCluster, force_new_cluster};
#[cfg(any(test, feature = "testing"))]
pub use initial_state::bootstrap_state;
pub(crate) use initial_state::first_member_state;
pub use initial_state::joiner_state;
#[cfg(any(test, feature = "testing"))]
pub use injected_bugs::InjectedBug;

/// Thresholds for taking a snapshot and compacting the log. Once the cluster is initialised, the cluster's settings
/// override `snapshot_interval` and `entries_kept`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactionPolicy {
    /// Number of applied entries between snapshots.
    pub snapshot_interval: u64,
    /// Log size in bytes that triggers an early snapshot. If the last snapshot is larger than this value, the
    /// snapshot's size is used as the threshold instead. This keeps the cost of snapshots proportional to the amount of
    /// data written (Ongaro 2014, section 5.1.2).
    pub max_log_bytes: usize,
    /// Number of entries retained after a snapshot for slow followers. The retained entries are also limited to half of
    /// `max_log_bytes`.
    pub entries_kept: u64,
}

impl Default for CompactionPolicy {
    fn default() -> Self {
        Self {
            snapshot_interval: 10_000,
            max_log_bytes: 32 << 20,
            entries_kept: 500,
        }
    }
}

/// Configuration of a replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReplicaConfig {
    /// Raft timeouts and limits.
    pub raft: RaftParameters,
    /// Thresholds for snapshots and log compaction.
    pub compaction: CompactionPolicy,
    /// Seed for election timeouts and read IDs. It must differ each time the node starts.
    pub seed: u64,
}

/// A log entry that was applied to the store.
#[derive(Debug, Clone, PartialEq)]
pub struct Committed {
    /// Log index of the entry.
    pub index: u64,
    /// Timestamp of the entry's transaction, from the proposer's clock. It is zero if `replaced` is set.
    pub at: Timestamp,
    /// Changes that the entry made to the store's objects.
    pub changes: Vec<Change>,
    /// Whether a snapshot from the leader replaced the entire store. In that case the individual changes are unknown
    /// and `changes` is empty.
    pub replaced: bool,
}

/// The outcome of a proposal.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    /// The transaction was committed and applied.
    Committed(Arc<Committed>),
    /// The transaction conflicted with an earlier commit and changed nothing.
    Conflict(Conflict),
    /// A new leader overwrote the proposal's log entry, so the transaction will never be applied.
    Overwritten,
}

/// The identifier of a linearizable read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u128);

/// The results that a replica has produced and not yet handed to its driver: applied log entries and finished requests.
#[derive(Debug, Default)]
pub struct Effects {
    /// Entries applied to the store, in log order.
    pub committed: Vec<Arc<Committed>>,
    /// Outcomes of proposals made on this node.
    pub outcomes: Vec<(ProposalId, Outcome)>,
    /// Linearizable reads that can now be served from the store.
    pub reads: Vec<ReadId>,
    /// Outcomes of membership changes proposed on this node.
    pub changes: Vec<(ProposalId, ChangeOutcome)>,
}

/// A fatal replica error. Restarting does not fix it.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// A log entry cannot be decoded.
    #[error("cannot decode Raft log entry {index}: {source}")]
    Entry { index: u64, source: ProposalDecodeError },
    /// A snapshot cannot be decoded.
    #[error("cannot decode the Raft snapshot at index {index}: {source}")]
    Snapshot {
        /// Index of the last entry included in the snapshot.
        index: u64,
        source: DecodeError,
    },
    /// The Raft node has failed.
    #[error(transparent)]
    Node(#[from] RaftNodeError),
    /// The node never received any state from a leader.
    #[error("this manager has no cluster state because it never joined the Raft group")]
    NeverJoined,
    /// The membership metadata in a log entry or snapshot cannot be decoded.
    #[error("cannot decode the Raft membership at index {index}: {source}")]
    Members { index: u64, source: MetadataError },
}

/// A Raft node and its copy of the store.
pub struct Replica {
    node: RaftNode,
    state: State,
    config: ReplicaConfig,
    reads: u64,
    timing: Timing,
}

/// The replicated state machine (store and membership), plus the local requests that are waiting for entries to be
/// applied.
struct State {
    store: Store,
    members: Members,
    applied: LogPosition,
    /// The locally proposed membership change that is still in progress.
    change: Option<PendingChange>,
    /// Term and ID of each pending local proposal, by log index.
    proposed: BTreeMap<u64, (u64, ProposalId)>,
    /// Pending reads, keyed by the log index that must be applied before they can be served.
    pending_reads: BTreeMap<u64, Vec<ReadId>>,
    effects: Effects,
    /// Whether to simulate a bug for tests (`InjectedBug::UncheckedClaims`): a service is created even if its address
    /// is already allocated.
    #[cfg(any(test, feature = "testing"))]
    skips_claim_checks: bool,
}

impl Replica {
    /// Creates a replica from its persistent state, with the store initialized from the snapshot. The replica starts an
    /// election immediately if the snapshot lists it as the only voter.
    ///
    /// Fails if the snapshot cannot be decoded or the Raft parameters are invalid.
    pub fn new(saved: PersistentState, settings: ReplicaConfig) -> Result<Self, ReplicaError> {
        let (store, members) = decode_snapshot(&saved.snapshot)?;
        let meta = saved.snapshot.get_metadata();
        let applied = LogPosition {
            index: meta.index,
            term: meta.term,
        };
        let is_only_voter = meta.get_conf_state().get_voters() == [saved.raft_id];
        let mut node = RaftNode::new(saved, settings.raft, settings.seed)?;
        if is_only_voter {
            // This node is the only voter, so it can win an election immediately. Start one now. Ignore any error,
            // because the election timeout also starts an election.
            let _ = node.step(Input::Campaign);
        }
        Ok(Self {
            node,
            state: State::new(store, members, applied),
            config: settings,
            reads: 0,
            timing: Timing::default(),
        })
    }

    /// Passes an input to the Raft node. See [`RaftNode::step`]. The cluster's settings determine how fast ticks
    /// advance the node's timers.
    pub fn step(&mut self, input: Input) -> Result<(), StepError> {
        match input {
            Input::Tick => self.tick(),
            input => self.node.step(input).map(drop),
        }
    }

    /// Proposes `entry`, which must have been produced by [`proposal::encode`] with the same `id`. The result is
    /// reported later in [`Effects::outcomes`].
    ///
    /// Fails unless this node is the leader and has applied all entries from earlier terms.
    pub fn propose(&mut self, id: ProposalId, entry: Vec<u8>) -> Result<(), StepError> {
        if !self.is_leader() {
            return Err(StepError::NotLeader);
        }
        if let Some(at) = self.node.step(Input::Propose(entry))? {
            // Raft appended the new entry to the log at `at.index`. Report all pending proposals at that index or
            // higher as overwritten, because they were made in an earlier Raft term.
            let gone = self.state.proposed.split_off(&at.index);
            self.state
                .effects
                .outcomes
                .extend(gone.into_values().map(|(_, id)| (id, Outcome::Overwritten)));
            self.state.proposed.insert(at.index, (at.term, id));
        }
        Ok(())
    }

    /// Starts a linearizable read, whose ID appears in [`Effects::reads`] once it can be served. The request may be
    /// dropped silently, so the caller must retry after a timeout.
    pub fn read(&mut self) -> Result<ReadId, StepError> {
        self.reads += 1;
        let origin = u128::from(crate::raft_node::splitmix64(self.config.seed ^ self.node.id()));
        let id = ReadId(origin << 64 | u128::from(self.reads));
        self.node.step(Input::ReadIndex(id.0.to_le_bytes().to_vec()))?;
        Ok(id)
    }

    /// Returns whether this node is the leader and has applied all entries committed in earlier terms.
    pub fn is_leader(&self) -> bool {
        let status = self.node.status();
        status.role == raft::StateRole::Leader && self.state.applied.term == status.term
    }

    /// Returns the current role, term and leader.
    pub fn status(&self) -> SoftState {
        self.node.status()
    }

    /// Returns the Raft ID of this node.
    pub fn id(&self) -> u64 {
        self.node.id()
    }

    /// Returns the Raft configuration as of the last applied entry.
    pub fn conf_state(&self) -> ConfState {
        self.node.conf_state()
    }

    /// Returns the members and their addresses as of the last applied entry.
    pub fn members(&self) -> &Members {
        &self.state.members
    }

    pub fn node(&self) -> &RaftNode {
        &self.node
    }

    /// Returns the store as of the last applied entry.
    pub fn store(&self) -> &Store {
        &self.state.store
    }

    /// Returns the position of the last applied entry.
    pub fn applied(&self) -> LogPosition {
        self.state.applied
    }

    /// Returns the Raft state to write to disk at shutdown. See [`RaftNode::shutdown_write`].
    pub fn shutdown_write(&self) -> WriteBatch {
        self.node.shutdown_write()
    }

    fn advance(&mut self, pending: PendingReady) -> Result<(Vec<Message>, Effects), ReplicaError> {
        let completed = self.node.advance(pending, &mut self.state)?;
        for read in completed.reads {
            if let Ok(id) = <[u8; 16]>::try_from(read.request_ctx.as_slice()) {
                let id = ReadId(u128::from_le_bytes(id));
                self.state.pending_reads.entry(read.index).or_default().push(id);
            }
        }
        self.state.release_ready_reads();
        Ok((completed.messages, std::mem::take(&mut self.state.effects)))
    }

    /// Returns the compaction policy, with overrides from the cluster spec if the store has one.
    fn compaction(&self) -> CompactionPolicy {
        let own = self.config.compaction;
        self.state
            .store
            .cluster()
            .map_or(own, |cluster| CompactionPolicy {
                snapshot_interval: cluster.spec.snapshot_interval.max(1),
                entries_kept: cluster.spec.entries_kept,
                ..own
            })
    }

    fn checkpoint(&self) -> Result<Option<WriteBatch>, ReplicaError> {
        let CompactionPolicy {
            snapshot_interval,
            max_log_bytes,
            entries_kept,
        } = self.compaction();
        let applied = self.state.applied.index;
        let keep = || entries_kept.min(self.node.entries_within(applied, max_log_bytes / 2));
        let entries = applied - self.node.snapshot_position().index;
        let large =
            self.node.log_bytes() >= max_log_bytes.max(self.node.snapshot_bytes()) && entries > keep();
        let wanted = entries > 0 && self.node.wants_snapshot();
        if entries < snapshot_interval && !large && !wanted {
            return Ok(None);
        }
        let data = encode_snapshot(self.state.members.metadata(), &self.state.store);
        Ok(Some(self.node.checkpoint(self.state.applied, data, keep())?))
    }
}

impl State {
    fn new(store: Store, members: Members, applied: LogPosition) -> Self {
        Self {
            store,
            members,
            applied,
            change: None,
            proposed: BTreeMap::new(),
            pending_reads: BTreeMap::new(),
            effects: Effects::default(),
            #[cfg(any(test, feature = "testing"))]
            skips_claim_checks: false,
        }
    }

    fn release_ready_reads(&mut self) {
        let later = self.pending_reads.split_off(&(self.applied.index + 1));
        let ready = std::mem::replace(&mut self.pending_reads, later);
        self.effects.reads.extend(ready.into_values().flatten());
    }

    /// Compares a committed log entry with this node's own proposal for the same log index, and stops tracking that
    /// proposal. `at` is the entry's position, and `found` is the proposal ID stored in the entry.
    ///
    /// Returns the proposal's ID if the entry contains this node's proposal, and `None` otherwise. If a different entry
    /// took the proposal's index, the proposal is reported as overwritten.
    fn resolve_proposal(&mut self, at: LogPosition, found: Option<ProposalId>) -> Option<ProposalId> {
        let (term, id) = self.proposed.remove(&at.index)?;
        if term == at.term && found == Some(id) {
            return Some(id);
        }
        self.effects.outcomes.push((id, Outcome::Overwritten));
        None
    }
}

impl StateMachine for State {
    type Error = ReplicaError;

    fn install_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), ReplicaError> {
        (self.store, self.members) = decode_snapshot(snapshot)?;
        self.resolve_change_by_snapshot();
        let meta = snapshot.get_metadata();
        self.applied = LogPosition {
            index: meta.index,
            term: meta.term,
        };
        // Drop the pending proposals at or before the snapshot's index without reporting a result. The snapshot does
        // not show whether they were committed.
        self.proposed = self.proposed.split_off(&(meta.index + 1));
        let committed = Committed {
            index: meta.index,
            at: Timestamp::ZERO,
            changes: Vec::new(),
            replaced: true,
        };
        self.effects.committed.push(Arc::new(committed));
        Ok(())
    }

    fn apply(&mut self, at: LogPosition, data: &[u8]) -> Result<(), ReplicaError> {
        self.applied = at;
        self.resolve_change(at, None);
        if data.is_empty() {
            self.resolve_proposal(at, None);
            return Ok(());
        }
        let (id, transaction) = proposal::decode(data).map_err(|source| ReplicaError::Entry {
            index: at.index,
            source,
        })?;
        let result = self.store.apply(at.index, &transaction);
        #[cfg(any(test, feature = "testing"))]
        let result = match result {
            Err(conflict) if self.skips_claim_checks => {
                injected_bugs::apply_unchecked(&mut self.store, at.index, &transaction, conflict)
            }
            result => result,
        };
        let owner = self.resolve_proposal(at, Some(id));
        let outcome = match result {
            Ok(changes) => {
                let committed = Arc::new(Committed {
                    index: at.index,
                    at: transaction.at,
                    changes,
                    replaced: false,
                });
                self.effects.committed.push(Arc::clone(&committed));
                Outcome::Committed(committed)
            }
            Err(conflict) => Outcome::Conflict(conflict),
        };
        self.effects.outcomes.extend(owner.map(|id| (id, outcome)));
        Ok(())
    }

    fn apply_conf_change(
        &mut self,
        at: LogPosition,
        conf: &ConfState,
        context: &[u8],
    ) -> Result<(), ReplicaError> {
        self.applied = at;
        self.resolve_proposal(at, None);
        self.change_members(at, conf, context)
    }
}
