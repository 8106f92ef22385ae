//! A queue that serializes membership changes, because Raft allows only one at a time.

use std::collections::VecDeque;
use std::time::Instant;

use super::config::MemberChangeOptions;
use super::error::MemberChangeError;
use super::publisher::ChangeReply;
use crate::members::{ChangeRejected, MemberChange};
use crate::proposal::ProposalId;
use crate::raft_node::Input;
use crate::replica::Replica;

/// A membership change that has not been proposed yet.
struct QueuedChange {
    id: ProposalId,
    change: MemberChange,
    force: bool,
    until: Instant,
    reply: ChangeReply,
}

/// A FIFO queue of membership changes.
#[derive(Default)]
pub(super) struct MemberChangeQueue {
    waiting: VecDeque<QueuedChange>,
}

/// Deadline for retrying a rejected membership change, in tenths of the caller's timeout. Retries stop before the
/// timeout, so that the caller receives the reason for the rejection instead of a timeout error.
const RETRY_DEADLINE_TENTHS: u32 = 9;

impl MemberChangeQueue {
    pub fn push(
        &mut self,
        id: ProposalId,
        change: MemberChange,
        options: MemberChangeOptions,
        reply: ChangeReply,
    ) {
        let until = Instant::now() + options.deadline / 10 * RETRY_DEADLINE_TENTHS;
        self.waiting.push_back(QueuedChange {
            id,
            change,
            force: options.force,
            until,
            reply,
        });
    }

    /// Proposes the next queued membership change to Raft. If Raft accepts the proposal, returns its ID and reply
    /// channel.
    ///
    /// A change that Raft rejects temporarily stays queued until its deadline. Other rejections are sent on the
    /// change's reply channel.
    pub fn begin(&mut self, replica: &mut Replica) -> Option<(ProposalId, ChangeReply)> {
        loop {
            let first = self.waiting.pop_front()?;
            if first.reply.is_closed() {
                continue;
            }
            match replica.change(first.id, first.change, first.force) {
                Ok(()) => return Some((first.id, first.reply)),
                Err(rejection) if rejection.is_temporary() && Instant::now() < first.until => {
                    if let (ChangeRejected::IsLeader { .. }, Some(target)) =
                        (rejection, replica.node().transfer_target())
                    {
                        // The leader cannot remove itself from the Raft group, so it transfers leadership first. A failed
                        // transfer can be ignored. The removal stays in the queue, and each retry starts another
                        // transfer.
                        let _ = replica.step(Input::Transfer(target));
                    }
                    self.waiting.push_front(first);
                    return None;
                }
                Err(rejection) => {
                    let _ = first.reply.send(Err(MemberChangeError::Rejected(rejection)));
                }
            }
        }
    }
}
