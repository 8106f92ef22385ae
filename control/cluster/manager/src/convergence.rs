//! Waiting until every node's network and names are as the store says, on the manager that leads.

use std::time::Duration;

use mesh_core::id::NodeId;
use mesh_core::leader::Convergence;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::leader::{Inbox, Input};

/// Whether the nodes have what was asked about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConvergenceStatus {
    /// All of them have.
    pub converged: bool,
    /// Those that have not.
    pub waiting: Vec<NodeId>,
}

/// What to ask the leader with; clones ask the same.
#[derive(Clone)]
pub struct ConvergenceWatch {
    /// The leader's inbox; `None` while this manager does not lead.
    pub leader: watch::Receiver<Option<Inbox>>,
    /// What the nodes have applied.
    pub nodes: watch::Receiver<Convergence>,
}

impl ConvergenceWatch {
    /// Waits until every node has applied all that log entries up to `index` mean for it, or `patience` is
    /// over. `known` is the index of a store that raft read: the leader need not be told of entries up to
    /// there that changed nothing.
    pub async fn wait(mut self, known: u64, index: u64, patience: Duration) -> ConvergenceStatus {
        match timeout(patience, self.converge(known, index)).await {
            Ok(true) => ConvergenceStatus { converged: true, waiting: Vec::new() },
            Ok(false) | Err(_) => {
                ConvergenceStatus { converged: false, waiting: self.nodes.borrow().waiting(index) }
            }
        }
    }

    /// True once it is so; false when there is no leader here.
    async fn converge(&mut self, known: u64, index: u64) -> bool {
        let Some(leader) = self.leader.borrow().clone() else { return false };
        if leader.put_own(Input::CaughtUp { index: known }).await.is_err() {
            return false;
        }
        self.nodes.wait_for(|nodes| nodes.has_converged(index)).await.is_ok()
    }
}
