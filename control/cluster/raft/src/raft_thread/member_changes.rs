//! The queue of changes of the members: raft makes one at a time.

use std::collections::VecDeque;
use std::time::Instant;

use super::config::MemberChangeOptions;
use super::error::MemberChangeError;
use super::publisher::ChangeReply;
use crate::members::{ChangeRejected, MemberChange};
use crate::proposal::ProposalId;
use crate::raft_node::Input;
use crate::replica::Replica;

/// A change that waits for its turn.
struct QueuedChange {
    id: ProposalId,
    change: MemberChange,
    force: bool,
    until: Instant,
    reply: ChangeReply,
}

/// Changes in the order in which they were asked for.
#[derive(Default)]
pub(super) struct MemberChangeQueue {
    waiting: VecDeque<QueuedChange>,
}

/// A change gives up after this many tenths of its deadline, so that the caller gets the reason and not a timeout.
const TENTHS: u32 = 9;

impl MemberChangeQueue {
    pub fn push(
        &mut self,
        id: ProposalId,
        change: MemberChange,
        options: MemberChangeOptions,
        reply: ChangeReply,
    ) {
        let until = Instant::now() + options.deadline / 10 * TENTHS;
        self.waiting.push_back(QueuedChange { id, change, force: options.force, until, reply });
    }

    /// Begins the next change, if that is possible now, and returns who waits for its outcome. Changes that are never
    /// possible are answered.
    pub fn begin(&mut self, replica: &mut Replica) -> Option<(ProposalId, ChangeReply)> {
        loop {
            let first = self.waiting.pop_front()?;
            if first.reply.is_closed() {
                continue;
            }
            match replica.change(first.id, first.change, first.force) {
                Ok(()) => return Some((first.id, first.reply)),
                Err(refused) if refused.is_temporary() && Instant::now() < first.until => {
                    if let (ChangeRejected::IsLeader { .. }, Some(target)) =
                        (refused, replica.node().transfer_target())
                    {
                        // If it is refused, it is repeated with the change.
                        let _ = replica.step(Input::Transfer(target));
                    }
                    self.waiting.push_front(first);
                    return None;
                }
                Err(refused) => {
                    let _ = first.reply.send(Err(MemberChangeError::Rejected(refused)));
                }
            }
        }
    }
}
