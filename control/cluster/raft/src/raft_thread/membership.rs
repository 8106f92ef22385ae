//! The [`Raft`] methods for membership and leadership.

use std::collections::BTreeSet;

use tokio::sync::{oneshot, watch};

use super::config::MemberChangeOptions;
use super::error::{MemberChangeError, TransferError};
use super::event_loop::{Command, LogState};
use super::handle::Raft;
use super::publisher::ChangeReply;
use super::status::{Alarm, RaftRole};
use crate::members::{MemberChange, Members};

/// Maximum number of attempts to transfer leadership.
const MAX_TRANSFER_ATTEMPTS: u32 = 5;

impl Raft {
    /// Applies a membership change and returns the resulting members. Concurrent changes are queued. The caller must
    /// verify that a new member is reachable at its address.
    ///
    /// A leader that is asked to remove itself transfers leadership instead and returns [`MemberChangeError::Rejected`]
    /// with the new leader's ID. Repeat the request on that leader.
    pub async fn change_members(&self, change: MemberChange) -> Result<Members, MemberChangeError> {
        self.change_members_with(change, MemberChangeOptions::default())
            .await
    }

    /// Applies a membership change like [`Raft::change_members`], using the given timeout and `force` option.
    pub async fn change_members_with(
        &self,
        change: MemberChange,
        options: MemberChangeOptions,
    ) -> Result<Members, MemberChangeError> {
        let after = options.deadline;
        let (reply, outcome): (ChangeReply, _) = oneshot::channel();
        let command = Command::Change {
            id: self.next_id(),
            change,
            options,
            reply,
        };
        self.send_request(command).map_err(MemberChangeError::Alarm)?;
        match tokio::time::timeout(after, outcome).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(MemberChangeError::Interrupted {
                reason: self.stopped().to_string(),
            }),
            Err(_) => Err(MemberChangeError::Timeout { after }),
        }
    }

    /// Returns the last index of the local log and, on the leader, the replication progress of each member. Fails if
    /// the Raft thread has stopped or is not accepting commands.
    pub async fn log_state(&self) -> Result<LogState, Alarm> {
        let (reply, state) = oneshot::channel();
        self.send_request(Command::LogState { reply })?;
        state.await.map_err(|_| self.stopped())
    }

    /// Returns a receiver that tracks the membership as of the last locally applied entry.
    pub fn members(&self) -> watch::Receiver<Members> {
        self.state().members.clone()
    }

    /// Returns a receiver that tracks the peers heard from within the last election timeout. A leader hears from all
    /// reachable peers, but a follower normally hears only from the leader.
    pub fn active_peers(&self) -> watch::Receiver<BTreeSet<u64>> {
        self.state().active_peers.clone()
    }

    /// Returns the Raft IDs of the reachable managers, including the leader. A follower may return an incomplete set.
    ///
    /// A newly elected leader first waits until it has heard from every voter, for at most one election timeout. It
    /// also stops waiting if an `Alarm` (such as a full disk) is raised.
    pub async fn reachable_managers(&self) -> BTreeSet<u64> {
        let mut activity_is_known = self.state().activity_is_known.clone();
        // Wait until this manager knows which peers are reachable. The wait fails if the Raft thread has stopped. In
        // that case, use the peers that were last known to be reachable.
        drop(activity_is_known.wait_for(|all| *all).await);
        let active_peers = self.state().active_peers.borrow().clone();
        active_peers
            .into_iter()
            .chain(self.status().borrow().leader)
            .collect()
    }

    /// Transfers leadership to `to` or, if that is `None`, to the most up-to-date active voter. Returns the Raft ID of
    /// the new leader.
    ///
    /// Fails if this manager is not the leader, no eligible target is active, or every attempt times out.
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<u64, TransferError> {
        let attempt_timeout = self.store().raft_ticks().scale(self.state().transfer_timeout);
        let mut outcome = Err(TransferError::Timeout {
            after: attempt_timeout * MAX_TRANSFER_ATTEMPTS,
        });
        for attempt in 0..MAX_TRANSFER_ATTEMPTS {
            // Retry after a timeout, because Raft can abort a leadership transfer without reporting an error. This
            // happens, for example, if the intended new leader must first apply a membership change.
            match tokio::time::timeout(attempt_timeout, self.try_transfer(to)).await {
                Ok(Err(TransferError::NotLeader { leader: Some(leader) })) if attempt > 0 => {
                    return Ok(leader);
                }
                Ok(result) => return result,
                Err(_) if self.status().borrow().role == RaftRole::Stopped => {
                    outcome = Err(TransferError::Alarm(self.stopped()));
                }
                Err(_) => {}
            }
        }
        outcome
    }

    async fn try_transfer(&self, to: Option<u64>) -> Result<u64, TransferError> {
        let (reply, begun) = oneshot::channel();
        self.send_request(Command::Transfer { to, reply })
            .map_err(TransferError::Alarm)?;
        let own = begun.await.map_err(|_| TransferError::Alarm(self.stopped()))??;
        let other = |leader: Option<u64>| leader.filter(|leader| *leader != own);
        let mut role = self.status();
        let wanted = role.wait_for(|state| other(state.leader).is_some() || state.role == RaftRole::Stopped);
        let leader = wanted.await.map_or(None, |state| other(state.leader));
        leader.ok_or_else(|| TransferError::Alarm(self.stopped()))
    }
}
