//! The shell around [`mesh_core::leader::Leader`]: for as long as this manager leads, hands it what happens
//! and does what it says.

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use mesh_core::assignment::{AssignmentDigest, AssignmentUpdate};
use mesh_core::command::leave_cluster;
use mesh_core::id::{NodeId, SessionId};
use mesh_core::leader::{Actions, Convergence, Event, Leader};
use mesh_core::object::NodeDescription;
use mesh_core::store::{Store, Transaction};
use mesh_core::time::Timestamp;
use mesh_raft::{CommitStream, Committed, Raft, RaftRole, TransactError};
use mesh_rpc::clock::now;
use mesh_rpc::entropy::SystemEntropy;
use mesh_rpc::envelope;
use mesh_rpc::proto::{Close, ManagerMessage, StatusesTaken, manager_message};
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::rpc_services::dispatcher::Outbound;

mod history_follower;
mod inbox;
mod service_batch;

use self::history_follower::HistoryFollower;
pub use self::inbox::{Ended, Inbox, Queued};
use self::service_batch::ServiceBatch;

/// A session that was opened.
#[derive(Debug)]
pub struct Opened {
    /// The node, from its certificate.
    pub node: NodeId,
    /// The new session.
    pub session: SessionId,
    /// What the node tells of itself.
    pub description: NodeDescription,
    /// Address it is reached at.
    pub addr: IpAddr,
    /// Address its tunnels end at.
    pub data_path_addr: IpAddr,
    /// What its agent has of an earlier session.
    pub held: Option<AssignmentDigest>,
    /// The way to it; `None` for a session that is open already.
    pub outbound: Option<Outbound>,
}

/// What agents say, and who waits for them.
#[derive(Debug)]
pub enum Input {
    /// A session was opened.
    Opened(Box<Opened>),
    /// A session is over.
    Closed {
        /// The node.
        node: NodeId,
        /// The session.
        session: SessionId,
    },
    /// What an agent says that the core takes as it is.
    Said(Event),
    /// Raft has told all its changes up to this log entry; those that changed nothing it does not tell.
    CaughtUp {
        /// The log entry.
        index: u64,
    },
    /// The node leaves the cluster.
    Leave {
        /// The node.
        node: NodeId,
        /// The session.
        session: SessionId,
    },
}

/// Leads whenever raft says so, until raft ends or `stop` says so. `inbox` holds the leader's inbox while
/// there is one; `convergence` tells how far the nodes have come meanwhile.
pub async fn run(
    raft: Raft,
    inbox: watch::Sender<Option<Inbox>>,
    convergence: watch::Sender<Convergence>,
    stop: CancellationToken,
) {
    let mut past = HistoryFollower::new(raft.clone());
    while past.follow(&stop).await {
        tracing::info!("this manager leads");
        let mut role = raft.status();
        let (way_in, inputs) = Inbox::new();
        let mut term = Term::begin(&raft, past, &convergence);
        inbox.send_replace(Some(way_in));
        let lost = role.wait_for(|state| state.role != RaftRole::Leader);
        let on_track = tokio::select! {
            () = stop.cancelled() => true,
            _ = lost => {
                tracing::info!("this manager leads no longer");
                true
            }
            () = term.run(inputs) => false,
        };
        past = if on_track {
            HistoryFollower::after_term(raft.clone(), term.changes, term.leader.history().clone())
        } else {
            HistoryFollower::new(raft.clone())
        };
        inbox.send_replace(None);
        convergence.send_replace(Convergence::default());
    }
}

/// One term of leadership; dropping it ends all sessions.
struct Term<'a> {
    raft: Raft,
    leader: Leader,
    /// Index of the last entry the leader knows.
    seen: u64,
    changes: CommitStream,
    sessions: HashMap<SessionId, (NodeId, Outbound)>,
    batch: ServiceBatch,
    /// Sessions that did not keep up, of which the core does not know yet that they are over.
    lost: Vec<(NodeId, SessionId)>,
    /// How proposals ended.
    outcomes: (mpsc::UnboundedSender<Option<u64>>, mpsc::UnboundedReceiver<Option<u64>>),
    /// How far the nodes have come, for those who wait for them.
    convergence: &'a watch::Sender<Convergence>,
    wake_at: Option<Timestamp>,
}

impl<'a> Term<'a> {
    fn begin(raft: &Raft, past: HistoryFollower, convergence: &'a watch::Sender<Convergence>) -> Self {
        let changes = raft.commits();
        // The past is asked after the store, so that it reaches up to it.
        let store = raft.store();
        let leader = Leader::new(&store, past.into_history(), now());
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
            wake_at: None,
            raft: raft.clone(),
        }
    }

    /// Runs until it has lost track of the store, or nothing can happen any more.
    async fn run(&mut self, mut inputs: mpsc::Receiver<Queued>) {
        self.step(Event::Wake);
        loop {
            let wait = self.wake_at.map_or(Duration::MAX, |at| at.since(now()));
            let wait = wait.min(self.batch.wait(Instant::now()));
            tokio::select! {
                biased;
                committed = self.changes.recv() => {
                    // Lagging or ended: a new term starts from the store as it is.
                    let Ok(committed) = committed else { return };
                    if !self.committed(&committed) {
                        return;
                    }
                }
                Some(index) = self.outcomes.1.recv() => self.step(Event::ProposalDone { index }),
                input = inputs.recv() => match input.map(|queued| queued.input) {
                    Some(Input::CaughtUp { index }) if !self.catch_up(index) => return,
                    Some(input) => self.input(input),
                    None => return,
                },
                () = sleep(wait) => {
                    self.wake_at = None;
                    self.step(Event::Wake);
                }
            }
        }
    }

    /// Takes in what an entry changed; false when it replaced the store whole.
    fn committed(&mut self, committed: &Committed) -> bool {
        if committed.index > self.seen && !committed.replaced {
            self.seen = committed.index;
            self.step(Event::Committed { index: committed.index, changes: committed.changes.clone() });
        }
        !committed.replaced
    }

    /// Takes in the changes that are told already, which are all up to `index`; false when it has lost track
    /// of the store.
    fn catch_up(&mut self, index: u64) -> bool {
        loop {
            match self.changes.try_recv() {
                Ok(committed) if self.committed(&committed) => {}
                Err(TryRecvError::Empty) => break,
                Ok(_) | Err(_) => return false,
            }
        }
        self.step(Event::CaughtUp { index });
        true
    }

    fn input(&mut self, input: Input) {
        let event = match input {
            Input::Opened(opened) => match self.opened(*opened) {
                Some(event) => event,
                None => return,
            },
            Input::CaughtUp { .. } => return,
            Input::Said(event) => event,
            Input::Closed { node, session } => {
                self.sessions.remove(&session);
                Event::SessionClosed { node, session }
            }
            Input::Leave { node, session } => {
                self.sessions.remove(&session);
                tokio::spawn(mark_left(self.raft.clone(), node));
                Event::SessionClosed { node, session }
            }
        };
        self.step(event);
    }

    /// What the core is told of a session; nothing when that was ended meanwhile.
    fn opened(&mut self, opened: Opened) -> Option<Event> {
        let Opened { node, session, description, addr, data_path_addr, held, outbound } = opened;
        self.sessions.extend(outbound.map(|outbound| (session, (node, outbound))));
        let description = Box::new(description);
        let event = Event::SessionOpened { node, session, description, addr, data_path_addr, held };
        Some(event).filter(|_| self.sessions.contains_key(&session))
    }

    /// Steps the core and does what it says, then tells it of the sessions that did not keep up with that.
    fn step(&mut self, event: Event) {
        let mut next = Some(event);
        while let Some(event) = next {
            let actions = self.leader.step(event, now(), &mut SystemEntropy);
            self.carry_out(actions);
            next = self.lost.pop().map(|(node, session)| Event::SessionClosed { node, session });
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

    fn carry_out(&mut self, actions: Actions) {
        let Actions { propose, left_out, send, acknowledge, close, overdue, wake_at } = actions;
        self.wake_at = wake_at;
        for object in left_out {
            tracing::error!(%object, "a change is too large for the log, and is not made");
        }
        for node in overdue {
            tracing::warn!(%node, "a node does not bring what it is told into its network; tasks leave without waiting for it");
        }
        for (session, update) in send {
            for update in self.batch.push(session, update) {
                self.assign(session, &update);
            }
        }
        if self.batch.wait(Instant::now()).is_zero() {
            for (session, update) in self.batch.flush(Instant::now(), self.leader.store().services().count())
            {
                self.assign(session, &update);
            }
        }
        for (session, number) in acknowledge {
            self.tell(session, manager_message::Kind::Taken(StatusesTaken { number }));
        }
        for (session, end) in close {
            self.tell(session, manager_message::Kind::Close(Close { reason: end.to_string() }));
            self.sessions.remove(&session);
        }
        self.propose(propose);
    }

    fn assign(&mut self, session: SessionId, update: &AssignmentUpdate) {
        match envelope::seal("an assignment update", update) {
            Ok(sealed) => self.tell(session, manager_message::Kind::Assignments(sealed)),
            Err(error) => {
                tracing::error!(%error, "a session is ended");
                self.lose(session);
            }
        }
    }

    /// Says something to an agent. One that does not keep up loses its session, and gets everything anew.
    fn tell(&mut self, session: SessionId, kind: manager_message::Kind) {
        let Some((_, outbound)) = self.sessions.get(&session) else { return };
        if outbound.send(ManagerMessage { kind: Some(kind) }).is_err() {
            self.lose(session);
        }
    }

    fn lose(&mut self, session: SessionId) {
        self.lost.extend(self.sessions.remove(&session).map(|(node, _)| (node, session)));
    }

    /// Proposes a batch, in order, and has each outcome handed in.
    fn propose(&self, batch: Vec<Transaction>) {
        if batch.is_empty() {
            return;
        }
        let (raft, outcomes) = (self.raft.clone(), self.outcomes.0.clone());
        tokio::spawn(async move {
            let done = join_all(batch.into_iter().map(|transaction| raft.propose(transaction))).await;
            for outcome in done {
                let index = outcome.map(|committed| committed.index).map_err(|error| {
                    tracing::debug!(%error, "a proposal of the leader was not made");
                });
                // The term may be over.
                let _ = outcomes.send(index.ok());
            }
        });
    }
}

/// Writes down that a node has left, so that its tasks are replaced at once. When that fails, its silence
/// tells the same a little later.
async fn mark_left(raft: Raft, id: NodeId) {
    // It goes whatever the others need: nobody is asked here.
    let left =
        |store: &Store| Ok::<_, Infallible>(leave_cluster(store, id, true, &BTreeSet::new(), now()).ok());
    match raft.transact(left).await {
        Ok(()) | Err(TransactError::Conflict(_)) => {}
        Err(error) => tracing::warn!(node = %id, %error, "a node left, and that was not written down"),
    }
}

/// Addresses of the managers in a store.
pub fn managers(store: &Store) -> Vec<String> {
    store.nodes().filter_map(|node| node.manager.as_ref()).map(|manager| manager.addr.to_string()).collect()
}
