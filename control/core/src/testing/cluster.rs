//! A simulated cluster without Raft. The leader's proposals are applied in order after a short delay.

mod nodes;
mod requests;
mod volumes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mesh_model::assignment::AssignmentUpdate;
use mesh_model::id::{Entropy, NodeId, ServiceId, SessionId, TaskId};
use mesh_model::object::{Node, Task, TaskState};
use mesh_model::time::Timestamp;

use super::{FakeAgent, Seeded, init_request, join_request};
use crate::command::refusal::Refusal;
use crate::command::{self, InitCluster, JoinNode};
use crate::leader::{Actions, Event, Leader};
use crate::store::{Change, Conflict, History, Store, Transaction};

/// Time that an agent takes to apply new assignments to its dataplane.
const APPLY_DELAY: Duration = Duration::from_millis(2);
/// Time that a proposal takes to commit.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
/// Interval, in heartbeats, at which an agent sends the leader a digest (hash) of its assignments.
const HEARTBEATS_PER_DIGEST: u64 = 8;
/// Time that an agent takes to open a new session after losing one.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// A simulated cluster with one real [`Leader`] and many [`FakeAgent`]s, running on virtual time.
///
/// # Example
///
/// ```
/// use std::time::Duration;
///
/// use mesh_core::testing::{VirtualCluster, service_spec};
///
/// let mut cluster = VirtualCluster::new(3, 1);
/// let web = cluster.create_service(service_spec("web", 5)).unwrap();
/// cluster.run_for(Duration::from_secs(2));
/// assert_eq!(cluster.running(web), 5);
/// ```
#[derive(Debug)]
pub struct VirtualCluster {
    /// The committed state.
    pub store: Store,
    /// The current virtual time.
    pub now: Timestamp,
    /// The seeded source of IDs and other random choices.
    pub entropy: Seeded,
    /// Number of transactions that were submitted to the store, whether they succeeded or conflicted.
    pub applied: u64,
    /// Number of the leader's transactions that conflicted.
    pub conflicts: u64,
    /// Percentage of proposals that are reported to the leader as failed. Half of them are applied anyway, like a
    /// proposal that commits after its timeout.
    pub loss: u64,
    /// Tasks that were stopped too early, each paired with a node that was still sending new connections to the task.
    ///
    /// Only graceful shutdowns are recorded. A node is ignored if the test has disconnected it or has frozen its
    /// dataplane.
    pub cut: Vec<(TaskId, NodeId)>,
    /// Nodes that missed the deadline for removing a stopping task from their load balancers. The leader gave up
    /// waiting for these nodes.
    pub overdue: Vec<NodeId>,
    /// Whether the steps of volume moves complete by themselves. Otherwise, a test calls [`Self::end_move_step`].
    pub moves_volumes: bool,
    /// Counts of the messages exchanged with agents.
    pub sent: Sent,
    /// Number of task lookups and scheduler filter runs that the leader has performed. See [`super::WORK`].
    #[cfg(test)]
    pub(crate) leader_work: u64,
    /// The recent changes to the store, as a Raft follower would record them.
    history: History,
    leader: Leader,
    wake_at: Option<Timestamp>,
    /// The time of the next calls from the leader to the nodes' disks.
    volume_calls_at: Option<Timestamp>,
    log: VecDeque<(Timestamp, Transaction)>,
    nodes: BTreeMap<NodeId, VirtualNode>,
    sessions: BTreeMap<SessionId, NodeId>,
    /// The simulation's event queue: the time of each node's next event, earliest first.
    agenda: BTreeSet<(Timestamp, NodeId)>,
}

/// Counts of the messages exchanged between the leader and the agents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sent {
    /// Number of full assignment sets sent to agents.
    pub full: u64,
    /// Number of incremental assignment updates sent to agents.
    pub increments: u64,
    /// Number of task status reports sent by agents.
    pub reports: u64,
}

#[derive(Debug)]
struct VirtualNode {
    join: JoinNode,
    agent: FakeAgent,
    session: Option<SessionId>,
    /// Whether the node is cut off from the leader.
    silent: bool,
    /// Whether the node has stopped applying assignments to its dataplane.
    stuck: bool,
    /// The virtual time at which the node will apply its latest assignments to its dataplane, or `None` if nothing is
    /// scheduled.
    apply_at: Option<Timestamp>,
    beat_at: Timestamp,
    beats: u64,
    agenda: Option<Timestamp>,
}

impl VirtualCluster {
    /// Creates a cluster of `nodes` ready nodes, of which node 1 is the manager.
    pub fn new(nodes: u32, seed: u64) -> Self {
        Self::with(init_request(), nodes, seed)
    }

    /// Creates a cluster of `nodes` ready nodes from a custom init request.
    pub fn with(init: InitCluster, nodes: u32, seed: u64) -> Self {
        let (now, mut entropy, mut store) = (Timestamp(1_000_000_000), Seeded(seed), Store::default());
        let first = init.node.clone();
        let begin = command::init_cluster(&store, init, now, &mut entropy).expect("init");
        store.apply(1, &begin).expect("an empty store");
        let history = History::new(&store);
        let leader = Leader::new(&store, history.clone(), now);
        let (log, agenda) = (VecDeque::new(), BTreeSet::new());
        let mut cluster = Self {
            store,
            now,
            entropy,
            leader,
            log,
            agenda,
            applied: 1,
            conflicts: 0,
            loss: 0,
            cut: Vec::new(),
            overdue: Vec::new(),
            moves_volumes: false,
            volume_calls_at: None,
            sent: Sent::default(),
            #[cfg(test)]
            leader_work: 0,
            history,
            wake_at: Some(now),
            nodes: BTreeMap::new(),
            sessions: BTreeMap::new(),
        };
        cluster.add_agent(first);
        (2..=nodes).for_each(|number| drop(cluster.join(join_request(number))));
        cluster.run_for(Duration::from_millis(50));
        cluster
    }

    /// Adds a node, whose agent connects immediately. Fails if the join command rejects the request.
    pub fn join(&mut self, join: JoinNode) -> Result<NodeId, Refusal> {
        let id = join.id;
        let transaction = command::join_node(&self.store, join.clone(), self.now)?;
        self.commit(&transaction).expect("joined");
        self.add_agent(join);
        Ok(id)
    }

    fn add_agent(&mut self, join: JoinNode) {
        let id = join.id;
        let (agent, beat_at) = (FakeAgent::default(), self.now);
        let node = VirtualNode {
            join,
            agent,
            session: None,
            silent: false,
            stuck: false,
            apply_at: None,
            beat_at,
            beats: 0,
            agenda: None,
        };
        self.nodes.insert(id, node);
        self.reschedule(id);
    }

    /// Applies a user's transaction immediately and notifies the leader. Fails on a conflict.
    pub fn commit(&mut self, transaction: &Transaction) -> Result<(), Conflict> {
        let (index, changes) = self.apply(transaction)?;
        self.step(Event::Committed { index, changes });
        Ok(())
    }

    fn apply(&mut self, transaction: &Transaction) -> Result<(u64, Vec<Change>), Conflict> {
        let index = self.applied + 1;
        self.applied = index;
        let changes = self.store.apply(index, transaction)?;
        self.history.replay(index, &changes);
        self.plan_volume_calls(&changes);
        Ok((index, changes))
    }

    /// Replaces the leader with a new one that starts from the committed state. Sessions and uncommitted proposals are
    /// lost.
    pub fn new_leader(&mut self) {
        self.new_leader_with(self.history.clone());
    }

    /// Replaces the leader with one whose machine has just booted.
    pub fn boot_leader(&mut self) {
        self.new_leader();
        self.leader.await_boot();
    }

    /// Sets the virtual time to `now` and replaces the leader. The agents share this clock, so do not set it back while
    /// a task is starting or stopping.
    pub fn new_leader_at(&mut self, now: Timestamp) {
        self.now = now;
        self.new_leader();
    }

    /// Replaces the leader with a new one. `history` holds the recent store changes that the new leader knows about.
    /// Sessions and uncommitted proposals are lost.
    pub fn new_leader_with(&mut self, history: History) {
        self.log.clear();
        self.leader = Leader::new(&self.store, history, self.now);
        self.wake_at = Some(self.now);
        let nodes: Vec<_> = self.nodes.keys().copied().collect();
        for node in nodes {
            self.disconnect(node);
        }
    }

    /// Returns the service's live tasks, sorted by slot. A task is live if its desired state is `Running` or an earlier
    /// state.
    pub fn live(&self, service: ServiceId) -> Vec<Task> {
        let live = |task: &&std::sync::Arc<Task>| task.should_run();
        self.store
            .service_tasks(service)
            .filter(live)
            .map(|task| Task::clone(task))
            .collect()
    }

    /// Returns the number of the service's tasks that are running and not being stopped.
    pub fn running(&self, service: ServiceId) -> usize {
        self.live(service)
            .iter()
            .filter(|task| task.status.state == TaskState::Running)
            .count()
    }

    /// Returns the stored node. Panics if it does not exist.
    pub fn node(&self, id: NodeId) -> &Node {
        self.store.node(id).expect("a node")
    }

    /// Returns the recent changes to the store, as a Raft follower would record them.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Returns the number of agents that have unreported or unacknowledged task statuses.
    pub fn agents_with_pending_reports(&self) -> usize {
        self.nodes
            .values()
            .filter(|node| node.agent.has_pending_reports())
            .count()
    }

    /// Runs the simulation for `span` of virtual time.
    pub fn run_for(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some(at) = self.next_at().filter(|at| *at <= end) {
            self.turn(at);
        }
        self.now = end;
    }

    /// Runs the simulation until `done` returns `true`, and returns the elapsed virtual time. Returns `None` if that
    /// takes longer than `limit`.
    pub fn run_until(&mut self, limit: Duration, done: impl Fn(&Self) -> bool) -> Option<Duration> {
        let start = self.now;
        while !done(self) {
            let at = self.next_at().filter(|at| *at <= start + limit)?;
            self.turn(at);
        }
        Some(self.now.since(start))
    }

    /// Panics if a connected agent's assignments differ from those that the leader computes for its node.
    pub fn check_assignments(&self) {
        for (id, node) in self.nodes.iter().filter(|(_, node)| node.session.is_some()) {
            let expected = self.leader.assignments(*id);
            assert_eq!(
                node.agent.set().networks,
                expected.networks,
                "networks of node {id}"
            );
            assert_eq!(
                node.agent.set().endpoints,
                expected.endpoints,
                "endpoints of node {id}"
            );
            assert_eq!(
                node.agent.set().services,
                expected.services,
                "services of node {id}"
            );
            assert_eq!(node.agent.set().peers, expected.peers, "peers of node {id}");
            assert_eq!(
                node.agent.set().managers,
                expected.managers,
                "managers as node {id} has them"
            );
            assert_eq!(
                node.agent.set().role_spec,
                expected.role_spec,
                "role_spec of node {id}"
            );
            assert_eq!(node.agent.set().digest(), expected.digest(), "tasks of node {id}");
        }
    }

    fn next_at(&self) -> Option<Timestamp> {
        let log = self.log.front().map(|(at, _)| *at);
        let agents = self.agenda.first().map(|(at, _)| *at);
        [self.wake_at, self.volume_calls_at, log, agents]
            .into_iter()
            .flatten()
            .min()
            .map(|at| at.max(self.now))
    }

    fn turn(&mut self, at: Timestamp) {
        self.now = at;
        if self.log.front().is_some_and(|(due, _)| *due <= at) {
            self.apply_next();
        } else if self.wake_at.is_some_and(|due| due <= at) {
            self.step(Event::Wake);
        } else if self.volume_calls_at.take_if(|due| *due <= at).is_some() {
            self.call_disks();
        } else if let Some((_, node)) = self.agenda.pop_first() {
            self.turn_node(node);
        }
    }

    fn apply_next(&mut self) {
        let Some((_, transaction)) = self.log.pop_front() else {
            return;
        };
        let roll = if self.loss == 0 { 100 } else { self.below(100) };
        let mut settled = None;
        if roll >= self.loss / 2 {
            match self.apply(&transaction) {
                Ok((index, changes)) => {
                    settled = (roll >= self.loss).then_some(index);
                    self.step(Event::Committed { index, changes });
                }
                Err(_) => self.conflicts += 1,
            }
        }
        self.step(Event::ProposalDone { index: settled });
    }

    fn step(&mut self, event: Event) {
        #[cfg(test)]
        super::WORK.set(0);
        let actions = self.leader.step(event, self.now, &mut self.entropy);
        #[cfg(test)]
        {
            self.leader_work += super::WORK.get();
        }
        let Actions {
            propose,
            oversized,
            send,
            acknowledge,
            close,
            overdue,
            throttled,
            wake_at,
        } = actions;
        assert!(
            throttled.is_empty(),
            "well-behaved agents stay within the rate limit"
        );
        assert_eq!(oversized, [], "every change fits into a log entry");
        self.wake_at = wake_at;
        self.overdue.extend(overdue);
        self.log.extend(
            propose
                .into_iter()
                .map(|transaction| (self.now + COMMIT_DELAY, transaction)),
        );
        for (session, _) in close {
            self.end_session(session);
        }
        for (session, update) in send {
            self.deliver(session, update);
        }
        for (session, number) in acknowledge {
            if let Some(id) = self.node_of(session) {
                self.acknowledge_reports(id, number);
            }
        }
    }

    /// Acknowledges the status reports of node `id` up to sequence number `number`. Asserts that the task states in
    /// those reports are committed, unless the node awaits adoption and will send them all again in a new session.
    fn acknowledge_reports(&mut self, id: NodeId, number: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let will_resend = self.store.node(id).is_some_and(|it| it.status.awaits_adoption);
        for (task, state) in node.agent.acknowledge_up_to(number) {
            let known = self
                .store
                .task(task)
                .filter(|task| task.node == Some(id))
                .map(|task| task.status.state);
            assert!(
                known.is_none_or(|known| known >= state || (will_resend && known < TaskState::Assigned)),
                "task {task} is {known:?} in the store, but {state} was acknowledged"
            );
        }
    }

    fn deliver(&mut self, session: SessionId, update: AssignmentUpdate) {
        let (now, Some(id)) = (self.now, self.node_of(session)) else {
            return;
        };
        let full = matches!(update, AssignmentUpdate::Full { .. });
        self.sent.full += u64::from(full);
        self.sent.increments += u64::from(!full);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.agent
                .receive(update, now)
                .expect("each increment starts at the agent's version");
            node.apply_at.get_or_insert(now + APPLY_DELAY);
            self.reschedule(id);
        }
    }

    fn end_session(&mut self, session: SessionId) {
        if let Some(id) = self.node_of(session) {
            self.disconnect(id);
        }
    }

    /// Returns the node whose current session is `session`.
    fn node_of(&self, session: SessionId) -> Option<NodeId> {
        let id = self.sessions.get(&session).copied();
        id.filter(|id| {
            self.nodes
                .get(id)
                .is_some_and(|node| node.session == Some(session))
        })
    }

    /// Returns a random number in `0..bound` from the cluster's seeded generator.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.entropy.below(bound)
    }
}
