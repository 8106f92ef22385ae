//! The output side of the Raft thread: replies to pending requests, messages to peers and state updates for
//! subscribers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use mesh_core::store::Store;
use mesh_model::spec::RaftTicks;
use raft::eraftpb::Message;
use tokio::sync::{broadcast, oneshot, watch};

use super::config::Transport;
use super::error::{MemberChangeError, ProposeError, ReadError};
use super::status::{Alarm, RaftStatus};
use super::watchdog::Watchdog;
use crate::commits::ChangeWatchers;
use crate::disk::DiskError;
use crate::members::{ChangeOutcome, Members};
use crate::proposal::ProposalId;
use crate::replica::{Committed, EffectSink, Effects, Outcome, ReadId, Replica};

/// Number of ticks after which an unanswered `ReadIndex` request is retried. The value is scaled with the cluster's
/// election timeout.
const READ_RETRY_TICKS: u32 = 6;

pub(super) type ProposeReply = oneshot::Sender<Result<Arc<Committed>, ProposeError>>;
pub(super) type ReadReply = oneshot::Sender<Result<Store, ReadError>>;
pub(super) type ReencryptReply = oneshot::Sender<Result<(), DiskError>>;
pub(super) type ChangeReply = oneshot::Sender<Result<Members, MemberChangeError>>;

/// The channels through which the Raft thread publishes its state to the `Raft` handles.
pub(super) struct StateSenders {
    pub store: Arc<ArcSwap<Store>>,
    pub commits: broadcast::Sender<Arc<Committed>>,
    pub watchers: Arc<ChangeWatchers>,
    pub status: watch::Sender<RaftStatus>,
    pub members: watch::Sender<Members>,
    pub active_peers: watch::Sender<BTreeSet<u64>>,
    pub activity_is_known: watch::Sender<bool>,
}

/// An [`EffectSink`] that delivers a replica's effects to the transport, waiting callers and subscribers.
pub(super) struct Publisher {
    pub state: StateSenders,
    transport: Arc<dyn Transport>,
    pub proposals: HashMap<ProposalId, ProposeReply>,
    pub member_changes: HashMap<ProposalId, ChangeReply>,
    /// The Raft thread's liveness state, which is shared with the watchdog task and the `Raft` handles.
    pub watchdog: Arc<Watchdog>,
    /// Outstanding `ReadIndex` requests that confirm this manager's leadership, with their start times.
    pub confirming: BTreeMap<ReadId, Instant>,
    /// Reply channels of the callers that want to read the replicated state. No Raft `ReadIndex` request has been sent
    /// for them yet.
    pub new_reads: Vec<ReadReply>,
    /// Outstanding `ReadIndex` requests, each with its age in ticks and the callers waiting for it.
    pub in_flight_reads: HashMap<ReadId, (u32, Vec<ReadReply>)>,
}

impl Publisher {
    pub fn new(published: StateSenders, watchdog: Arc<Watchdog>, transport: Arc<dyn Transport>) -> Self {
        Self {
            state: published,
            transport,
            proposals: HashMap::new(),
            member_changes: HashMap::new(),
            watchdog,
            confirming: BTreeMap::new(),
            new_reads: Vec::new(),
            in_flight_reads: HashMap::new(),
        }
    }

    /// Drops the proposals and membership changes whose caller has stopped waiting. Also queues timed-out `ReadIndex`
    /// requests for a retry. Called once per Raft tick.
    pub fn tick(&mut self, ticks: RaftTicks) {
        self.proposals.retain(|_, reply| !reply.is_closed());
        self.member_changes.retain(|_, reply| !reply.is_closed());
        for (age, _) in self.in_flight_reads.values_mut() {
            *age += 1;
        }
        let timeout = READ_RETRY_TICKS * ticks.election / RaftTicks::DEFAULT.election;
        for (_, (_, replies)) in self.in_flight_reads.extract_if(|_, (age, _)| *age >= timeout) {
            self.new_reads.extend(replies);
        }
    }

    /// Fails all pending proposals, membership changes and reads. Each waiting caller receives an error that gives
    /// `alarm` as the reason.
    pub fn interrupt(&mut self, alarm: &Alarm) {
        for (_, reply) in self.proposals.drain() {
            let _ = reply.send(Err(ProposeError::Interrupted {
                reason: alarm.to_string(),
            }));
        }
        for (_, reply) in self.member_changes.drain() {
            let _ = reply.send(Err(MemberChangeError::Interrupted {
                reason: alarm.to_string(),
            }));
        }
        let in_flight_reads = self.in_flight_reads.drain().flat_map(|(_, (_, replies))| replies);
        for reply in self.new_reads.drain(..).chain(in_flight_reads) {
            let _ = reply.send(Err(ReadError::Alarm(alarm.clone())));
        }
    }
}

impl EffectSink for Publisher {
    fn send(&mut self, messages: Vec<Message>) {
        if !messages.is_empty() {
            self.transport.send(messages);
        }
    }

    fn handle(&mut self, replica: &Replica, effects: Effects) {
        if !effects.committed.is_empty() {
            self.state.store.store(Arc::new(replica.store().clone()));
        }
        for committed in effects.committed {
            self.state.watchers.notify(&committed);
            // Ignore a send error, which only means that nothing has subscribed to commits.
            let _ = self.state.commits.send(committed);
        }
        for (id, outcome) in effects.outcomes {
            if let Some(reply) = self.proposals.remove(&id) {
                let leader = replica.status().leader.filter(|leader| *leader != replica.id());
                let _ = reply.send(match outcome {
                    Outcome::Committed(committed) => Ok(committed),
                    Outcome::Conflict(conflict) => Err(conflict.into()),
                    Outcome::Overwritten => Err(ProposeError::NotLeader { leader }),
                });
            }
        }
        for (id, outcome) in effects.changes {
            if let Some(reply) = self.member_changes.remove(&id) {
                let _ = reply.send(match outcome {
                    ChangeOutcome::Applied => Ok(replica.members().clone()),
                    ChangeOutcome::Overwritten => Err(MemberChangeError::Overwritten),
                });
            }
        }
        for id in effects.reads {
            if let Some(sent_at) = self.confirming.remove(&id) {
                self.watchdog.confirm(sent_at);
                continue;
            }
            for reply in self
                .in_flight_reads
                .remove(&id)
                .into_iter()
                .flat_map(|(_, replies)| replies)
            {
                let _ = reply.send(Ok(replica.store().clone()));
            }
        }
    }
}

/// Sends `now` to the watch channel unless it equals the current value.
pub(super) fn send_if_changed<T: Clone + PartialEq>(sender: &watch::Sender<T>, now: &T) {
    sender.send_if_modified(|current| {
        let changed = current != now;
        if changed {
            current.clone_from(now);
        }
        changed
    });
}
