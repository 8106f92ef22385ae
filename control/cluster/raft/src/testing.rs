//! Shared test helpers: temporary directories, sample transactions, and a group of replicas connected by an in-memory
//! message queue.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mesh_core::store::{Expect, Object, Store, Transaction, Write};
use mesh_model::id::NodeId;
use mesh_model::object::{Node as NodeObject, NodeState, NodeStatus};
use mesh_model::time::Timestamp;
use mesh_model::version::ClusterVersion;
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use crate::RaftConfig;
use crate::disk::{MemoryDisk, PersistentState};
use crate::members::{ChangeOutcome, ChangeRejected, MemberChange};
use crate::proposal::{self, ProposalId};
use crate::raft_node::{Input, StepError};
use crate::replica::{
    Driver, EffectSink, Effects, FlushError, Outcome, ReadId, Replica, ReplicaConfig, bootstrap_state,
};

/// A temporary directory, created on tmpfs if `/dev/shm` exists. Using tmpfs avoids slow fsync calls, which can outlast
/// a Raft election on a busy disk.
pub(crate) struct TempDir(PathBuf);

impl TempDir {
    pub fn new(name: &str) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let memory = Path::new("/dev/shm");
        let parent = if memory.is_dir() {
            memory.to_owned()
        } else {
            std::env::temp_dir()
        };
        let path = parent.join(format!("mesh-raft-{}-{number}-{name}", std::process::id()));
        std::fs::create_dir_all(&path).expect("temporary directory should be created");
        Self(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn file(&self) -> PathBuf {
        self.0.join("raft.redb")
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Sets the Raft tick interval to 10 ms, so that heartbeats and retries are fast, but keeps the default election
/// timeout of 500 ms. With a shorter timeout, a busy machine causes elections that the test does not expect.
pub(crate) fn tick_fast(config: &mut RaftConfig) {
    config.tick = Duration::from_millis(10);
    config.replica.raft.election_ticks = 50;
}

/// Returns a transaction that creates the node with ID `number`. It conflicts if that node already exists.
pub(crate) fn put(number: u128) -> Transaction {
    let addr = std::net::Ipv4Addr::new(192, 0, 2, 1).into();
    let node = NodeObject {
        id: NodeId::from_bits(number),
        meta: mesh_model::object::Meta::default(),
        spec: mesh_model::spec::NodeSpec::default(),
        description: mesh_model::object::NodeDescription::default(),
        status: NodeStatus {
            is_data_path_unproven: false,
            assigned_number: None,
            nat_addr: None,
            silence: mesh_model::object::Silence::default(),
            awaits_adoption: false,
            state: NodeState::Unknown,
            message: String::new(),
            addr,
            data_path_addr: addr,
            replace_at: None,
        },
        issuer: [0; 32],
        manager: None,
    };
    let object = Object::Node(Arc::new(node));
    Transaction {
        at: Timestamp(1),
        writes: vec![Write::Put {
            object,
            expect: Expect::New,
        }],
    }
}

/// Returns whether the store contains the node created by `put(number)`.
pub(crate) fn has(store: &Store, number: u128) -> bool {
    store.node(NodeId::from_bits(number)).is_some()
}

/// Returns the initial persistent state of `node` in a new group with the given voters and an empty store.
pub(crate) fn initial_test_state(node: u64, voters: &[u64]) -> PersistentState {
    bootstrap_state(node, voters, &Store::default())
}

/// An [`EffectSink`] that records the messages and effects of one replica.
#[derive(Default)]
pub(crate) struct Seen {
    pub messages: Vec<Message>,
    pub outcomes: Vec<(ProposalId, Outcome)>,
    pub reads: Vec<ReadId>,
    pub applied: Vec<(u64, bool)>,
    pub changes: Vec<(ProposalId, ChangeOutcome)>,
}

impl EffectSink for Seen {
    fn send(&mut self, messages: Vec<Message>) {
        self.messages.extend(messages);
    }

    fn handle(&mut self, _replica: &Replica, effects: Effects) {
        self.applied.extend(
            effects
                .committed
                .iter()
                .map(|entry| (entry.index, entry.replaced)),
        );
        self.outcomes.extend(effects.outcomes);
        self.reads.extend(effects.reads);
        self.changes.extend(effects.changes);
    }
}

/// A replica with its in-memory disk and its recorded output.
pub(crate) struct Member {
    pub driver: Driver,
    pub disk: MemoryDisk,
    pub seen: Seen,
}

impl Member {
    pub fn flush(&mut self) -> Result<(), FlushError> {
        self.driver.flush(&mut self.disk, &mut self.seen)
    }

    pub fn replica(&self) -> &Replica {
        self.driver.replica()
    }
}

/// A group of replicas connected by a simulated network.
pub(crate) struct Group {
    pub members: BTreeMap<u64, Member>,
    pub settings: ReplicaConfig,
    /// Members that are partitioned from all others. Messages to and from them are dropped.
    pub isolated: BTreeSet<u64>,
    /// Members with high latency. Messages to and from them are delivered after all others.
    pub far: BTreeSet<u64>,
    /// Message types that the network drops.
    pub lost: Vec<MessageType>,
    /// Errors from replicas that rejected a message.
    pub refused: Vec<StepError>,
    /// A record of all Raft messages that have been delivered between the group's members.
    pub trace: Vec<String>,
    queue: VecDeque<Message>,
    proposals: u128,
}

impl Group {
    pub fn new(voters: &[u64], settings: ReplicaConfig) -> Self {
        let mut group = Self {
            members: BTreeMap::new(),
            settings,
            isolated: BTreeSet::new(),
            far: BTreeSet::new(),
            lost: Vec::new(),
            refused: Vec::new(),
            trace: Vec::new(),
            queue: VecDeque::new(),
            proposals: 0,
        };
        for id in voters {
            group.start(initial_test_state(*id, voters));
        }
        group.deliver();
        group
    }

    pub fn start(&mut self, saved: PersistentState) {
        let disk = MemoryDisk::create(saved.clone());
        let id = saved.raft_id;
        let driver = Driver::new(Replica::new(saved, self.settings).expect("disk should be healthy"));
        self.members.insert(
            id,
            Member {
                driver,
                disk,
                seen: Seen::default(),
            },
        );
    }

    /// Crashes a member, losing its unsynced writes, and restarts it.
    pub fn restart(&mut self, id: u64) {
        let mut member = self.members.remove(&id).expect("member should exist");
        self.settings.seed += 1;
        self.start(member.disk.crash());
        self.deliver();
    }

    pub fn member(&mut self, id: u64) -> &mut Member {
        self.members.get_mut(&id).expect("member should exist")
    }

    /// Delivers messages until the queue is empty.
    pub fn deliver(&mut self) {
        self.deliver_some(usize::MAX);
    }

    /// Delivers up to `count` queued messages. Before each message, every member writes its pending state to disk and
    /// queues its outgoing messages.
    pub fn deliver_some(&mut self, count: usize) {
        for _ in 0..count {
            for member in self.members.values_mut() {
                member.flush().expect("disk should be healthy");
                self.queue.extend(member.seen.messages.drain(..));
            }
            let is_near =
                |message: &Message| !self.far.contains(&message.to) && !self.far.contains(&message.from);
            let next = self.queue.iter().position(is_near).unwrap_or(0);
            let Some(message) = self.queue.remove(next) else {
                return;
            };
            let cut = self.isolated.contains(&message.to) || self.isolated.contains(&message.from);
            if cut || self.lost.contains(&message.get_msg_type()) {
                continue;
            }
            self.trace.push(format!("{message:?}"));
            let to = message.to;
            if let Some(member) = self.members.get_mut(&to) {
                let taken = member
                    .driver
                    .replica_mut()
                    .step(Input::Message(Box::new(message)));
                assert!(!matches!(taken, Err(StepError::AwaitsAdvance)));
                self.refused.extend(taken.err());
            }
        }
    }

    pub fn tick(&mut self, ticks: usize) {
        for _ in 0..ticks {
            for member in self.members.values_mut() {
                member
                    .driver
                    .replica_mut()
                    .step(Input::Tick)
                    .expect("tick should be accepted");
            }
            self.deliver();
        }
    }

    /// Ticks until a member that is not isolated is the leader, and returns its ID.
    pub fn elect(&mut self) -> u64 {
        for _ in 0..200 {
            self.tick(1);
            let leads = |(id, member): (&u64, &Member)| {
                (!self.isolated.contains(id) && member.replica().is_leader()).then_some(*id)
            };
            if let Some(leader) = self.members.iter().find_map(leads) {
                return leader;
            }
        }
        panic!("no leader within 200 ticks");
    }

    /// Proposes a transaction on member `at` without delivering any messages.
    pub fn propose(&mut self, at: u64, transaction: &Transaction) -> Result<ProposalId, StepError> {
        self.proposals += 1;
        let id = ProposalId(self.proposals);
        let entry = proposal::encode(id, transaction, ClusterVersion::MAX).expect("encoding should succeed");
        self.member(at)
            .driver
            .replica_mut()
            .propose(id, entry)
            .map(|()| id)
    }

    /// Proposes a transaction on member `at` and asserts that it commits.
    pub fn commit(&mut self, at: u64, transaction: &Transaction) {
        let id = self
            .propose(at, transaction)
            .expect("the leader should accept the proposal");
        self.deliver();
        let outcome = self.outcome(at, id);
        assert!(matches!(outcome, Some(Outcome::Committed(_))), "{outcome:?}");
    }

    /// Proposes a membership change on member `at` without delivering any messages.
    pub fn change(
        &mut self,
        at: u64,
        change: MemberChange,
        force: bool,
    ) -> Result<ProposalId, ChangeRejected> {
        self.proposals += 1;
        let id = ProposalId(self.proposals);
        self.member(at)
            .driver
            .replica_mut()
            .change(id, change, force)
            .map(|()| id)
    }

    /// Proposes a membership change on member `at` and asserts that it completes.
    pub fn commit_change(&mut self, at: u64, change: MemberChange) {
        let id = self
            .change(at, change, false)
            .expect("the leader should accept the proposal");
        self.deliver();
        // Advance time so that the change completes. Raft sends the log entry that ends the joint configuration only
        // with the next heartbeat.
        self.tick(5);
        assert!(
            self.member(at)
                .seen
                .changes
                .contains(&(id, ChangeOutcome::Applied)),
            "{change:?}"
        );
    }

    pub fn outcome(&mut self, at: u64, id: ProposalId) -> Option<Outcome> {
        let outcomes = &self.member(at).seen.outcomes;
        outcomes
            .iter()
            .find(|(found, _)| *found == id)
            .map(|(_, outcome)| outcome.clone())
    }

    pub fn role(&self, id: u64) -> StateRole {
        self.members[&id].replica().status().role
    }

    /// Asserts that all members have applied the same entries and have identical stores.
    pub fn assert_equal(&self) {
        let mut states = self
            .members
            .values()
            .map(|member| (member.replica().applied(), member.replica().store().digest()));
        let first = states.next().expect("member should exist");
        assert!(states.all(|state| state == first));
    }
}
