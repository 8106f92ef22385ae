//! Handlers that list, inspect, update and delete nodes.

use std::time::Duration;

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::StatusCode;
use futures_util::StreamExt;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::node::{Node as WireNode, NodeSpec};
use mesh_convert::node::{self, View};
use mesh_core::command::{Refusal, remove_node, update_node};
use mesh_core::store::Store;
use mesh_model::object::Node;
use mesh_model::spec::{NodeSpec as CoreSpec, Role};
use mesh_rpc::clock::now;
use mesh_watch::ReplicatedStore;
use tokio::time::timeout;

use crate::cluster::ClusterApi;
use crate::cluster::change::commit;
use crate::cluster::nodes::find_for_removal;
use crate::error::ApiError;
use crate::http::extract::{Json, Params, Path};

const FILTERS: [&str; 6] = ["id", "name", "label", "node.label", "membership", "role"];

/// Maximum time to wait for a demoted manager to leave the Raft group.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Handles `GET /nodes`.
pub async fn list(
    State(api): State<ClusterApi>,
    params: Params,
) -> Result<JsonResponse<Vec<WireNode>>, ApiError> {
    let replicated = api.cluster.manager()?;
    let filters = params.filters(&FILTERS)?;
    filters.check_values("role", &["manager", "worker"])?;
    filters.check_values("membership", &["accepted", "pending"])?;
    let store = replicated.read().await?;
    let view = View::new(replicated.peers(), &store);
    let wanted = store.nodes().filter(|node| matches(node, &filters));
    Ok(JsonResponse(
        wanted.map(|found| node::show(found, &view)).collect(),
    ))
}

fn matches(node: &Node, filters: &Filters) -> bool {
    filters.any("id", |id| node.id.to_string().starts_with(id.as_str()))
        && filters.any("name", |name| {
            node.description.hostname.starts_with(name.as_str())
        })
        && filters.any("role", |role| node.spec.role.as_str() == role)
        && filters.any("membership", |membership| membership == "accepted")
        && filters.labels("label", &node.description.engine.labels())
        && filters.labels("node.label", &node.spec.labels)
}

/// Handles `GET /nodes/ID`.
pub async fn inspect(
    State(api): State<ClusterApi>,
    Path(id): Path,
) -> Result<JsonResponse<WireNode>, ApiError> {
    let replicated = api.cluster.manager()?;
    let store = replicated.read().await?;
    let found = store.find_node(&id).map_err(Refusal::from)?;
    Ok(JsonResponse(node::show(
        found,
        &View::new(replicated.peers(), &store),
    )))
}

/// Handles `POST /nodes/ID/update`.
pub async fn update(
    State(api): State<ClusterApi>,
    Path(id): Path,
    params: Params,
    Json(wanted): Json<NodeSpec>,
) -> Result<StatusCode, ApiError> {
    let replicated = api.cluster.manager()?;
    let version = params.version("node")?;
    let spec = node::spec(&wanted)?;
    let reachable = replicated.reachable_managers().await;
    commit(replicated.as_ref(), |store, _| {
        let id = store.find_node(&id).map_err(Refusal::from)?.id;
        Ok((
            (),
            update_node(store, id, version, spec.clone(), &reachable, now())?,
        ))
    })
    .await?;
    Ok(StatusCode::OK)
}

/// Handles `DELETE /nodes/ID`.
pub async fn remove(
    State(api): State<ClusterApi>,
    Path(id): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let replicated = api.cluster.manager()?;
    let force = params.flag("force");
    if force {
        demote_before_removal(replicated.as_ref(), &id).await?;
    }
    let reachable = replicated.reachable_managers().await;
    commit(replicated.as_ref(), |store, _| {
        let id = find_for_removal(store, &id).map_err(Refusal::from)?;
        Ok(((), remove_node(store, id, force, &reachable, now())?))
    })
    .await?;
    Ok(StatusCode::OK)
}

/// Demotes a manager and waits until it has left the Raft group. Does nothing for a worker. Fails with 503 if the node
/// is still a manager after the wait.
///
/// A manager must be demoted before it is deleted from the store. The other managers may need its vote to remove it
/// from the Raft group, and they reject messages from deleted nodes.
async fn demote_before_removal(replicated: &dyn ReplicatedStore, reference: &str) -> Result<(), ApiError> {
    let mut store_events = replicated.events();
    let store = replicated.read().await?;
    let id = find_for_removal(&store, reference).map_err(Refusal::from)?;
    let is_manager = |store: &Store| store.node(id).is_some_and(|node| node.manager.is_some());
    if !is_manager(&store) {
        return Ok(());
    }
    let reachable = replicated.reachable_managers().await;
    commit(replicated, |store, _| {
        let node = store.node(id).ok_or_else(|| ApiError::NotFound {
            kind: "node",
            reference: id.to_string(),
        })?;
        let spec = CoreSpec {
            role: Role::Worker,
            ..node.spec.clone()
        };
        Ok((
            (),
            update_node(store, id, node.meta.version, spec, &reachable, now())?,
        ))
    })
    .await?;
    let gone = async {
        while is_manager(&replicated.store()) && replicated.peers().is_local_leader {
            if store_events.next().await.is_none() {
                return;
            }
        }
    };
    // Wait for the demoted node to leave the Raft group. Ignore a timeout, because the check below fails if the node is
    // still a manager.
    drop(timeout(DEMOTION_TIMEOUT, gone).await);
    if is_manager(&replicated.store()) {
        let message = format!("node {id} has been demoted but has not left the Raft group yet: try again");
        return Err(ApiError::Cluster { message, retry: true });
    }
    Ok(())
}
