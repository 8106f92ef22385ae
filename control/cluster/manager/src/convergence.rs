//! Lets code that runs on the leader wait until every connected node has applied the current network and DNS
//! configuration.

use std::time::Duration;

use mesh_core::leader::{Convergence, Event};
use mesh_model::id::NodeId;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::leader::{Inbox, Input};

/// The result of [`ConvergenceWatch::wait`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConvergenceStatus {
    /// Whether every connected node has applied the requested state. Nodes that are down or have left are ignored.
    pub converged: bool,
    /// The nodes that have not applied the requested state yet.
    pub waiting: Vec<NodeId>,
}

/// A cloneable handle for waiting until the nodes have applied the store's state.
#[derive(Clone)]
pub struct ConvergenceWatch {
    /// The input queue of the leader's event loop, or `None` while this manager is not the leader.
    pub leader: watch::Receiver<Option<Inbox>>,
    /// The progress of each node in applying store changes, as published by the leader.
    pub nodes: watch::Receiver<Convergence>,
}

impl ConvergenceWatch {
    /// Waits until all connected nodes have applied the Raft log up to `index`, or until `limit` has elapsed.
    ///
    /// `known` must be a log index returned by a Raft read. The leader's event loop only sees log entries that change
    /// the store, so this method notifies the loop that the log has reached `known`.
    pub async fn wait(mut self, known: u64, index: u64, limit: Duration) -> ConvergenceStatus {
        match timeout(limit, self.converge(known, index)).await {
            Ok(true) => ConvergenceStatus {
                converged: true,
                waiting: Vec::new(),
            },
            Ok(false) | Err(_) => ConvergenceStatus {
                converged: false,
                waiting: self.nodes.borrow().waiting(index),
            },
        }
    }

    /// Waits until the connected nodes have applied the Raft log up to `index`, and then returns `true`. Returns
    /// `false` if this manager is not the leader.
    ///
    /// Before waiting, this function notifies the leader's event loop that the log has advanced to the index `known`.
    /// The caller must obtain `known` from a completed Raft read.
    async fn converge(&mut self, known: u64, index: u64) -> bool {
        let Some(leader) = self.leader.borrow().clone() else {
            return false;
        };
        if leader
            .put_local(Input::Event(Event::CaughtUp { index: known }))
            .await
            .is_err()
        {
            return false;
        }
        self.nodes
            .wait_for(|nodes| nodes.has_converged(index))
            .await
            .is_ok()
    }
}
