//! No leader without what was committed. Raft has that for granted, since whoever acknowledged an entry votes for nobody who
//! lacks it. Logs that were put back from older copies have forgotten what they acknowledged, and could elect one of their
//! own; but votes, asked for and refused, tell how far each voter knows the log to be committed.
//!
//! Nothing helps when all who could tell are away. Whoever of them comes later keeps what is committed there, and does not
//! follow.

use raft::eraftpb::{Message, MessageType};

use super::{RaftNode, StepError};

impl RaftNode {
    /// Takes note of how far a voter knows the log to be committed. False for a vote that would make a leader without that.
    pub(super) fn heeds_commit(&mut self, message: &Message) -> bool {
        let kind = message.get_msg_type();
        let is_asked = matches!(kind, MessageType::MsgRequestPreVote | MessageType::MsgRequestVote);
        let is_answer =
            matches!(kind, MessageType::MsgRequestPreVoteResponse | MessageType::MsgRequestVoteResponse);
        if !is_asked && !is_answer {
            return true;
        }
        if message.commit > self.known_commit && self.conf_state().voters.contains(&message.from) {
            self.known_commit = message.commit;
        }
        let log = &self.raw.raft.raft_log;
        let known = self.known_commit.max(log.committed);
        if is_asked {
            // Where raft itself refuses, the candidate hears how far the log is committed.
            message.index >= known || !log.is_up_to_date(message.index, message.log_term)
        } else {
            message.reject || log.last_index() >= known
        }
    }

    /// Refuses a leader that lacks what is committed here. Raft would take what is here for the leader's own, and the two
    /// would go on with different stores.
    pub(super) fn check_history(&self, message: &Message) -> Result<(), StepError> {
        let is_log = matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgSnapshot);
        if !is_log || message.term < self.raw.raft.term {
            return Ok(());
        }
        let log = &self.raw.raft.raft_log;
        let snapshot = message.get_snapshot().get_metadata();
        let told = [(message.index, message.log_term), (snapshot.index, snapshot.term)];
        let mut told = told.into_iter().chain(message.entries.iter().map(|entry| (entry.index, entry.term)));
        let oldest = log.first_index() - 1;
        let differs = |(index, term): &(u64, u64)| {
            let Ok(own) = log.term((*index).max(oldest)) else { return false };
            // Of entries that were compacted it is known that their terms were no later.
            *index <= log.committed && if *index < oldest { *term > own } else { *term != own }
        };
        told.find(differs).map_or(Ok(()), |(index, _)| Err(StepError::OtherHistory { index }))
    }
}
