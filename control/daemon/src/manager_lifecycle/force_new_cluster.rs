//! Recovery from a permanent loss of quorum (`swarm init --force-new-cluster`). This manager becomes the only member of
//! the Raft group and keeps its local state.

use std::time::Duration;

use mesh_core::command::force_new_cluster;
use mesh_core::store::Store;
use mesh_manager::transport::LocalManager;
use mesh_model::object::ManagerStatus;
use mesh_model::spec::Role;
use mesh_raft::{ForcedCluster, Raft, RaftRole, TransactError};
use mesh_rpc::clock::now;
use tokio::time::timeout;

use super::Command;
use super::managers_client::PeerView;
use super::setup::listen;
use super::supervisor::{ManagerSupervisor, manager_addrs};
use crate::error::DaemonError;
use crate::state::Membership;

/// Maximum time to wait for the only remaining manager to become the leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

impl ManagerSupervisor {
    pub(super) async fn handle_command(&mut self, command: Command) {
        // Run the command and send its result to the caller. Ignore a send error, which means that the caller has
        // cancelled its request.
        match command {
            Command::ForceNewCluster(reply) => {
                let forced = self.force().await;
                let _ = reply.send(forced);
            }
            Command::PreviewNewCluster(reply) => {
                let result = self.preview().await;
                let _ = reply.send(result);
            }
        }
    }

    async fn preview(&mut self) -> Result<ForcedCluster, DaemonError> {
        let (membership, own) = self.own()?;
        self.stop_manager().await;
        let (config, _) = self.node.raft_config(own)?;
        let result = Raft::preview_new_cluster(config).await;
        self.reopen(&membership, PeerView::None, false).await?;
        result.map_err(|error| DaemonError::part("raft", &error))
    }

    async fn force(&mut self) -> Result<ForcedCluster, DaemonError> {
        let (membership, _) = self.own()?;
        self.stop_manager().await;
        let forced = self.become_sole_manager().await;
        if forced.is_err() {
            self.reopen(&membership, PeerView::None, false).await?;
        }
        forced
    }

    /// Makes this manager the only member of the Raft group. The change is committed to the store before the manager
    /// serves any request.
    ///
    /// Fails if the manager port or the Raft state cannot be opened, or if the change cannot be persisted.
    pub(super) async fn become_sole_manager(&mut self) -> Result<ForcedCluster, DaemonError> {
        let (membership, own) = self.own()?;
        let listener = listen(membership.listen_addr).await?;
        let (config, transport) = self.node.raft_config(own)?;
        let (raft, forced) = Raft::force_new_cluster(config)
            .await
            .map_err(|error| DaemonError::part("raft", &error))?;
        // Persist the `forcing` flag, so that the daemon resumes `--force-new-cluster` after a restart. The operation
        // cannot be abandoned now, because the other Raft members have already been removed permanently.
        self.node
            .membership_file
            .change(|membership| membership.forcing = true)
            .await?;
        if let Err(error) = commit_sole_manager(&raft, &membership, own).await {
            raft.shutdown().await;
            return Err(error);
        }
        tracing::warn!(
            dropped = forced.dropped.len(),
            uncertain = forced.uncertain,
            "forced a new cluster; this node is now the only manager"
        );
        self.node
            .membership_file
            .change(|membership| {
                (membership.forcing, membership.role) = (false, Role::Manager);
                membership.managers = vec![own.addr];
                membership.joined_through = crate::state::JoinAddresses::default();
            })
            .await?;
        self.addrs = manager_addrs(&membership);
        self.node.managers.add(&[own.addr]);
        self.run_manager(raft, transport, listener)?;
        Ok(forced)
    }

    fn own(&self) -> Result<(Membership, LocalManager), DaemonError> {
        let membership = self.node.membership_file.now();
        let raft_id = membership.raft_id.ok_or(DaemonError::NotManager)?;
        let addr = membership.manager_addr();
        Ok((membership, LocalManager { raft_id, addr }))
    }
}

/// Commits a transaction that makes this node the only manager in the store.
async fn commit_sole_manager(
    raft: &Raft,
    membership: &Membership,
    own: LocalManager,
) -> Result<(), DaemonError> {
    let mut role = raft.status();
    let leads = role.wait_for(|state| matches!(state.role, RaftRole::Leader | RaftRole::Stopped));
    // Wait for this manager to become the leader. Ignore a timeout, because the transaction below then fails with a
    // clearer error.
    drop(timeout(ELECTION_TIMEOUT, leads).await);
    let status = ManagerStatus {
        raft_id: own.raft_id,
        addr: own.addr,
    };
    let decide = |store: &Store| force_new_cluster(store, membership.node, &status, now()).map(Some);
    raft.transact(decide).await.map_err(|error| match error {
        TransactError::Refused(refusal) => refusal.into(),
        error => DaemonError::part("raft", &error),
    })
}
