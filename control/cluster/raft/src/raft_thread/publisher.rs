//! What the thread tells others: answers to those who wait for one, and its state to everybody.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use mesh_core::store::Store;
use raft::eraftpb::Message;
use tokio::sync::{broadcast, oneshot, watch};

use super::beacon::Beacon;
use super::config::Transport;
use super::error::{MemberChangeError, ProposeError, ReadError};
use super::status::{Alarm, RaftStatus};
use crate::disk::DiskError;
use crate::members::{ChangeOutcome, Members};
use crate::proposal::ProposalId;
use crate::replica::{Committed, EffectSink, Effects, Outcome, ReadId, Replica};

/// Ticks after which a read without an answer is begun again.
const READ_PATIENCE: u32 = 6;

pub(super) type ProposeReply = oneshot::Sender<Result<Arc<Committed>, ProposeError>>;
pub(super) type ReadReply = oneshot::Sender<Result<Store, ReadError>>;
pub(super) type ReencryptReply = oneshot::Sender<Result<(), DiskError>>;
pub(super) type ChangeReply = oneshot::Sender<Result<Members, MemberChangeError>>;

/// The thread's ends of what [`super::handle::StateReceivers`] and the handle read.
pub(super) struct StateSenders {
    pub store: Arc<ArcSwap<Store>>,
    pub commits: broadcast::Sender<Arc<Committed>>,
    pub status: watch::Sender<RaftStatus>,
    pub members: watch::Sender<Members>,
    pub active_peers: watch::Sender<BTreeSet<u64>>,
    pub activity_is_known: watch::Sender<bool>,
}

/// Tells the effects of the replica.
pub(super) struct Publisher {
    pub state: StateSenders,
    transport: Arc<dyn Transport>,
    pub proposals: HashMap<ProposalId, ProposeReply>,
    pub changing: HashMap<ProposalId, ChangeReply>,
    /// What others see of the thread.
    pub beacon: Arc<Beacon>,
    /// Reads by which this leader asks a quorum to confirm it, and when they began.
    pub confirming: BTreeMap<ReadId, Instant>,
    /// Reads that have to be begun.
    pub new_reads: Vec<ReadReply>,
    /// Reads that were begun, with the ticks since then.
    pub begun_reads: HashMap<ReadId, (u32, Vec<ReadReply>)>,
}

impl Publisher {
    pub fn new(published: StateSenders, beacon: Arc<Beacon>, transport: Arc<dyn Transport>) -> Self {
        Self {
            state: published,
            transport,
            proposals: HashMap::new(),
            changing: HashMap::new(),
            beacon,
            confirming: BTreeMap::new(),
            new_reads: Vec::new(),
            begun_reads: HashMap::new(),
        }
    }

    /// Does what is due each tick: forgets those who no longer wait, and lets reads without an answer begin again.
    pub fn age(&mut self) {
        self.proposals.retain(|_, reply| !reply.is_closed());
        self.changing.retain(|_, reply| !reply.is_closed());
        for (age, _) in self.begun_reads.values_mut() {
            *age += 1;
        }
        for (_, (_, replies)) in self.begun_reads.extract_if(|_, (age, _)| *age >= READ_PATIENCE) {
            self.new_reads.extend(replies);
        }
    }

    /// Answers all who wait with an alarm.
    pub fn interrupt(&mut self, alarm: &Alarm) {
        for (_, reply) in self.proposals.drain() {
            let _ = reply.send(Err(ProposeError::Interrupted { reason: alarm.to_string() }));
        }
        for (_, reply) in self.changing.drain() {
            let _ = reply.send(Err(MemberChangeError::Interrupted { reason: alarm.to_string() }));
        }
        let begun_reads = self.begun_reads.drain().flat_map(|(_, (_, replies))| replies);
        for reply in self.new_reads.drain(..).chain(begun_reads) {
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
            // An error means that nobody listens.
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
            if let Some(reply) = self.changing.remove(&id) {
                let _ = reply.send(match outcome {
                    ChangeOutcome::Applied => Ok(replica.members().clone()),
                    ChangeOutcome::Overwritten => Err(MemberChangeError::Overwritten),
                });
            }
        }
        for id in effects.reads {
            if let Some(asked) = self.confirming.remove(&id) {
                self.beacon.confirm(asked);
                continue;
            }
            for reply in self.begun_reads.remove(&id).into_iter().flat_map(|(_, replies)| replies) {
                let _ = reply.send(Ok(replica.store().clone()));
            }
        }
    }
}

/// Sends a value to those who watch it, if it has changed.
pub(super) fn send_if_changed<T: Clone + PartialEq>(sender: &watch::Sender<T>, now: &T) {
    sender.send_if_modified(|shown| {
        let changed = shown != now;
        if changed {
            shown.clone_from(now);
        }
        changed
    });
}
