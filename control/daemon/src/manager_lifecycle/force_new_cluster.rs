//! The way back when most managers are gone for good: this one goes on alone with everything it has.

use std::time::Duration;

use mesh_core::command::force_new_cluster;
use mesh_core::object::ManagerStatus;
use mesh_core::spec::Role;
use mesh_core::store::Store;
use mesh_manager::transport::LocalManager;
use mesh_raft::{ForcedCluster, Raft, RaftRole, TransactError};
use mesh_rpc::clock::now;
use tokio::time::timeout;

use super::Command;
use super::managers_client::Opinion;
use super::setup::listen;
use super::supervisor::ManagerSupervisor;
use crate::error::DaemonError;
use crate::state::Membership;

/// How long a manager that is alone may take to lead.
const ELECTION: Duration = Duration::from_secs(10);

impl ManagerSupervisor {
    pub(super) async fn carry_out(&mut self, order: Command) {
        // Whoever asked may have gone.
        match order {
            Command::ForceNewCluster(reply) => {
                let forced = self.force().await;
                let _ = reply.send(forced);
            }
            Command::PreviewNewCluster(reply) => {
                let surveyed = self.survey().await;
                let _ = reply.send(surveyed);
            }
        }
    }

    async fn survey(&mut self) -> Result<ForcedCluster, DaemonError> {
        let (membership, own) = self.own()?;
        self.stop_manager().await;
        let (config, _) = self.node.raft_config(own)?;
        let surveyed = Raft::preview_new_cluster(config).await;
        self.reopen(&membership, Opinion::None, false).await?;
        surveyed.map_err(|error| DaemonError::part("raft", &error))
    }

    async fn force(&mut self) -> Result<ForcedCluster, DaemonError> {
        let (membership, _) = self.own()?;
        self.stop_manager().await;
        let forced = self.go_alone().await;
        if forced.is_err() {
            self.reopen(&membership, Opinion::None, false).await?;
        }
        forced
    }

    /// Makes a group of this manager alone, and has the store say so before anybody is served.
    pub(super) async fn go_alone(&mut self) -> Result<ForcedCluster, DaemonError> {
        let (membership, own) = self.own()?;
        let listener = listen(membership.listen_addr).await?;
        let (config, transport) = self.node.raft_config(own)?;
        let (raft, forced) =
            Raft::force_new_cluster(config).await.map_err(|error| DaemonError::part("raft", &error))?;
        // From here on it is so, whatever happens.
        self.node.membership_file.change(|membership| membership.forcing = true).await?;
        if let Err(error) = tell(&raft, &membership, own).await {
            raft.shutdown().await;
            return Err(error);
        }
        tracing::warn!(
            dropped = forced.dropped.len(),
            uncertain = forced.uncertain,
            "this manager goes on alone"
        );
        self.node
            .membership_file
            .change(|membership| {
                (membership.forcing, membership.role) = (false, Role::Manager);
                membership.managers = vec![own.addr];
            })
            .await?;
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

/// Writes down that no other node is a manager.
async fn tell(raft: &Raft, membership: &Membership, own: LocalManager) -> Result<(), DaemonError> {
    let mut role = raft.status();
    let leads = role.wait_for(|state| matches!(state.role, RaftRole::Leader | RaftRole::Stopped));
    // Proposing says what is wrong when it does not lead.
    drop(timeout(ELECTION, leads).await);
    let status = ManagerStatus { raft_id: own.raft_id, addr: own.addr };
    let alone = |store: &Store| force_new_cluster(store, membership.node, &status, now()).map(Some);
    raft.transact(alone).await.map_err(|error| match error {
        TransactError::Refused(refusal) => refusal.into(),
        error => DaemonError::part("raft", &error),
    })
}
