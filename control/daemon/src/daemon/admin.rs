//! Operator actions on a manager: unlocking, root certificate rotation and `--force-new-cluster`.

use std::sync::Arc;
use std::time::SystemTime;

use mesh_api_server::backend::InitRequest;
use mesh_core::command::begin_root_rotation;
use mesh_core::store::Store;
use mesh_identity::{LockError, UnlockKey};
use mesh_manager::jobs::root_rotation;
use mesh_model::id::NodeId;
use mesh_process::essential;
use mesh_raft::{ForcedCluster, TransactError};
use mesh_rpc::clock::now;

use super::{Daemon, Inner, Locked, Status, changed_addresses, requested_by_init};
use crate::active_node::{self, ActiveNode};
use crate::error::DaemonError;
use crate::keys::Keys;
use crate::manager_lifecycle::{ActiveManager, ManagerStart};
use crate::state::Membership;
use crate::stored_identity;

impl Daemon {
    /// Reports what `--force-new-cluster` would keep and drop, without performing it. The manager is stopped while its
    /// Raft state is read.
    ///
    /// Fails if this node is not a manager, its Raft state is unreadable, or the cluster has other managers and still
    /// has a quorum.
    pub async fn preview_new_cluster(&self) -> Result<ForcedCluster, DaemonError> {
        self.without_quorum().await?.manager().preview_new_cluster().await
    }

    /// Makes this node the only manager of its cluster and returns its node ID. The node takes the addresses that
    /// `request` specifies. Fails if this node is not a manager, if the cluster has other managers and a quorum, or if
    /// an address is invalid.
    pub(super) async fn force_new_cluster(&self, request: &InitRequest) -> Result<NodeId, DaemonError> {
        let member = self.without_quorum().await?;
        let membership = member.membership().now();
        let node = membership.node;
        let addresses =
            changed_addresses(&self.inner.config, &membership, requested_by_init(request)).await?;
        // Spawn a task so that the operation completes even if the request is cancelled.
        let forcing = essential::spawn("force-new-cluster", async move {
            member
                .membership()
                .change(|membership| membership.set_addresses(addresses))
                .await?;
            member.manager().force_new_cluster().await
        });
        forcing
            .await
            .map_err(|error| DaemonError::part("force-new-cluster", &error))??;
        Ok(node)
    }

    /// Checks that this node may force a new cluster, and returns the node's `ActiveNode`. Fails if the node is not a
    /// manager, or if the cluster has several Raft voters and still has a quorum.
    async fn without_quorum(&self) -> Result<Arc<ActiveNode>, DaemonError> {
        let member = self.member()?;
        if !member.is_manager() {
            return Err(DaemonError::NotManager);
        }
        if let Some(ActiveManager { raft, .. }) = member.manager().serving() {
            let is_only_voter = raft.members().borrow().voters().len() <= 1;
            let has_leader = raft.status().borrow().leader.is_some();
            if !is_only_voter && has_leader && raft.read().await.is_ok() {
                return Err(DaemonError::HasQuorum);
            }
        }
        Ok(member)
    }

    /// Decrypts a locked manager's keys and resumes its startup. Fails if the node is not locked, the key is wrong, or
    /// a component cannot start.
    pub async fn unlock(&self, key: &str) -> Result<(), DaemonError> {
        let key = key.parse::<UnlockKey>();
        let (locked, keys) = {
            let mut status = self.status();
            let locked = match &*status {
                Status::Locked(locked) => locked,
                Status::Active(member) if !member.is_manager() => return Err(DaemonError::NotManager),
                Status::Active(_) => return Err(LockError::NotLocked.into()),
                Status::Changing => return Err(DaemonError::Busy),
                Status::Inactive | Status::Joining { .. } => return Err(DaemonError::NoCluster),
            };
            let keys = locked.keys.unlock(&key?);
            let keys = keys
                .map_err(|error| stored_identity::key_error(&self.inner.state, &locked.membership, error))?;
            match std::mem::replace(&mut *status, Status::Changing) {
                Status::Locked(locked) => (locked, keys),
                other => {
                    *status = other;
                    return Err(DaemonError::Busy);
                }
            }
        };
        // Spawn a task so that startup completes even if the request is cancelled.
        let daemon = self.clone();
        let done = essential::spawn("unlock", async move { daemon.start_unlocked(locked, keys).await });
        done.await.map_err(|error| DaemonError::part("unlock", &error))?
    }

    async fn start_unlocked(&self, locked: Box<Locked>, keys: Keys) -> Result<(), DaemonError> {
        let Inner {
            config, state, api, ..
        } = &*self.inner;
        let membership = locked.membership.clone();
        match ActiveNode::start(config, state, membership, keys, ManagerStart::Reopen, api, None).await {
            Ok(member) => {
                tracing::info!("manager unlocked");
                self.set_status(Status::Active(Arc::new(member)));
                Ok(())
            }
            Err(error) => {
                self.set_status(Status::Locked(locked));
                Err(error)
            }
        }
    }

    /// Leaves the cluster while this manager is locked, that is, while its keys are still encrypted with the unlock
    /// key. The other managers are not notified, because this node's private key is unavailable.
    pub(super) async fn leave_while_locked(&self) -> Result<(), DaemonError> {
        let Inner { config, state, .. } = &*self.inner;
        if let Some(membership) = state.load()? {
            state.save(&Membership {
                leaving: true,
                ..membership
            })?;
        }
        active_node::clear(config, None).await;
        let forgotten = state.forget();
        self.set_status(Status::Inactive);
        Ok(forgotten?)
    }

    /// Starts rotating the cluster's root certificate. Every node then renews its certificate, and the leader completes
    /// the rotation once all have done so. Nodes stay connected throughout. Both join tokens are replaced immediately.
    ///
    /// Fails if this node is not an active manager, or if the change is rejected or cannot be committed.
    pub async fn rotate_root(&self) -> Result<(), DaemonError> {
        let raft = self.manager()?;
        let begun = |store: &Store| {
            let cluster = store.cluster().ok_or(DaemonError::NoCluster)?;
            let root = root_rotation::new_root(cluster, SystemTime::now())?;
            Ok(Some(begin_root_rotation(store, root, now())?))
        };
        raft.transact(begun).await.map_err(|error| match error {
            TransactError::Refused(error) => error,
            TransactError::Conflict(_) => DaemonError::Busy,
            error => DaemonError::part("raft", &error),
        })
    }
}
