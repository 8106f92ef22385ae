//! The first election of a node after its start. The voter that knows most may be further away than one whose log was put
//! back from an older copy: so votes count only when every voter has answered, or has had the time to.

use std::collections::BTreeSet;

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::RaftNode;

/// What the voters have said so far.
#[derive(Debug, Default)]
pub(super) struct FirstElection {
    /// Votes that do not count yet.
    granted: Vec<Message>,
    answered: BTreeSet<u64>,
    /// Ticks since the first vote.
    age: usize,
}

impl RaftNode {
    /// Keeps a vote of the first election; gives back every other message.
    pub(super) fn keep_vote(&mut self, message: Message) -> Option<Message> {
        let Some(election) = &mut self.first_election else { return Some(message) };
        if message.get_msg_type() != MessageType::MsgRequestPreVoteResponse {
            return Some(message);
        }
        election.answered.insert(message.from);
        if message.reject {
            return Some(message);
        }
        election.granted.push(message);
        None
    }

    /// Counts the votes when no other voter is waited for.
    pub(super) fn count_votes(&mut self) {
        if self.first_election.is_none() {
            return;
        }
        let (own, voters) = (self.id(), self.conf_state().voters);
        let Some(election) = &mut self.first_election else { return };
        // Before the next attempt.
        let is_late = election.age + 1 >= self.parameters.election_ticks;
        if is_late || voters.iter().all(|id| *id == own || election.answered.contains(id)) {
            for vote in std::mem::take(election).granted {
                // Others may have told meanwhile that this node lacks something. A vote that raft does not take is none.
                if self.heeds_commit(&vote) {
                    let _ = self.raw.step(vote);
                }
            }
        }
    }

    /// The first election is over when a leader is known.
    pub(super) fn age_first_election(&mut self) {
        let (role, knows_leader) = (self.raw.raft.state, self.raw.raft.leader_id != raft::INVALID_ID);
        let Some(election) = &mut self.first_election else { return };
        if knows_leader {
            self.first_election = None;
        } else if role != StateRole::PreCandidate {
            *election = FirstElection::default();
        } else if !election.granted.is_empty() {
            election.age += 1;
            self.count_votes();
        }
    }
}
