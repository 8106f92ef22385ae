//! Prevents the election of a leader that lacks committed entries after logs were restored from older copies.
//!
//! Raft's Leader Completeness property assumes that a node never forgets an entry that it has acknowledged. Nodes with
//! restored logs break this assumption and could elect one of themselves. Vote requests and rejections carry the
//! sender's commit index. Each node tracks the highest commit index that it has seen, and does not help to elect a
//! candidate whose log ends before that index.
//!
//! This protection fails if every voter that knows the newer commit index is unreachable. When such a voter returns, it
//! keeps its committed entries and refuses to follow the new leader.

use raft::eraftpb::{Message, MessageType};

use super::{RaftNode, StepError};

impl RaftNode {
    /// Returns whether `message` may be passed to Raft. A vote request or a granted vote is rejected if the candidate
    /// could become the leader without having all committed entries. All other messages are accepted. This method also
    /// records the highest commit index seen in vote messages.
    pub(super) fn admit_by_commit_index(&mut self, message: &Message) -> bool {
        let kind = message.get_msg_type();
        let is_request = matches!(kind, MessageType::MsgRequestPreVote | MessageType::MsgRequestVote);
        let is_response = matches!(
            kind,
            MessageType::MsgRequestPreVoteResponse | MessageType::MsgRequestVoteResponse
        );
        if !is_request && !is_response {
            return true;
        }
        if message.commit > self.known_commit && self.conf_state().voters.contains(&message.from) {
            self.known_commit = message.commit;
        }
        let log = &self.raw.raft.raft_log;
        let known = self.known_commit.max(log.committed);
        if is_request {
            // Pass the vote request to Raft if the candidate's last log index is at least the highest known commit
            // index.
            //
            // Also pass the request to Raft if the candidate's log is behind this node's log. Raft then rejects the
            // request, and the rejection carries this node's commit index to the candidate.
            message.index >= known || !log.is_up_to_date(message.index, message.log_term)
        } else {
            message.reject || log.last_index() >= known
        }
    }

    /// Fails if a message from the leader conflicts with a locally committed entry. The `raft` crate assumes that
    /// committed entries always match. Without this check, this node's store would silently diverge from the leader's.
    pub(super) fn check_history(&self, message: &Message) -> Result<(), StepError> {
        let is_log = matches!(
            message.get_msg_type(),
            MessageType::MsgAppend | MessageType::MsgSnapshot
        );
        if !is_log || message.term < self.raw.raft.term {
            return Ok(());
        }
        let log = &self.raw.raft.raft_log;
        let snapshot = message.get_snapshot().get_metadata();
        let positions = [(message.index, message.log_term), (snapshot.index, snapshot.term)];
        let mut positions = positions
            .into_iter()
            .chain(message.entries.iter().map(|entry| (entry.index, entry.term)));
        let oldest = log.first_index() - 1;
        let differs = |(index, term): &(u64, u64)| {
            let Ok(own) = log.term((*index).max(oldest)) else {
                return false;
            };
            // Check whether the leader's log entry at `index` conflicts with an entry that this node has committed. Two
            // entries at the same index conflict if their Raft terms differ.
            //
            // If log compaction has already removed the local entry, its term is unknown. That term cannot be higher
            // than the term of the last compacted entry, so only a higher term counts as a conflict.
            *index <= log.committed
                && if *index < oldest {
                    *term > own
                } else {
                    *term != own
                }
        };
        positions
            .find(differs)
            .map_or(Ok(()), |(index, _)| Err(StepError::DivergentLog { index }))
    }
}
