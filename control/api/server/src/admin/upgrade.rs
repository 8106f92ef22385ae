//! Handlers that report and upgrade the cluster version. See [`mesh_core::version`].

use axum::Json;
use axum::extract::State;
use mesh_api::mesh::{NodeVersions, UpgradeStatus};
use mesh_core::command::finalize_upgrade;
use mesh_core::object::{Node, NodeState};
use mesh_core::store::Store;
use mesh_rpc::clock::now;

use super::AdminApi;
use crate::cluster::change::commit;
use crate::error::ApiError;

/// Handles `GET /mesh/v1/upgrade`.
///
/// Returns the cluster's `UpgradeStatus`.
pub async fn status(State(api): State<AdminApi>) -> Result<Json<UpgradeStatus>, ApiError> {
    Ok(Json(show(&api.cluster.manager()?.read().await?)))
}

/// Handles `POST /mesh/v1/upgrade/finalize`.
///
/// Raises the cluster version to the highest version that all nodes support, and returns the new `UpgradeStatus`. Does
/// nothing if no node supports a higher version. Fails if only some nodes do. The leader first saves a backup. If the
/// backup fails, the version stays unchanged.
pub async fn finalize(State(api): State<AdminApi>) -> Result<Json<UpgradeStatus>, ApiError> {
    let replicated = api.cluster.manager()?;
    let before = replicated.read().await?;
    if finalize_upgrade(&before, now())?.writes.is_empty() {
        return Ok(Json(show(&before)));
    }
    let backup = api.backend.save_upgrade_backup(before).await?.display().to_string();
    commit(replicated.as_ref(), |store, _| Ok(((), finalize_upgrade(store, now())?))).await?;
    Ok(Json(UpgradeStatus { backup, ..show(&replicated.store()) }))
}

fn show(store: &Store) -> UpgradeStatus {
    let versions = |Node { description, .. }: &Node| NodeVersions {
        node: description.hostname.clone(),
        engine_version: description.engine_version.clone(),
        min_cluster_version: description.versions.min,
        max_cluster_version: description.versions.max,
    };
    let members = store.nodes().filter(|node| node.status.state != NodeState::Disconnected);
    let mut nodes: Vec<_> = members.map(|node| versions(node)).collect();
    nodes.sort_by(|one, other| one.node.cmp(&other.node));
    UpgradeStatus { cluster_version: store.cluster_version(), nodes, backup: String::new() }
}
