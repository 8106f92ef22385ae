//! Records recent store changes while this manager is a follower.
//!
//! If this manager becomes the leader, it uses the history to work out which assignment changes each agent has missed.
//! It can then send those changes instead of the agent's full assignments.

use mesh_core::store::History;
use mesh_raft::{CommitStream, Committed, Raft, RaftRole};
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio_util::sync::CancellationToken;

/// A recorder that follows Raft commits to keep a history of the recent changes to this manager's store.
pub(super) struct HistoryFollower {
    raft: Raft,
    changes: CommitStream,
    history: History,
}

impl HistoryFollower {
    /// Starts recording changes to the store, beginning with its current state.
    pub fn new(raft: Raft) -> Self {
        let changes = raft.commits();
        let history = History::new(&raft.store());
        Self {
            raft,
            changes,
            history,
        }
    }

    /// Creates a recorder that continues the store's history after this manager has lost leadership. `history` was
    /// recorded while this manager was the leader. `changes` yields the commits that are not in `history` yet.
    pub fn after_term(raft: Raft, changes: CommitStream, history: History) -> Self {
        Self {
            raft,
            changes,
            history,
        }
    }

    /// Records commits until this manager becomes the leader, and then returns `true`. Returns `false` if Raft stops or
    /// `stop` is cancelled.
    ///
    /// Clears `is_first` if another manager leads meanwhile.
    pub async fn follow(&mut self, is_first: &mut bool, stop: &CancellationToken) -> bool {
        let mut role = self.raft.status();
        loop {
            let decided = role.wait_for(|state| {
                *is_first &= state.leader.is_none() || state.role == RaftRole::Leader;
                matches!(state.role, RaftRole::Leader | RaftRole::Stopped)
            });
            tokio::select! {
                () = stop.cancelled() => return false,
                state = decided => return state.is_ok_and(|state| state.role == RaftRole::Leader),
                committed = self.changes.recv() => match committed {
                    Ok(committed) => self.record(&committed),
                    Err(RecvError::Lagged(_)) => self.reset(),
                    Err(RecvError::Closed) => return false,
                },
            }
        }
    }

    /// Records any pending Raft commits and returns the history of store changes. Also drops the subscription to
    /// commits, which would keep thousands of log entries in memory once it is no longer read.
    pub fn into_history(mut self) -> History {
        loop {
            match self.changes.try_recv() {
                Ok(committed) => self.record(&committed),
                Err(TryRecvError::Lagged(_)) => self.reset(),
                Err(TryRecvError::Empty | TryRecvError::Closed) => return self.history,
            }
        }
    }

    fn record(&mut self, committed: &Committed) {
        if committed.replaced {
            self.reset();
        } else {
            self.history.replay(committed.index, &committed.changes);
        }
    }

    fn reset(&mut self) {
        self.changes = self.raft.commits();
        self.history = History::new(&self.raft.store());
    }
}
