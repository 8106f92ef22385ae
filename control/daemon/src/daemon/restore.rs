//! Handles `swarm restore`, which starts a cluster from a backup with this node as its only manager.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mesh_agent::host::node_description::hostname;
use mesh_api_server::backend::RestoreRequest;
use mesh_core::command::restore_cluster;
use mesh_core::store::Store;
use mesh_identity::{ReloadableTls, TrustBundle};
use mesh_manager::rpc_services::certificates::authority;
use mesh_model::id::NodeId;
use mesh_rpc::client;
use mesh_rpc::clock::now;
use mesh_rpc::entropy::SystemEntropy;
use tokio::time::timeout;

use super::Daemon;
use super::init::{NewCluster, first_membership, first_node, own_identity};
use crate::addresses::RequestedAddresses;
use crate::error::DaemonError;
use crate::manager_lifecycle::random_raft_id;
use crate::runtime_choice::NodeRuntime;
use crate::state::Membership;

/// Timeout for connecting to a manager that the backup lists.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

impl Daemon {
    /// Restores the cluster from `request.backup` with this node as its only manager, and returns the node's ID.
    ///
    /// Fails if the node is already in a cluster, the request is invalid, a manager from the backup is still running,
    /// or a component cannot start. A failed restore leaves the node's cluster membership unchanged.
    pub async fn restore(&self, request: RestoreRequest) -> Result<NodeId, DaemonError> {
        let daemon = self.clone();
        self.start_cluster(async move { daemon.restored_cluster(request).await })
            .await
    }

    async fn restored_cluster(&self, request: RestoreRequest) -> Result<NewCluster, DaemonError> {
        let requested = RequestedAddresses::new([
            &request.listen_addr,
            &request.advertise_addr,
            &request.data_path_addr,
        ]);
        let addresses = self.first_addresses(requested, &[]).await?;
        let backup = request.backup;
        let cluster = Arc::clone(backup.cluster().ok_or(DaemonError::NoCluster)?);
        let node = request
            .replaced_node
            .unwrap_or_else(|| NodeId::new(&mut SystemEntropy));
        let runtime = NodeRuntime::select(request.runtime, &self.inner.config);
        if request.replaced_node.is_none() {
            let volumes = runtime
                .config(&self.inner.config)
                .volumes()
                .list()
                .await
                .unwrap_or_default();
            let names: Vec<_> = volumes.into_iter().map(|volume| volume.spec.name).collect();
            check_volumes_are_not_orphaned(&backup, &names, &request.removed_nodes)?;
        }
        let membership = Membership {
            // Use a new Raft ID, so that this manager rejects Raft messages from any old manager that comes back.
            raft_id: Some(random_raft_id()),
            cluster_version: cluster.version,
            ..first_membership(node, cluster.id, &addresses, runtime)
        };
        let authority = authority(&cluster)?;
        let manager = first_node(&self.inner.config, &membership, request.availability, &authority);
        let first = restore_cluster(&backup, manager, &request.removed_nodes, now())?;
        let trust = TrustBundle::from_pem(&cluster.trust)?;
        let identity = own_identity(&authority, &membership, cluster.spec.certificate_life)?;
        check_managers_are_gone(&backup, &ReloadableTls::new(&identity, trust.clone())?).await?;
        tracing::warn!(cluster = %cluster.id, index = backup.index(), "restoring the cluster from a backup");
        let (unlock, autolock) = (cluster.unlock_key.expose().parse()?, cluster.spec.autolock);
        let data_path_port = cluster.spec.data_path_port;
        Ok(NewCluster {
            trust,
            unlock,
            autolock,
            identity,
            membership,
            data_path_port,
            backup: Some(backup),
            first,
        })
    }
}

/// Fails if `backup` records one of the local `volumes` on a node with this machine's host name, unless that node is in
/// `removed`. The restore would give this machine a new node ID, so tasks would no longer find their data.
fn check_volumes_are_not_orphaned(
    backup: &Store,
    volumes: &[String],
    removed: &[NodeId],
) -> Result<(), DaemonError> {
    let hostname = hostname();
    let is_own = |node| !removed.contains(&node) && backup.hostname(node) == hostname;
    match volumes
        .iter()
        .find(|name| backup.volume_sets_named(name).any(|set| is_own(set.node)))
    {
        Some(volume) => Err(DaemonError::VolumeOfOldNode {
            volume: volume.clone(),
            hostname,
        }),
        None => Ok(()),
    }
}

/// Connects to each manager address in `backup`, and fails if a manager of the original cluster is still running there.
/// A restore would then split the cluster, because workers could connect to either manager.
async fn check_managers_are_gone(backup: &Store, tls: &ReloadableTls) -> Result<(), DaemonError> {
    let tls = Arc::new(tls.client_config()?);
    let mut attempts = FuturesUnordered::new();
    for node in backup.nodes() {
        let Some(addr) = node.manager.as_ref().map(|manager| manager.addr) else {
            continue;
        };
        let connect = client::connect(addr.to_string(), Arc::clone(&tls));
        attempts.push(async move { (addr, timeout(CONNECT_TIMEOUT, connect).await) });
    }
    while let Some((addr, connected)) = attempts.next().await {
        if matches!(connected, Ok(Ok(_))) {
            return Err(DaemonError::ManagerStillRunning { addr });
        }
    }
    Ok(())
}
