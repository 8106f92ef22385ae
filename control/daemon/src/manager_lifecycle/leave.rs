//! Removes this manager from the Raft group when the node leaves the cluster. Also estimates whether the remaining
//! managers keep a quorum.

use std::time::Duration;

use mesh_model::object::NodeState;
use mesh_model::spec::Role;
use mesh_raft::{Raft, RaftRole, TransferError};
use tokio::time::timeout;

use super::managers_client::CallError;
use super::wait::wait_until_removed;
use super::{ActiveManager, ManagerLifecycle};

/// Maximum time to wait for the other managers to remove this manager from the Raft group. After that, the node leaves
/// the cluster anyway.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(10);

/// The effect on the cluster if this manager leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuorumImpact {
    /// This is the last manager, so the cluster's state would be lost.
    Cluster,
    /// The remaining managers would have no quorum.
    Quorum {
        /// Number of reachable managers, excluding this node.
        left: usize,
        /// Total number of managers, including this node.
        total: usize,
    },
    /// The remaining managers would keep a quorum.
    KeepsQuorum,
    /// The effect is unknown because this node is not an active manager.
    Unknown,
}

impl QuorumImpact {
    /// Returns the effect on the cluster's quorum if this manager leaves. `reachable` and `total` are numbers of
    /// managers, and both include this node.
    fn of(reachable: usize, total: usize) -> Self {
        let (left, others) = (reachable.saturating_sub(1), total.saturating_sub(1));
        if others == 0 {
            Self::Cluster
        } else if left * 2 <= others {
            Self::Quorum { left, total }
        } else {
            Self::KeepsQuorum
        }
    }
}

impl ManagerLifecycle {
    /// Returns the effect on the cluster if this manager leaves.
    pub async fn quorum_impact(&self) -> QuorumImpact {
        let Some(ActiveManager { raft, .. }) = self.serving() else {
            return QuorumImpact::Unknown;
        };
        let (reachable, total) = count_managers(&raft).await;
        QuorumImpact::of(reachable, total)
    }

    /// Asks the leader to remove this manager from the Raft group and waits for the removal. A failure or timeout is
    /// only logged; the other managers then see this manager as unreachable.
    pub async fn depart(&self) {
        let Some(ActiveManager { raft, .. }) = self.serving() else {
            return;
        };
        match timeout(DEPARTURE_TIMEOUT, self.leave_raft_group(&raft)).await {
            Ok(Ok(())) => tracing::info!("this manager left the Raft group"),
            Ok(Err(error)) => {
                tracing::warn!(
                    error,
                    "failed to notify the other managers that this manager is leaving"
                );
            }
            Err(_) => {
                tracing::warn!("timed out while notifying the other managers that this manager is leaving");
            }
        }
    }

    async fn leave_raft_group(&self, raft: &Raft) -> Result<(), String> {
        if raft.status().borrow().role == RaftRole::Leader {
            match raft.transfer_leadership(None).await {
                // Treat `NotLeader` as success, because another manager has already become the leader.
                Ok(_) | Err(TransferError::NotLeader { .. }) => {}
                Err(error) => return Err(error.to_string()),
            }
        }
        match self.node.managers_client().depart().await {
            Ok(()) => Ok(()),
            // The request to leave was denied, possibly because this manager has already been demoted or removed. Wait
            // until this manager is no longer in the Raft group. The wait has a timeout, because a removed member may
            // never be notified.
            Err(CallError::Denied { .. }) => {
                let own = self.node.membership_file.now().raft_id.unwrap_or_default();
                wait_until_removed(raft, own).await;
                Ok(())
            }
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Returns the number of reachable Raft voters and the total number of voters, both including this node.
///
/// Only the leader knows which managers are reachable. A follower estimates the first number by counting the managers
/// that the store lists as ready.
async fn count_managers(raft: &Raft) -> (usize, usize) {
    let leads = raft.status().borrow().role == RaftRole::Leader;
    if leads {
        let reachable_ids = raft.reachable_managers().await;
        let voters = raft.members().borrow().voters();
        return (voters.intersection(&reachable_ids).count(), voters.len());
    }
    let voters = raft.members().borrow().voters();
    let store = raft.store();
    let managers = store
        .nodes()
        .filter(|node| node.manager.is_some() && node.spec.role == Role::Manager);
    let ready = managers
        .filter(|node| node.status.state == NodeState::Ready)
        .count();
    (ready, voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_impact_depends_on_number_of_reachable_managers() {
        for (reachable, total, quorum_impact) in [
            (1, 1, QuorumImpact::Cluster),
            (2, 2, QuorumImpact::KeepsQuorum),
            (1, 2, QuorumImpact::Quorum { left: 0, total: 2 }),
            (3, 3, QuorumImpact::KeepsQuorum),
            (2, 3, QuorumImpact::Quorum { left: 1, total: 3 }),
            (5, 5, QuorumImpact::KeepsQuorum),
            (4, 5, QuorumImpact::KeepsQuorum),
            (3, 5, QuorumImpact::Quorum { left: 2, total: 5 }),
        ] {
            assert_eq!(
                QuorumImpact::of(reachable, total),
                quorum_impact,
                "{reachable} of {total}"
            );
        }
    }
}
