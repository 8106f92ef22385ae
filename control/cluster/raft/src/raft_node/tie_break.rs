//! Avoids a split vote when several voters start an election at the same time.
//!
//! A voter may grant any number of pre-votes (Ongaro's dissertation, section 9.6). Two pre-candidates whose requests
//! cross can therefore both become candidates and vote for themselves. The cluster then has no leader for another
//! election timeout. To avoid this, the pre-candidate with the lower rank withdraws. Voters are ranked by how up to
//! date their logs are, and then by Raft ID.
//!
//! Withdrawing does not affect safety, because it changes neither the term nor the vote.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::RaftNode;

impl RaftNode {
    /// Ends this node's pre-vote round if `message` is a competing pre-vote request from a voter with a higher rank.
    ///
    /// The node withdraws at most once per term, so a rival that cannot win delays the election by at most one round.
    /// The node never withdraws from its first election after startup. That election collects pre-votes for several
    /// ticks before counting them (see [`super::first_election`]), and withdrawing would discard them.
    pub(super) fn break_pre_vote_tie(&mut self, message: &Message) {
        let raft = &mut self.raw.raft;
        let term = raft.term;
        let competes = raft.state == StateRole::PreCandidate
            && message.get_msg_type() == MessageType::MsgRequestPreVote
            && message.term > term
            && raft.prs().conf().voters().contains(message.from);
        if !competes || self.first_election.is_some() || self.withdrawn_in_term == Some(term) {
            return;
        }
        let own_rank = (raft.raft_log.last_term(), raft.raft_log.last_index(), raft.id);
        if (message.log_term, message.index, message.from) > own_rank {
            self.withdrawn_in_term = Some(term);
            raft.become_follower(term, raft::INVALID_ID);
        }
    }
}
