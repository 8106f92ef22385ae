//! The event loop that drives [`mesh_core::leader::Leader`], a state machine that does no I/O.
//!
//! While this manager is the leader, the loop passes Raft commits, timer events and agent messages to the state
//! machine, and executes the actions that the state machine returns. Agent messages arrive through the [`Inbox`] from
//! [`crate::rpc_services::dispatcher`].

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Instant;

use futures_util::future::join_all;
use mesh_core::command::{Refusal, leave_cluster};
use mesh_core::leader::{Actions, Convergence, Event, Leader, SessionEnd, Source};
use mesh_core::store::{Store, Transaction};
use mesh_model::assignment::{AssignmentDigest, AssignmentUpdate};
use mesh_model::id::{NodeId, SessionId};
use mesh_model::object::NodeDescription;
use mesh_model::time::SteadyClock;
use mesh_process::essential;
use mesh_raft::{CommitStream, Committed, Raft, RaftRole, TransactError};
use mesh_rpc::clock::{self, now};
use mesh_rpc::entropy::SystemEntropy;
use mesh_rpc::envelope;
use mesh_rpc::proto::{Close, ManagerMessage, StatusesAcknowledged, manager_message};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::limits::{self, NODE_REPORTS, TASK_STATUSES};
use crate::rpc_services::dispatcher::Outbound;

mod history_follower;
mod inbox;
mod service_batch;

use self::history_follower::HistoryFollower;
pub use self::inbox::{Ended, Inbox, Queued};
use self::service_batch::ServiceBatch;

/// The contents of a `Hello` message. An agent sends this message to open a session or to update its current session.
#[derive(Debug)]
pub struct Opened {
    /// The ID of the authenticated node that sent the message.
    pub node: NodeId,
    pub session: SessionId,
    /// The node's description of itself.
    pub description: NodeDescription,
    /// The node's advertised address.
    pub addr: IpAddr,
    /// The node's address for overlay tunnel traffic.
    pub data_path_addr: IpAddr,
    /// The source address of the session's connection, or `None` if the connection may have passed a proxy.
    pub source: Option<Source>,
    /// Version and digest of the assignments (tasks and network state) that the agent still has from an earlier
    /// session.
    pub held: Option<AssignmentDigest>,
    /// The tasks that the node has been asked to run, if the message lists them.
    pub tasks: Option<Vec<mesh_model::assignment::HeldTask>>,
    /// The queue of messages to the agent. The value is `None` if the agent sent `Hello` again on an open session,
    /// because that session already has a queue.
    pub outbound: Option<Outbound>,
}

/// An input to the leader's event loop.
#[derive(Debug)]
pub enum Input {
    /// An agent sent `Hello`.
    Opened(Box<Opened>),
    /// A session has ended.
    Closed { node: NodeId, session: SessionId },
    /// An event that is passed unchanged to the `Leader` state machine, after all Raft commits that preceded it.
    Event(Event),
    /// The agent announced that its node is leaving the cluster.
    Leave { node: NodeId, session: SessionId },
}

/// Runs the event loop whenever this manager is the leader. Returns when Raft stops or `stop` is cancelled.
///
/// While the loop runs, `inbox` holds a sender for its input queue. The loop uses the `convergence` channel to publish
/// which store changes each node has applied. See [`crate::manager::Parts`] for `has_booted`.
pub async fn run(
    raft: Raft,
    inbox: watch::Sender<Option<Inbox>>,
    convergence: watch::Sender<Convergence>,
    mut has_booted: bool,
    stop: CancellationToken,
) {
    let mut follower = HistoryFollower::new(raft.clone());
    while follower.follow(&mut has_booted, &stop).await {
        let mut role = raft.status();
        let raft_term = role.borrow().term;
        tracing::info!(term = raft_term, "this manager became the leader");
        let (term_inbox, inputs) = Inbox::new();
        let mut term = Term::begin(&raft, follower, &convergence);
        if std::mem::take(&mut has_booted) {
            term.leader.await_boot();
        }
        inbox.send_replace(Some(term_inbox));
        let lost = role.wait_for(|state| state.role != RaftRole::Leader);
        let in_sync = tokio::select! {
            () = stop.cancelled() => true,
            _ = lost => {
                tracing::info!("this manager lost leadership");
                true
            }
            end = term.run(inputs) => end == TermEnd::ClockStepped,
        };
        follower = if in_sync {
            HistoryFollower::after_term(raft.clone(), term.changes, term.leader.history().clone())
        } else {
            HistoryFollower::new(raft.clone())
        };
        inbox.send_replace(None);
        convergence.send_replace(Convergence::default());
    }
}

/// The reason why the event loop must start again while this manager is still the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TermEnd {
    /// The loop missed a Raft commit, a snapshot replaced the store, or an input channel closed.
    OutOfSync,
    /// The system clock has jumped, so the timestamps that the event loop writes would no longer match it.
    ClockStepped,
}

/// The state of one term of leadership. Dropping it ends all sessions.
struct Term<'a> {
    raft: Raft,
    leader: Leader,
    /// Index of the last log entry that the `Leader` state machine has seen.
    seen: u64,
    changes: CommitStream,
    sessions: HashMap<SessionId, (NodeId, Outbound)>,
    batch: ServiceBatch,
    /// Sessions that were dropped because sending failed. The `Leader` state machine has not been notified of them yet.
    lost: Vec<(NodeId, SessionId)>,
    /// Channel for the results of Raft proposals. Each result is the log index of the committed entry, or `None` on
    /// failure.
    outcomes: (
        mpsc::UnboundedSender<Option<u64>>,
        mpsc::UnboundedReceiver<Option<u64>>,
    ),
    /// Publishes how far each node has applied the store's changes, for [`crate::convergence::ConvergenceWatch`].
    convergence: &'a watch::Sender<Convergence>,
    /// The clock that supplies the current time to the `Leader` state machine.
    clock: SteadyClock,
}

impl<'a> Term<'a> {
    fn begin(raft: &Raft, follower: HistoryFollower, convergence: &'a watch::Sender<Convergence>) -> Self {
        let changes = raft.commits();
        // `follower` has recorded the changes to the store from before this manager became the leader. Call
        // `raft.store()` before `follower.into_history()`, so that the recorded history includes every change in
        // `store`.
        let store = raft.store();
        let start = clock::read();
        let leader = Leader::new(&store, follower.into_history(), start.wall);
        convergence.send_replace(leader.convergence().clone());
        Self {
            leader,
            seen: store.index(),
            changes,
            sessions: HashMap::new(),
            batch: ServiceBatch::new(Instant::now()),
            lost: Vec::new(),
            outcomes: mpsc::unbounded_channel(),
            convergence,
            clock: SteadyClock::new(start),
            raft: raft.clone(),
        }
    }

    /// Runs the leader's event loop until its state must be rebuilt from the store.
    async fn run(&mut self, mut inputs: mpsc::Receiver<Queued>) -> TermEnd {
        self.step(Event::Wake);
        loop {
            let reading = clock::read();
            if self.clock.has_wall_clock_stepped(reading) {
                tracing::warn!("the system clock has stepped; restarting the leader's timers");
                return TermEnd::ClockStepped;
            }
            let now = self.clock.now(reading);
            let wait = self.leader.next_stall_check(now).since(now);
            let wait = wait.min(self.batch.wait(Instant::now()));
            let input = tokio::select! {
                biased;
                committed = self.changes.recv() => {
                    // An error means that the channel has lagged or closed, so this loop has missed Raft commits.
                    // Return, so that the caller rebuilds the leader's state from the current store.
                    if !committed.is_ok_and(|committed| self.committed(&committed)) {
                        return TermEnd::OutOfSync;
                    }
                    None
                }
                Some(index) = self.outcomes.1.recv() => Some(Input::Event(Event::ProposalDone { index })),
                queued = inputs.recv() => match queued {
                    Some(queued) => Some(queued.input),
                    None => return TermEnd::OutOfSync,
                },
                () = sleep(wait) => Some(Input::Event(Event::Wake)),
            };
            // Process the queued commits first, because the input may depend on them. For example, `Event::CaughtUp`
            // asserts that the state machine has received every commit up to a log index.
            if !self.drain_commits().await {
                return TermEnd::OutOfSync;
            }
            if let Some(input) = input {
                self.input(input);
            }
        }
    }

    /// Passes the changes of a committed Raft log entry to the `Leader` state machine. If a snapshot has replaced the
    /// whole store, passes nothing and returns `false`.
    fn committed(&mut self, committed: &Committed) -> bool {
        if committed.index > self.seen && !committed.replaced {
            self.seen = committed.index;
            self.step(Event::Committed {
                index: committed.index,
                changes: committed.changes.clone(),
            });
        }
        !committed.replaced
    }

    /// Passes the commits that are queued now to the `Leader` state machine. Returns `false` if commits were missed or
    /// a snapshot replaced the store.
    async fn drain_commits(&mut self) -> bool {
        for _ in 0..self.changes.len() {
            if !self
                .changes
                .recv()
                .await
                .is_ok_and(|committed| self.committed(&committed))
            {
                return false;
            }
        }
        true
    }

    fn input(&mut self, input: Input) {
        let event = match input {
            Input::Opened(opened) => match self.opened(*opened) {
                Some(event) => event,
                None => return,
            },
            Input::Event(event) => event,
            Input::Closed { node, session } => {
                self.sessions.remove(&session);
                Event::SessionClosed { node, session }
            }
            Input::Leave { node, session } => {
                self.sessions.remove(&session);
                essential::spawn("node departure", mark_node_left(self.raft.clone(), node));
                Event::SessionClosed { node, session }
            }
        };
        self.step(event);
    }

    /// Registers an agent's session and returns the `SessionOpened` event for it. Returns `None` if the agent has
    /// repeated its `Hello` message, but the session has already ended.
    fn opened(&mut self, opened: Opened) -> Option<Event> {
        let Opened {
            node,
            session,
            description,
            addr,
            data_path_addr,
            source,
            held,
            tasks,
            outbound,
        } = opened;
        self.sessions
            .extend(outbound.map(|outbound| (session, (node, outbound))));
        if let Some(tasks) = tasks.filter(|_| self.sessions.contains_key(&session)) {
            self.step(Event::TasksHeld { node, tasks });
        }
        let description = Box::new(description);
        let event = Event::SessionOpened {
            node,
            session,
            description,
            addr,
            data_path_addr,
            source,
            held,
        };
        self.sessions.contains_key(&session).then_some(event)
    }

    /// Passes `event` to the `Leader` state machine and executes the resulting actions. If sending to an agent fails,
    /// the state machine is then notified that the agent's session has closed.
    fn step(&mut self, event: Event) {
        let mut next = Some(event);
        while let Some(event) = next {
            let actions = self
                .leader
                .step(event, self.clock.now(clock::read()), &mut SystemEntropy);
            self.execute(actions);
            next = self
                .lost
                .pop()
                .map(|(node, session)| Event::SessionClosed { node, session });
        }
        let reached = self.leader.convergence();
        self.convergence.send_if_modified(|known| {
            let changed = !known.is_same(reached);
            if changed {
                known.clone_from(reached);
            }
            changed
        });
    }

    fn execute(&mut self, actions: Actions) {
        // Ignore `wake_at`. The event loop sleeps until `Leader::next_stall_check`, which takes it into account.
        let Actions {
            propose,
            oversized,
            send,
            acknowledge,
            close,
            overdue,
            throttled,
            wake_at: _,
        } = actions;
        for node in throttled {
            limits::reached(TASK_STATUSES, node);
        }
        for object in oversized {
            tracing::error!(%object, "skipped a change that is too large for the Raft log");
        }
        for node in overdue {
            tracing::warn!(%node, "node did not confirm in time that it removed tasks from its load balancer; stopping \
                 those tasks anyway");
        }
        for (session, update) in send {
            for update in self.batch.push(session, update) {
                self.assign(session, &update);
            }
        }
        if self.batch.wait(Instant::now()).is_zero() {
            for (session, update) in self
                .batch
                .flush(Instant::now(), self.leader.store().services().count())
            {
                self.assign(session, &update);
            }
        }
        for (session, number) in acknowledge {
            self.send_to_agent(
                session,
                manager_message::Kind::Acknowledged(StatusesAcknowledged { number }),
            );
        }
        for (session, end) in close {
            let close = Close {
                reason: end.to_string(),
                same_manager: end == SessionEnd::Adopted,
            };
            self.send_to_agent(session, manager_message::Kind::Close(close));
            if let (Some((node, _)), SessionEnd::Description(Refusal::OverLimit { .. })) =
                (self.sessions.remove(&session), end)
            {
                limits::reached(NODE_REPORTS, node);
            }
        }
        self.propose(propose);
    }

    fn assign(&mut self, session: SessionId, update: &AssignmentUpdate) {
        self.send_to_agent(
            session,
            manager_message::Kind::Assignments(envelope::seal(update)),
        );
    }

    /// Queues a message for an agent. Drops the session if its queue is full or closed, so the agent has to open a new
    /// one.
    fn send_to_agent(&mut self, session: SessionId, kind: manager_message::Kind) {
        let Some((_, outbound)) = self.sessions.get(&session) else {
            return;
        };
        if outbound.send(ManagerMessage { kind: Some(kind) }).is_err() {
            self.drop_session(session);
        }
    }

    fn drop_session(&mut self, session: SessionId) {
        self.lost
            .extend(self.sessions.remove(&session).map(|(node, _)| (node, session)));
    }

    /// Proposes the transactions in order in a background task, which sends each result to `outcomes`.
    fn propose(&self, batch: Vec<Transaction>) {
        if batch.is_empty() {
            return;
        }
        let (raft, outcomes) = (self.raft.clone(), self.outcomes.0.clone());
        essential::spawn("leader proposal", async move {
            let done = join_all(batch.into_iter().map(|transaction| raft.propose(transaction))).await;
            for outcome in done {
                let index = outcome.map(|committed| committed.index).map_err(|error| {
                    tracing::debug!(%error, "leader's proposal failed");
                });
                // Ignore a send error: the receiver is dropped when this manager's term as leader ends.
                let _ = outcomes.send(index.ok());
            }
        });
    }
}

/// Records in the store that a node has left, so that its tasks are replaced immediately. If the write fails, the tasks
/// are replaced later, after the node's heartbeats time out.
async fn mark_node_left(raft: Raft, id: NodeId) {
    // Call `leave_cluster` with `force` set to skip its quorum check. The node leaves even if the remaining managers
    // lose their quorum.
    let left =
        |store: &Store| Ok::<_, Infallible>(leave_cluster(store, id, true, &BTreeSet::new(), now()).ok());
    match raft.transact(left).await {
        Ok(()) | Err(TransactError::Conflict(_)) => {}
        Err(error) => tracing::warn!(node = %id, %error, "failed to record that a node left the cluster"),
    }
}

/// Returns the `address:port` of each manager in the store.
pub fn managers(store: &Store) -> Vec<String> {
    store
        .nodes()
        .filter_map(|node| node.manager.as_ref())
        .map(|manager| manager.addr.to_string())
        .collect()
}
