//! What the store was a little while ago, kept while another manager leads: a new leader knows what nodes were
//! told by the last one, and lets them go on from there.

use mesh_core::store::History;
use mesh_raft::{CommitStream, Committed, Raft, RaftRole};
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio_util::sync::CancellationToken;

/// The recent past of this manager's store.
pub(super) struct HistoryFollower {
    raft: Raft,
    changes: CommitStream,
    history: History,
}

impl HistoryFollower {
    /// Begins with the store as it is.
    pub fn new(raft: Raft) -> Self {
        let changes = raft.commits();
        let history = History::new(&raft.store());
        Self { raft, changes, history }
    }

    /// Goes on after a term, with what its leader knows and the changes that it has not seen.
    pub fn after_term(raft: Raft, changes: CommitStream, history: History) -> Self {
        Self { raft, changes, history }
    }

    /// Takes in what is committed until this manager leads; false when it never will, because raft has ended
    /// or `stop` says so.
    pub async fn follow(&mut self, stop: &CancellationToken) -> bool {
        let mut role = self.raft.status();
        loop {
            let decided = role.wait_for(|state| matches!(state.role, RaftRole::Leader | RaftRole::Stopped));
            tokio::select! {
                () = stop.cancelled() => return false,
                state = decided => return state.is_ok_and(|state| state.role == RaftRole::Leader),
                committed = self.changes.recv() => match committed {
                    Ok(committed) => self.take_in(&committed),
                    Err(RecvError::Lagged(_)) => self.begin_anew(),
                    Err(RecvError::Closed) => return false,
                },
            }
        }
    }

    /// What is known by now. The follower ends with it: a stream that nobody reads keeps thousands of entries in memory.
    pub fn into_history(mut self) -> History {
        loop {
            match self.changes.try_recv() {
                Ok(committed) => self.take_in(&committed),
                Err(TryRecvError::Lagged(_)) => self.begin_anew(),
                Err(TryRecvError::Empty | TryRecvError::Closed) => return self.history,
            }
        }
    }

    fn take_in(&mut self, committed: &Committed) {
        if committed.replaced {
            self.begin_anew();
        } else {
            self.history.replay(committed.index, &committed.changes);
        }
    }

    fn begin_anew(&mut self) {
        self.changes = self.raft.commits();
        self.history = History::new(&self.raft.store());
    }
}
