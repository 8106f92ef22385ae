//! A simulated manager. It has a Raft replica and a disk that survives crashes. While elected, it also runs the
//! `Leader` state machine of `mesh_core`.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::leader::Leader;
use mesh_core::store::{History, Store};
use mesh_model::assignment::AssignmentDigest;
use mesh_model::id::{NodeId, SessionId};
use mesh_model::object::NodeDescription;
use mesh_model::time::{ClockReading, SteadyClock, Timestamp};
use mesh_raft::proposal::ProposalId;
use mesh_raft::raft_node::RaftParameters;
use mesh_raft::replica::{
    CompactionPolicy, Driver, EffectSink, Effects, FlushError, InjectedBug, ReadId, Replica, ReplicaConfig,
    ReplicaError,
};
use raft::eraftpb::Message;

use crate::client::Op;
use crate::disk::{DiskFault, SimDisk};
use crate::plan::SECOND;

/// The component that submitted a Raft proposal and is waiting for the outcome.
#[derive(Debug, Clone, PartialEq)]
pub enum Proposer {
    Leader,
    /// A `Leader` state machine that was replaced after a clock step.
    FormerLeader,
    Client(Op),
}

/// A manager's host, which outlives crashes of its process.
pub struct Manager {
    pub id: u64,
    /// Incremented by each crash, so that events scheduled before the crash are ignored.
    pub incarnation: u64,
    pub process: Option<Process>,
    pub disk: SimDisk,
    /// Offset of the host's clock from virtual time, in nanoseconds.
    pub skew: u64,
    /// Additional offset of the host's wall clock after a clock step, in nanoseconds.
    pub clock_step: i64,
    /// Interval between Raft ticks in nanoseconds. It varies between hosts to simulate clock drift.
    pub tick: u64,
    /// Clock drift of the host, in parts per 10,000. The host's clock runs this much faster than virtual time.
    pub drift: u64,
    pub frozen_until: u64,
    /// Whether Raft messages that arrive while the manager's process is frozen are dropped. Otherwise they are
    /// delivered after it resumes.
    pub drops_when_frozen: bool,
    /// Whether the messages in which this manager sends log entries are lost. Its Raft heartbeats still arrive.
    pub loses_entries: bool,
    /// The deliberate bug to enable in the Raft replica, if any.
    pub bug: Option<InjectedBug>,
}

/// The in-memory state of a running manager, which a crash destroys.
pub struct Process {
    pub driver: Driver,
    /// The recent changes to the store. They are passed to the `Leader` state machine if this manager is elected.
    pub history: History,
    pub leading: Option<Leading>,
    pub flush_is_due: bool,
    /// Whether the last write has found the disk full, failed or hung.
    pub is_disk_blocked: bool,
    /// The time at which the manager notices that its disk has failed or hangs, once a write has run into that fault.
    pub alarm_at: Option<u64>,
    pub proposers: BTreeMap<ProposalId, Proposer>,
    /// Pending linearizable reads. Each value is the highest log index that had been acknowledged as committed when the
    /// read began. The read must see at least that index.
    pub reads: BTreeMap<ReadId, u64>,
    /// Agents' pending requests to open a session. Each waits for a quorum to confirm that this manager is still the
    /// leader.
    pub opening: BTreeMap<ReadId, Opening>,
}

/// An agent's pending request to open a session.
pub struct Opening {
    pub agent: usize,
    pub session: SessionId,
    pub description: Box<NodeDescription>,
    pub held: Option<AssignmentDigest>,
}

/// The state of one term of leadership.
pub struct Leading {
    pub leader: Leader,
    pub term: u64,
    pub clock: SteadyClock,
    pub wake_at: Option<Timestamp>,
    pub sessions: BTreeMap<SessionId, Session>,
    /// The store as it was when this manager became the leader.
    pub first: Store,
}

/// The leader's end of a session with a node's agent.
#[derive(Debug, Clone, Copy)]
pub struct Session {
    pub agent: usize,
    pub node: NodeId,
    /// Virtual time at which the agent receives the most recently sent message. Messages arrive in order, as on a TCP
    /// stream.
    pub last_arrival: u64,
    /// Whether a message to the agent was lost. Later messages to the agent on this session are dropped too.
    pub broken: bool,
}

/// The output that a replica produces when its pending state is written to disk. It contains the Raft messages to send,
/// and effects such as completed reads and membership changes.
#[derive(Default)]
pub struct FlushOutput {
    pub messages: Vec<Message>,
    /// The batches of effects that the replica produced. Each batch is paired with the Raft log index that the replica
    /// had applied at that time.
    pub effects: Vec<(u64, Effects)>,
}

impl EffectSink for FlushOutput {
    fn send(&mut self, messages: Vec<Message>) {
        self.messages.extend(messages);
    }

    fn handle(&mut self, replica: &Replica, effects: Effects) {
        self.effects.push((replica.applied().index, effects));
    }
}

impl Manager {
    /// Starts the manager from its disk. `seed` seeds the replica's random numbers for this start.
    pub fn boot(&mut self, seed: u64) -> Result<(), ReplicaError> {
        let settings = ReplicaConfig {
            raft: RaftParameters::default(),
            compaction: CompactionPolicy::default(),
            seed,
        };
        let mut replica = Replica::new(self.disk.crash(), settings)?;
        if let Some(injected) = self.bug {
            replica.inject(injected);
        }
        self.process = Some(Process {
            history: History::new(replica.store()),
            driver: Driver::new(replica),
            leading: None,
            flush_is_due: false,
            is_disk_blocked: false,
            alarm_at: None,
            proposers: BTreeMap::new(),
            reads: BTreeMap::new(),
            opening: BTreeMap::new(),
        });
        Ok(())
    }

    /// Simulates a power failure.
    pub fn crash(&mut self) {
        self.incarnation += 1;
        self.process = None;
    }

    /// Converts the simulation's virtual time `world` to the time that this manager's wall clock shows, including
    /// skew, drift and clock steps.
    pub fn now(&self, world: u64) -> Timestamp {
        self.clocks(world).wall
    }

    /// Reads this manager's wall clock and monotonic clock at the virtual time `world`.
    pub fn clocks(&self, world: u64) -> ClockReading {
        let elapsed = world + world / 10_000 * self.drift;
        let wall = Timestamp((elapsed + self.skew).saturating_add_signed(self.clock_step));
        ClockReading {
            wall,
            monotonic: Duration::from_nanos(elapsed),
        }
    }

    pub fn replica(&self) -> Option<&Replica> {
        self.process.as_ref().map(|process| process.driver.replica())
    }

    /// Returns whether the manager knows at the virtual time `world` that it cannot write.
    pub fn has_alarm(&self, world: u64) -> bool {
        let alarm_at = self.process.as_ref().and_then(|process| process.alarm_at);
        alarm_at.is_some_and(|at| at <= world)
    }

    pub fn is_only_voter(&self) -> bool {
        self.replica()
            .is_some_and(|it| it.members().is_only_voter(self.id))
    }

    /// Writes the replica's pending state to disk. If an earlier write was blocked, first tries to recover from that
    /// error.
    pub fn flush(&mut self, world: u64) -> (FlushOutput, Result<(), FlushError>) {
        // These are the longest times that Raft's watchdog takes to detect a stall.
        let stall_timeout = if self.is_only_voter() {
            10 * SECOND
        } else {
            2 * SECOND
        };
        let mut flushed = FlushOutput::default();
        let Some(process) = &mut self.process else {
            return (flushed, Ok(()));
        };
        process.flush_is_due = false;
        let recovered = if process.is_disk_blocked {
            mesh_raft::disk::Disk::recover(&mut self.disk)
        } else {
            Ok(())
        };
        let result = match recovered {
            Ok(()) => process.driver.flush(&mut self.disk, &mut flushed),
            Err(error) => Err(error.into()),
        };
        let fault = self
            .disk
            .fault
            .filter(|_| matches!(result, Err(FlushError::Disk(_))));
        if fault == Some(DiskFault::Fails) && process.alarm_at.is_none() {
            flushed
                .messages
                .extend(process.driver.replica().node().resignation());
        }
        process.alarm_at = fault.map(|fault| {
            let delay = if fault == DiskFault::Hangs {
                stall_timeout
            } else {
                0
            };
            process.alarm_at.unwrap_or(world + delay)
        });
        process.is_disk_blocked =
            fault.is_some() || matches!(&result, Err(FlushError::Disk(error)) if error.is_full());
        (flushed, result)
    }
}
