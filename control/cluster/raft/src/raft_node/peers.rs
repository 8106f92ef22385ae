//! A node's view of its peers: membership, recent activity and candidates for a leadership transfer.

use std::collections::BTreeSet;

use raft::StateRole;
use raft::eraftpb::{ConfState, Message, MessageType};

use super::{CAUGHT_UP_LAG, RaftNode};

impl RaftNode {
    pub(super) fn is_joint(&self) -> bool {
        !self.conf_state().voters_outgoing.is_empty()
    }

    /// Returns whether a membership change is in progress. Raft allows only one at a time.
    pub fn is_changing(&self) -> bool {
        self.raw.raft.has_pending_conf() || self.is_joint()
    }

    /// Returns the Raft membership configuration as of the last applied log entry.
    pub fn conf_state(&self) -> ConfState {
        self.raw.raft.prs().conf().to_conf_state()
    }

    /// Returns the peers from which a message was received within the last election timeout.
    pub fn active_peers(&self) -> BTreeSet<u64> {
        self.active.keys().copied().collect()
    }

    /// Returns whether a message was received from `peer` within the last election timeout. The local node is always
    /// active.
    pub fn is_active(&self, peer: u64) -> bool {
        peer == self.id() || self.active.contains_key(&peer)
    }

    /// Returns whether this node has waited long enough to treat silent peers as unreachable.
    ///
    /// A newly elected leader must first wait until all voters have responded or an election timeout has passed. On any
    /// other node, the result is always `true`.
    pub fn activity_is_known(&self) -> bool {
        let leads = self.raw.raft.state == StateRole::Leader;
        let (term, ticks) = self.leading;
        let led_long = term == self.raw.raft.term && ticks >= self.parameters.election_ticks;
        !leads || led_long || self.conf_state().voters.iter().all(|id| self.is_active(*id))
    }

    pub(super) fn tick_leadership(&mut self) {
        if self.raw.raft.state == StateRole::Leader {
            let term = self.raw.raft.term;
            let before = if self.leading.0 == term { self.leading.1 } else { 0 };
            self.leading = (term, before + 1);
        }
    }

    /// Returns whether `peer` is active and has replicated nearly all committed entries. Only meaningful on the leader.
    pub fn has_caught_up(&self, peer: u64) -> bool {
        let progress = self.raw.raft.prs().get(peer);
        let matched = progress.map_or(0, |progress| progress.matched);
        matched > 0 && self.is_active(peer) && matched + CAUGHT_UP_LAG >= self.raw.raft.raft_log.committed
    }

    /// Returns the best target for a leadership transfer. Among the other voters that are active, this is the voter
    /// that has replicated the most log entries.
    pub fn transfer_target(&self) -> Option<u64> {
        let voters = self.conf_state().voters;
        let others = voters
            .into_iter()
            .filter(|id| *id != self.id() && self.is_active(*id));
        let progress = self.raw.raft.prs();
        others.max_by_key(|id| progress.get(*id).map_or(0, |progress| progress.matched))
    }

    /// Returns a `MsgTimeoutNow` that makes the most up-to-date active voter start an election immediately. Returns
    /// `None` if this node is not the leader or no other voter is active. Used when the leader cannot write to its
    /// disk. Does not change local state.
    pub fn resignation(&self) -> Option<Message> {
        let to = self
            .transfer_target()
            .filter(|_| self.raw.raft.state == StateRole::Leader)?;
        let mut message = Message {
            from: self.id(),
            to,
            term: self.raw.raft.term,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgTimeoutNow);
        Some(message)
    }

    /// Steps down if this node is the leader but is no longer a voter. The `raft` crate would let it remain the leader.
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
