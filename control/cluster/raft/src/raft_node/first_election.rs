//! Delays the first election after startup until all voters have had time to respond.
//!
//! A voter whose log was restored from an older copy may respond faster than the voter with the most complete log.
//! Counting the fast response at once could elect a leader that lacks committed entries. Granted pre-votes are
//! therefore counted only after every voter has responded or an election timeout has almost passed.

use std::collections::BTreeSet;

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::RaftNode;

/// The pre-vote responses that this node has received in the first Raft election since it started.
#[derive(Debug, Default)]
pub(super) struct FirstElection {
    /// Granted pre-votes that have not been counted yet.
    granted: Vec<Message>,
    responded: BTreeSet<u64>,
    /// Number of Raft ticks since another voter first granted this node a pre-vote.
    age: usize,
}

impl RaftNode {
    /// Filters an incoming Raft message during the first election after startup. If the message grants a pre-vote,
    /// stores it for later delivery and returns `None`. Returns every other message unchanged.
    pub(super) fn defer_pre_vote(&mut self, message: Message) -> Option<Message> {
        let Some(election) = &mut self.first_election else {
            return Some(message);
        };
        if message.get_msg_type() != MessageType::MsgRequestPreVoteResponse {
            return Some(message);
        }
        election.responded.insert(message.from);
        if message.reject {
            return Some(message);
        }
        election.granted.push(message);
        None
    }

    /// Passes the pre-votes that were held back during the first election to Raft. Does nothing until all voters have
    /// responded or the election timeout has almost passed.
    pub(super) fn release_deferred_votes(&mut self) {
        if self.first_election.is_none() {
            return;
        }
        let (own, voters) = (self.id(), self.conf_state().voters);
        let Some(election) = &mut self.first_election else {
            return;
        };
        // The election timeout would start a new election round. Stop waiting for the remaining voters one tick before
        // that happens.
        let is_late = election.age + 1 >= self.parameters.election_ticks;
        if is_late
            || voters
                .iter()
                .all(|id| *id == own || election.responded.contains(id))
        {
            for vote in std::mem::take(election).granted {
                // Count the deferred vote only if this node may still become the leader. In the meantime, another voter
                // may have reported committed entries that this node lacks.
                //
                // Ignore an error from Raft's `step`, which only means that the vote is not counted.
                if self.admit_by_commit_index(&vote) {
                    let _ = self.raw.step(vote);
                }
            }
        }
    }

    /// Advances the timer of the first election after startup by one tick. The timer measures how long this node has
    /// waited for pre-vote responses. Once a leader is known, pre-votes are no longer deferred.
    pub(super) fn tick_first_election(&mut self) {
        let (role, knows_leader) = (self.raw.raft.state, self.raw.raft.leader_id != raft::INVALID_ID);
        let Some(election) = &mut self.first_election else {
            return;
        };
        if knows_leader {
            self.first_election = None;
        } else if role != StateRole::PreCandidate {
            *election = FirstElection::default();
        } else if !election.granted.is_empty() {
            election.age += 1;
            self.release_deferred_votes();
        }
    }
}
