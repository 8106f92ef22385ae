//! Work that only the manager that leads does.

use mesh_raft::{Raft, RaftRole};
use tokio_util::sync::CancellationToken;

/// Runs `term` each time this manager begins to lead, and drops it when the manager leads no longer. Returns when raft has
/// ended, or `stop` is cancelled.
///
/// A term that returns by itself is begun anew while the manager leads.
pub async fn while_leading<F: Future<Output = ()>>(
    raft: &Raft,
    stop: &CancellationToken,
    mut term: impl FnMut() -> F,
) {
    let mut role = raft.status();
    loop {
        let decided = role.wait_for(|state| matches!(state.role, RaftRole::Leader | RaftRole::Stopped));
        let leads = tokio::select! {
            () = stop.cancelled() => return,
            state = decided => state.is_ok_and(|state| state.role == RaftRole::Leader),
        };
        if !leads {
            return;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            _ = role.wait_for(|state| state.role != RaftRole::Leader) => {}
            () = term() => {}
        }
    }
}
