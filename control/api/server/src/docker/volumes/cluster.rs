//! Handlers that list, move, remove, back up and restore the volumes of any node. They run on the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, TryStreamExt, stream};
use mesh_api::mesh::{ClusterVolume, ClusterVolumes, VolumeMoveStatus, VolumeRestored};
use mesh_convert::time_text;
use mesh_core::command::{Refusal, move_volume, share_volume, use_volume};
use mesh_core::features::data::VolumeObstacle;
use mesh_core::features::{backups, data};
use mesh_core::status;
use mesh_core::store::Store;
use mesh_manager::jobs::backups::archive::Archive;
use mesh_manager::jobs::backups::restore;
use mesh_manager::node_clients::RESPONSE_TIMEOUT;
use mesh_manager::volume_finder::Inventory;
use mesh_model::id::NodeId;
use mesh_model::object::{CopyState, TaskState, VolumeSet};
use mesh_model::time::Timestamp;
use mesh_node_service::uploads::chunks;
use mesh_rpc::clock::now;
use mesh_rpc::proto::{Done, VolumeInfo, VolumeRequest};
use mesh_runtime::images::transfer::channel;
use mesh_runtime::volume::STALE_LABEL;
use tonic::Status;

use crate::cluster::ClusterApi;
use crate::cluster::backups::backup_access;
use crate::cluster::change::{commit, detach};
use crate::error::{ApiError, conflict};
use crate::http::extract::{Params, Path};

/// Queries all nodes for their volumes.
pub async fn inventory(api: &ClusterApi, store: &Store) -> Inventory {
    Inventory::read(&api.cluster.node_clients().unwrap_or_default(), store).await
}

/// Returns the node that holds the volume `name`, or `None` if no node has a current copy. If the query parameter named
/// `parameter` is set, returns that node instead of searching.
///
/// The search fails if several nodes have a current copy, or if the only copy is not where the store expects it.
async fn locate(
    api: &ClusterApi,
    store: &Store,
    name: &str,
    params: &Params,
    parameter: &str,
) -> Result<Option<NodeId>, ApiError> {
    if !params.text(parameter).is_empty() {
        return Ok(Some(
            store.find_node(params.text(parameter)).map_err(Refusal::from)?.id,
        ));
    }
    if let Some(volume) = store.cluster_volume(name).filter(|volume| volume.stamp.is_some()) {
        return match data::volume_obstacle(store, volume).filter(|obstacle| obstacle.name().is_some()) {
            Some(obstacle) => Err(conflict(format!(
                "{}; to use a particular node's copy for this command, add --{parameter}",
                data::describe_obstacle(store, name, obstacle)
            ))),
            None => Ok(store.volume_location(name).map(|set| set.node)),
        };
    }
    let inventory = inventory(api, store).await;
    let failures = &inventory.failures;
    // Also use the locations in the store. The inventory has no current copy if the node is unreachable, or if a move
    // is in its last steps.
    let recorded = store.volume_sets_named(name);
    let recorded =
        recorded.filter(|set| set.transfer.is_some() || failures.iter().any(|(node, _)| *node == set.node));
    let mut nodes: Vec<_> = inventory
        .current(name)
        .chain(recorded.map(|set| set.node))
        .collect();
    nodes.sort_unstable();
    nodes.dedup();
    if nodes.len() > 1 {
        let mut hosts: Vec<_> = nodes.iter().map(|node| store.hostname(*node)).collect();
        hosts.sort();
        let hosts = hosts.join(", ");
        return Err(conflict(format!(
            "the nodes {hosts} each have a volume {name}; select one with --{parameter}"
        )));
    }
    // Reject a copy on an unexpected node. A compromised worker could create a volume with this name to receive the
    // restored data or to forge a backup.
    let mut known = store.volume_sets_named(name).map(|set| set.node).peekable();
    if let (Some(&expected), Some(&found)) = (known.peek(), nodes.first())
        && !known.any(|node| node == found)
    {
        let [expected, found] = [expected, found].map(|node| store.hostname(node));
        return Err(conflict(format!(
            "volume {name} was last used on {expected}, but only {found} has it; select a node with --{parameter}"
        )));
    }
    Ok(nodes.pop())
}

fn not_found(name: &str) -> ApiError {
    let message =
        format!("no reachable node has a current copy of volume {name}; see `meshctl volume ls --cluster`");
    ApiError::Refused {
        status: StatusCode::NOT_FOUND,
        message,
    }
}

fn request(name: &str) -> VolumeRequest {
    let volume = Some(VolumeInfo {
        name: name.to_owned(),
        ..VolumeInfo::default()
    });
    VolumeRequest {
        volume,
        ..VolumeRequest::default()
    }
}

/// Handles `GET /mesh/v1/volumes`.
///
/// Returns the volumes of all nodes as `ClusterVolumes`. If a node cannot be queried, the volumes that it is known
/// to have are listed with the status `unreachable`.
pub async fn list(State(api): State<ClusterApi>) -> Result<Json<ClusterVolumes>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let Inventory { volumes, failures } = inventory(&api, &store).await;
    let mut volumes: Vec<_> = volumes
        .into_iter()
        .map(|(node, volume)| show(&store, node, volume))
        .collect();
    let mut warnings = Vec::new();
    for (node, error) in failures {
        warnings.push(format!(
            "cannot list the volumes of {}: {error}",
            store.hostname(node)
        ));
        for name in known_volumes(&store, node) {
            let volume = VolumeInfo {
                name: name.clone(),
                driver: "local".to_owned(),
                ..VolumeInfo::default()
            };
            volumes.push(ClusterVolume {
                status: "unreachable".to_owned(),
                ..show(&store, node, volume)
            });
        }
    }
    let failures = warnings.clone();
    for (name, obstacle) in data::blocked_volumes(&store) {
        warnings.push(data::describe_obstacle(&store, name, obstacle));
    }
    // A volume without any copy must not look as if it had never existed.
    for volume in store.volumes().filter(|volume| volume.stamp.is_some()) {
        if data::volume_obstacle(&store, volume) == Some(VolumeObstacle::Missing) {
            let (name, node, scope) = (volume.name.clone(), String::new(), volume.scope.to_string());
            let (driver, status) = ("local".to_owned(), "missing".to_owned());
            let last_backup = last_backup(&store, &name, None);
            volumes.push(ClusterVolume {
                name,
                node,
                driver,
                scope,
                status,
                last_backup,
                ..ClusterVolume::default()
            });
        }
    }
    volumes.sort_by(|one, other| (&one.name, &one.node).cmp(&(&other.name, &other.node)));
    Ok(Json(ClusterVolumes {
        volumes,
        warnings,
        failures,
    }))
}

/// Returns the volumes that the tasks of `node` have used, and its other copies of volumes that services have mounted.
fn known_volumes(store: &Store, node: NodeId) -> BTreeSet<&String> {
    let used = store.volume_sets().filter(|set| set.node == node);
    let copies = store
        .node(node)
        .into_iter()
        .flat_map(|it| it.volume_copies())
        .filter(|(name, copy)| copy.state != CopyState::Removed && store.volume(name).is_some());
    // The node's report lacks a volume with node scope for some seconds after its task has created it.
    let mounted = store
        .node_tasks(node)
        .filter(|task| task.status.state == TaskState::Running)
        .flat_map(|task| &task.volumes)
        .filter(|name| store.volume(name).is_some());
    used.flat_map(|set| &set.names)
        .chain(mounted)
        .chain(copies.map(|(name, _)| name))
        .collect()
}

fn last_backup(store: &Store, name: &str, node: Option<NodeId>) -> String {
    backups::saved_at(store, name, node).map_or_default(time_text)
}

fn show(store: &Store, node: NodeId, mut volume: VolumeInfo) -> ClusterVolume {
    let set = store.volume_sets_named(&volume.name).find(|set| set.node == node);
    let failure = set.and_then(|set| Some(format!("current (last move failed: {})", set.error.as_ref()?)));
    let record = store.volume(&volume.name);
    let obstacle = record
        .and_then(|it| data::volume_obstacle(store, it))
        .and_then(VolumeObstacle::name);
    let is_other = set.is_none()
        && store
            .cluster_volume(&volume.name)
            .is_some_and(|it| it.stamp.is_some());
    let doubt = obstacle
        .filter(|name| !is_other || *name == "diverged")
        .or(is_other.then_some("unrelated"));
    let status = set
        .and_then(|set| data::describe_move(store, set))
        .or(volume.labels.remove(STALE_LABEL));
    let status = status.or(doubt.map(str::to_owned)).or(failure);
    let users = store
        .node_tasks(node)
        .filter(|task| task.should_run() && task.volumes.contains(&volume.name));
    let stale_since = Some(volume.stale_since)
        .filter(|it| *it > 0)
        .map(|it| Timestamp::ZERO + Duration::from_secs(it));
    ClusterVolume {
        stale_since: stale_since.map_or_default(time_text),
        last_backup: last_backup(store, &volume.name, Some(node)),
        tasks: users.map(|task| task.slot_name()).collect(),
        status: status.unwrap_or_else(|| "current".to_owned()),
        node: store.hostname(node),
        name: volume.name,
        driver: volume.driver,
        scope: record.map_or_default(|it| it.scope.to_string()),
    }
}

/// Handles `POST /mesh/v1/volumes/{name}/move`.
///
/// Starts to move a volume and its task to the node `to`, and returns a `VolumeMoveStatus`. The parameter `from`
/// selects the source if several nodes have a volume of that name.
pub async fn start_move(
    State(api): State<ClusterApi>,
    Path(name): Path,
    params: Params,
) -> Result<Json<VolumeMoveStatus>, ApiError> {
    let replicated = api.cluster.manager()?;
    let store = replicated.read().await?;
    let to = store.find_node(params.text("to")).map_err(Refusal::from)?.id;
    let from = locate(&api, &store, &name, &params, "from")
        .await?
        .ok_or_else(|| not_found(&name))?;
    let listed = api
        .cluster
        .node_client(&store, from, RESPONSE_TIMEOUT)?
        .list_volumes(Done {})
        .await?;
    if !listed.get_ref().volumes.iter().any(|volume| volume.name == name) {
        let message = format!("node {} has no volume {name}", store.hostname(from));
        return Err(ApiError::Refused {
            status: StatusCode::NOT_FOUND,
            message,
        });
    }
    let id = commit(replicated.as_ref(), |store, entropy| {
        Ok(move_volume(store, &name, (from, to), now(), entropy)?)
    })
    .await?;
    move_status(State(api), Path(id.to_string())).await
}

/// Handles `POST /mesh/v1/volumes/{name}/use`.
///
/// Makes the copy on the node `node` the volume's current copy. With `empty=true` instead, gives up the volume's data.
/// Fails if the volume already has a usable current copy.
pub async fn use_copy(
    State(api): State<ClusterApi>,
    Path(name): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let node = Some(params.text("node")).filter(|node| !node.is_empty());
    if node.is_some() == params.flag("empty") {
        return Err(ApiError::field(
            "node",
            "specify either a node or empty=true".to_owned(),
        ));
    }
    commit(api.cluster.manager()?.as_ref(), |store, entropy| {
        let node = node
            .map(|node| store.find_node(node))
            .transpose()
            .map_err(Refusal::from)?;
        Ok((
            (),
            use_volume(store, &name, node.map(|node| node.id), now(), entropy)?,
        ))
    })
    .await?;
    Ok(StatusCode::OK)
}

/// Handles `DELETE /mesh/v1/volumes/{name}`.
///
/// Removes the copy of a volume on the node `node`. Fails if that node is down or has no copy, if a container uses the
/// copy, or if the volume is being moved.
pub async fn remove(
    State(api): State<ClusterApi>,
    Path(name): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    if params.text("node").is_empty() {
        return Err(ApiError::field("node", "specify the node whose copy is removed"));
    }
    let store = api.cluster.manager()?.read().await?;
    let node = store.find_node(params.text("node")).map_err(Refusal::from)?.id;
    if store.volume_sets_named(&name).any(|set| set.transfer.is_some()) {
        return Err(conflict(format!(
            "volume {name} is being moved; try again when the move has ended"
        )));
    }
    api.cluster
        .node_client(&store, node, Duration::MAX)?
        .remove_volume(request(&name))
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Handles `POST /mesh/v1/volumes/{name}/share`.
///
/// Announces that several services are about to mount a volume. A new volume then gets cluster scope even if its first
/// service has several replicas. Does nothing if the volume already has a scope.
pub async fn share(State(api): State<ClusterApi>, Path(name): Path) -> Result<StatusCode, ApiError> {
    commit(api.cluster.manager()?.as_ref(), |store, _| {
        Ok(((), share_volume(store, &name, now())))
    })
    .await?;
    Ok(StatusCode::OK)
}

/// Handles `GET /mesh/v1/nodes/ID/immovable-data`.
///
/// Returns an array of messages about the directories, anonymous volumes and tasks that a drain of the node cannot move.
pub async fn immovable_data(
    State(api): State<ClusterApi>,
    Path(id): Path,
) -> Result<Json<Vec<String>>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let node = store.find_node(&id).map_err(Refusal::from)?.id;
    Ok(Json(
        [
            status::immovable_data(&store, node),
            status::drain_obstacles(&store, node),
        ]
        .concat(),
    ))
}

/// Handles `GET /mesh/v1/volume-moves/ID`.
///
/// Returns the `VolumeMoveStatus` of a move that was started earlier.
pub async fn move_status(
    State(api): State<ClusterApi>,
    Path(id): Path,
) -> Result<Json<VolumeMoveStatus>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let set: &VolumeSet = id
        .parse()
        .ok()
        .and_then(|id| store.volume_set(id))
        .ok_or_else(|| ApiError::Refused {
            status: StatusCode::NOT_FOUND,
            message: format!("no such volume move: {id}; the volume's node may have been removed"),
        })?;
    Ok(Json(VolumeMoveStatus {
        id,
        volumes: set.names.iter().cloned().collect(),
        node: store.hostname(set.node),
        progress: data::describe_move(&store, set).unwrap_or_default(),
        error: set.error.clone().unwrap_or_default(),
    }))
}

/// Handles `GET /mesh/v1/volumes/{name}/archive`.
///
/// Returns a tar archive of a volume. The parameter `node` selects the node to read from, even if that node's copy is
/// stale.
pub async fn backup(
    State(api): State<ClusterApi>,
    Path(name): Path,
    params: Params,
) -> Result<Response, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let node = locate(&api, &store, &name, &params, "node")
        .await?
        .ok_or_else(|| not_found(&name))?;
    let mut messages = api
        .cluster
        .node_client(&store, node, RESPONSE_TIMEOUT)?
        .backup_volume(request(&name))
        .await?
        .into_inner();
    // Wait until the node has taken its snapshot, because an error in the response body cannot carry a message.
    let first = stream::iter(messages.message().await?.map(Ok));
    let messages = first.chain(messages).chain(stream::iter([Err(Status::unavailable(
        "the transfer was interrupted",
    ))]));
    let data = messages
        .try_take_while(|message| std::future::ready(Ok(!message.end)))
        .map_ok(|message| message.data);
    // The body is streamed after the handler has returned and left its span.
    let span = tracing::Span::current();
    let data = data.inspect_err(
        move |status| tracing::warn!(parent: &span, name, error = status.message(), "a volume backup failed"),
    );
    Ok(([(CONTENT_TYPE, "application/x-tar")], Body::from_stream(data)).into_response())
}

/// Handles `PUT /mesh/v1/volumes/{name}/archive`.
///
/// Replaces the contents of a volume with the tar archive in the body, and returns a `VolumeRestored`. The parameter
/// `node` selects the node, and is required for a new volume. A volume that has data or is in use needs `force`.
pub async fn restore(
    State(api): State<ClusterApi>,
    Path(name): Path,
    params: Params,
    body: Body,
) -> Result<Json<VolumeRestored>, ApiError> {
    let (sender, archive) = channel();
    // Read the whole body even after a failure, so that the client can finish sending and receive the error.
    let read = async move {
        let mut parts = body.into_data_stream();
        while let Some(part) = parts.next().await {
            let Ok(data) = part else { return };
            sender.send(data).await;
        }
        sender.end().await;
    };
    let restore = async move {
        let store = api.cluster.manager()?.read().await?;
        let node = locate(&api, &store, &name, &params, "node")
            .await?
            .ok_or_else(|| {
                conflict(format!(
                    "no reachable node has a current copy of volume {name}; select a node with --node"
                ))
            })?;
        let cluster = backup_access(&*api.cluster)?;
        let archive = Archive::new(chunks(archive));
        let restored = restore::volume(&cluster, &name, None, node, params.flag("force"), archive).await?;
        Ok::<_, ApiError>(Json(restored))
    };
    // The stopped tasks must be restarted even if the client disconnects.
    tokio::join!(read, detach(restore)).1
}
