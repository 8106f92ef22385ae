//! The methods of [`Raft`] that concern its members and who leads them.

use std::collections::BTreeSet;

use tokio::sync::{oneshot, watch};

use super::config::MemberChangeOptions;
use super::error::{MemberChangeError, TransferError};
use super::event_loop::{Command, LogState};
use super::handle::Raft;
use super::publisher::ChangeReply;
use super::status::{Alarm, RaftRole};
use crate::members::{MemberChange, Members};

/// How often a transfer of leadership is tried.
const TRANSFERS: u32 = 5;

impl Raft {
    /// Changes the members, and returns them when the change is complete. Changes are made one after the other. The caller
    /// has to check that a new member answers at its address.
    ///
    /// A leader that shall remove itself transfers leadership instead, and returns [`MemberChangeError::Rejected`] with
    /// the new leader, which can.
    pub async fn change_members(&self, change: MemberChange) -> Result<Members, MemberChangeError> {
        self.change_members_with(change, MemberChangeOptions::default()).await
    }

    /// Changes the members as [`Raft::change_members`], with options.
    pub async fn change_members_with(
        &self,
        change: MemberChange,
        options: MemberChangeOptions,
    ) -> Result<Members, MemberChangeError> {
        let after = options.deadline;
        let (reply, outcome): (ChangeReply, _) = oneshot::channel();
        let command = Command::Change { id: self.next_id(), change, options, reply };
        self.ask(command).map_err(MemberChangeError::Alarm)?;
        match tokio::time::timeout(after, outcome).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(MemberChangeError::Interrupted { reason: self.stopped().to_string() }),
            Err(_) => Err(MemberChangeError::Timeout { after }),
        }
    }

    /// How far this manager's log is, and to a leader's knowledge those of the others. An error says why the thread does
    /// not answer.
    pub async fn log_state(&self) -> Result<LogState, Alarm> {
        let (reply, state) = oneshot::channel();
        self.ask(Command::LogState { reply })?;
        state.await.map_err(|_| self.stopped())
    }

    /// The members as of the last entry applied here, as they change.
    pub fn members(&self) -> watch::Receiver<Members> {
        self.state().members.clone()
    }

    /// The peers that sent something to this manager within an election timeout, as they change. To a leader these are all
    /// reachable ones, to a follower its leader alone.
    pub fn active_peers(&self) -> watch::Receiver<BTreeSet<u64>> {
        self.state().active_peers.clone()
    }

    /// The managers that are reachable, with the leader, as a leader knows them. A new leader waits until it has heard from
    /// all, has led for an election timeout, or has an alarm.
    pub async fn reachable_managers(&self) -> BTreeSet<u64> {
        let mut activity_is_known = self.state().activity_is_known.clone();
        // An error means that the thread has ended: then the last known peers count.
        drop(activity_is_known.wait_for(|all| *all).await);
        let active_peers = self.state().active_peers.borrow().clone();
        active_peers.into_iter().chain(self.status().borrow().leader).collect()
    }

    /// Transfers leadership to `to`, or to the voter that has most of the log. Returns the new leader.
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<u64, TransferError> {
        let patience = self.state().transfer_patience;
        let mut outcome = Err(TransferError::Timeout { after: patience * TRANSFERS });
        for attempt in 0..TRANSFERS {
            // Raft gives a transfer up silently, for example when the target has to apply a change of members first.
            match tokio::time::timeout(patience, self.try_transfer(to)).await {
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
        self.ask(Command::Transfer { to, reply }).map_err(TransferError::Alarm)?;
        let own = begun.await.map_err(|_| TransferError::Alarm(self.stopped()))??;
        let other = |leader: Option<u64>| leader.filter(|leader| *leader != own);
        let mut role = self.status();
        let wanted = role.wait_for(|state| other(state.leader).is_some() || state.role == RaftRole::Stopped);
        let leader = wanted.await.map_or(None, |state| other(state.leader));
        leader.ok_or_else(|| TransferError::Alarm(self.stopped()))
    }
}
