//! Following what raft applies.

use std::sync::Arc;

use mesh_core::store::Change;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use crate::Committed;

/// The entries that are applied here, in order ([`Raft::commits`](crate::Raft::commits)).
pub type CommitStream = broadcast::Receiver<Arc<Committed>>;

/// Resolves when a change was applied that `concerns` the caller, or may have been: the store was replaced whole, or
/// entries were missed. False when nothing is applied any more. Safe to cancel.
pub async fn wait_for_change(commits: &mut CommitStream, concerns: impl Fn(&Change) -> bool) -> bool {
    loop {
        match commits.recv().await {
            Ok(committed) if !committed.replaced && !committed.changes.iter().any(&concerns) => {}
            Ok(_) | Err(RecvError::Lagged(_)) => return true,
            Err(RecvError::Closed) => return false,
        }
    }
}
