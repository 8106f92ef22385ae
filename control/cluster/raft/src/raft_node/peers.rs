//! What a node knows of its peers: the members, who of them is active, and who could lead next.

use std::collections::BTreeSet;

use raft::StateRole;
use raft::eraftpb::{ConfState, Message, MessageType};

use super::{CAUGHT_UP_LAG, RaftNode};

impl RaftNode {
    pub(super) fn is_joint(&self) -> bool {
        !self.conf_state().voters_outgoing.is_empty()
    }

    /// Whether a change of the members is pending: raft takes one at a time.
    pub fn is_changing(&self) -> bool {
        self.raw.raft.has_pending_conf() || self.is_joint()
    }

    /// The configuration as of the last entry applied.
    pub fn conf_state(&self) -> ConfState {
        self.raw.raft.prs().conf().to_conf_state()
    }

    /// The peers that sent something within an election timeout.
    pub fn active_peers(&self) -> BTreeSet<u64> {
        self.active.keys().copied().collect()
    }

    /// Whether this peer sent something within an election timeout. The node itself is always active.
    pub fn is_active(&self, peer: u64) -> bool {
        peer == self.id() || self.active.contains_key(&peer)
    }

    /// Whether peers that are not active are known to be away. A new leader has to wait: some may not have had the time to
    /// answer it.
    pub fn activity_is_known(&self) -> bool {
        let leads = self.raw.raft.state == StateRole::Leader;
        let (term, ticks) = self.leading;
        let led_long = term == self.raw.raft.term && ticks >= self.parameters.election_ticks;
        !leads || led_long || self.conf_state().voters.iter().all(|id| self.is_active(*id))
    }

    pub(super) fn age_leadership(&mut self) {
        if self.raw.raft.state == StateRole::Leader {
            let term = self.raw.raft.term;
            let before = if self.leading.0 == term { self.leading.1 } else { 0 };
            self.leading = (term, before + 1);
        }
    }

    /// Whether an active peer has nearly all committed entries, as far as the leader knows.
    pub fn has_caught_up(&self, peer: u64) -> bool {
        let progress = self.raw.raft.prs().get(peer);
        let matched = progress.map_or(0, |progress| progress.matched);
        matched > 0 && self.is_active(peer) && matched + CAUGHT_UP_LAG >= self.raw.raft.raft_log.committed
    }

    /// The best peer to transfer leadership to: the active voter that has most of the log.
    pub fn transfer_target(&self) -> Option<u64> {
        let voters = self.conf_state().voters;
        let others = voters.into_iter().filter(|id| *id != self.id() && self.is_active(*id));
        let progress = self.raw.raft.prs();
        others.max_by_key(|id| progress.get(*id).map_or(0, |progress| progress.matched))
    }

    /// Of a leader that cannot write: tells the best peer to begin an election at once. Nothing changes here.
    pub fn resignation(&self) -> Option<Message> {
        let to = self.transfer_target().filter(|_| self.raw.raft.state == StateRole::Leader)?;
        let mut message = Message { from: self.id(), to, term: self.raw.raft.term, ..Message::default() };
        message.set_msg_type(MessageType::MsgTimeoutNow);
        Some(message)
    }

    /// Makes a leader follow that was removed from the members. The raft crate would let it lead on.
    pub(super) fn step_down_when_removed(&mut self) {
        let (conf, id) = (self.conf_state(), self.id());
        let votes = conf.voters.contains(&id) || conf.voters_outgoing.contains(&id);
        if self.raw.raft.state != StateRole::Leader || votes {
            return;
        }
        let (target, raft) = (self.transfer_target(), &mut self.raw.raft);
        if let Some(target) = target {
            raft.send_timeout_now(target);
        }
        raft.become_follower(raft.term, raft::INVALID_ID);
    }
}
