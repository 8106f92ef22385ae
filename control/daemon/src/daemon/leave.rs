//! Handles requests to leave the cluster.

use std::sync::Arc;
use std::time::Duration;

use mesh_agent::host::node_description::hostname;
use mesh_core::command::Refusal;
use mesh_identity::LockError;
use mesh_model::spec::Role;
use mesh_process::essential;
use mesh_rpc::proto::Done;
use mesh_rpc::proto::volumes_client::VolumesClient;
use tokio::time::timeout;

use super::{Daemon, Inner, Status};
use crate::active_node::ActiveNode;
use crate::error::DaemonError;
use crate::manager_lifecycle::QuorumImpact;

/// Maximum time for the managers to list the volumes that a leaving node would abandon.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(3);

impl Daemon {
    /// Leaves the cluster: removes this node's tasks, dataplane state and membership, or cancels a join in progress.
    ///
    /// A manager requires `force`, and first asks the other managers to remove it from the Raft group. So does a
    /// node with the only current copy of a volume that a service mounts. Fails if the node is not in a cluster,
    /// another membership change is in progress, or the saved state cannot be updated.
    pub async fn leave(&self, force: bool) -> Result<(), DaemonError> {
        if !force {
            self.check_volumes().await?;
        }
        // Check how leaving would affect the Raft quorum. The check can be slow, so run it before locking the daemon's
        // status.
        let quorum_impact = if force {
            QuorumImpact::Unknown
        } else {
            self.quorum_impact().await
        };
        let member = {
            let mut status = self.status();
            match &*status {
                Status::Inactive => return Err(DaemonError::NotMember),
                Status::Changing => return Err(DaemonError::Busy),
                Status::Joining { attempt, .. } => {
                    attempt.abort();
                    *status = Status::Inactive;
                    return Ok(self.inner.state.forget()?);
                }
                Status::Locked(_) if !force => return Err(LockError::Locked.into()),
                Status::Locked(_) => {
                    *status = Status::Changing;
                    None
                }
                // A manager may leave the cluster only if `force` is set. Check the role that is assigned to the node,
                // and not whether the node is a Raft member. A demoted node can then leave even before it is removed
                // from the Raft group.
                Status::Active(member) if member.membership().now().role == Role::Manager && !force => {
                    return Err(manager_leave_error(quorum_impact));
                }
                Status::Active(member) => {
                    let member = Arc::clone(member);
                    *status = Status::Changing;
                    Some(member)
                }
            }
        };
        let Some(member) = member else {
            return self.leave_while_locked().await;
        };
        let daemon = self.clone();
        let done = essential::spawn("leave", async move { daemon.forget(member).await });
        done.await.map_err(|error| DaemonError::part("leave", &error))?
    }

    /// Fails if this node is a worker with the only current copy of a volume that a service mounts. If no manager
    /// responds, every current copy with a stamp counts.
    async fn check_volumes(&self) -> Result<(), DaemonError> {
        let Some(member) = self.member().ok().filter(|member| !member.is_manager()) else {
            return Ok(());
        };
        let channel = member.manager_channel.borrow().clone();
        let ask = async { VolumesClient::new(channel?).list_at_risk(Done {}).await.ok() };
        let volumes = if let Ok(Some(response)) = timeout(MANAGER_TIMEOUT, ask).await {
            response.into_inner().names
        } else {
            let store = member
                .membership()
                .now()
                .runtime
                .config(&self.inner.config)
                .volumes();
            let mut all = store
                .list()
                .await
                .map_err(|error| DaemonError::part("volume check before leaving", &error))?;
            all.retain(mesh_runtime::volume::Volume::is_kept);
            all.into_iter().map(|volume| volume.spec.name).collect()
        };
        if volumes.is_empty() {
            Ok(())
        } else {
            Err(Refusal::VolumesAtRisk {
                node: hostname(),
                volumes,
            }
            .into())
        }
    }

    /// Returns the effect on the quorum if this node leaves, or `Unknown` if it is not an active manager.
    async fn quorum_impact(&self) -> QuorumImpact {
        match self.member() {
            Ok(member) if member.is_manager() => member.manager().quorum_impact().await,
            Ok(_) | Err(_) => QuorumImpact::Unknown,
        }
    }

    async fn forget(&self, member: Arc<ActiveNode>) -> Result<(), DaemonError> {
        let Inner { config, state, .. } = &*self.inner;
        if let Err(error) = member
            .membership()
            .change(|membership| membership.leaving = true)
            .await
        {
            self.set_status(Status::Active(member));
            return Err(error);
        }
        // The node no longer serves the calls of its own jobs, which would record that as a failure.
        member.job_host.close();
        if member.is_manager() {
            member.manager().depart().await;
        }
        member.membership().close().await;
        member.leave(config).await;
        let forgotten = state.forget();
        self.set_status(Status::Inactive);
        Ok(forgotten?)
    }
}

/// Returns the error for a manager that tries to leave without `force`.
fn manager_leave_error(quorum_impact: QuorumImpact) -> DaemonError {
    match quorum_impact {
        QuorumImpact::Cluster => DaemonError::LastManager,
        QuorumImpact::Quorum { left, total } => DaemonError::LeaveLosesQuorum { left, total },
        QuorumImpact::KeepsQuorum => DaemonError::LeavesAsManager { warning: "" },
        QuorumImpact::Unknown => DaemonError::LeavesAsManager {
            warning: "Doing so may lose the consensus of your cluster. ",
        },
    }
}
