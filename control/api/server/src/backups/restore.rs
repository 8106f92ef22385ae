//! Handlers that list the snapshots, and restore a volume, a directory or the whole cluster.

use std::time::Duration;

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::StatusCode;
use futures_util::StreamExt;
use futures_util::future::join_all;
use mesh_api::backup::{BackupSnapshot, ClusterRestoreRequest, ClusterRestored, RepositoryAccess};
use mesh_api::mesh::{RestoreRequest, VolumeRestored};
use mesh_convert::backup as convert;
use mesh_core::command::Refusal;
use mesh_core::features::backups::restore::{self, Rehearsal, Source};
use mesh_core::features::backups::{self, Snapshot};
use mesh_core::store::{SNAPSHOT_MAX, Store};
use mesh_manager::jobs::backups::archive::Archive;
use mesh_manager::jobs::backups::restic::Restic;
use mesh_manager::jobs::backups::restore::{self as job, fetch};
use mesh_model::id::NodeId;
use mesh_model::object::{Item, OriginalNode, Volume};
use mesh_rpc::MANAGEMENT_PORT;
use mesh_rpc::clock::now;
use mesh_rpc::entropy::SystemEntropy;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::BackupApi;
use crate::admin::backup::{blocking, decode_state, start_cluster};
use crate::cluster::change::{commit, detach};
use crate::error::{ApiError, conflict};
use crate::http::extract::{Json, Params, Path};

/// Timeout for connecting to a node of the original cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

async fn list(mut restic: Restic) -> Result<JsonResponse<Vec<BackupSnapshot>>, ApiError> {
    Ok(JsonResponse(
        restic
            .open_snapshots()
            .await?
            .into_iter()
            .map(|it| convert::snapshot(it, now()))
            .collect(),
    ))
}

fn find<'a>(all: &'a [Snapshot], id: &str, kinds: &[&str]) -> Result<&'a Snapshot, ApiError> {
    let found = all
        .iter()
        .find(|it| it.id == id && kinds.contains(&it.item.kind()));
    found.ok_or_else(|| ApiError::NotFound {
        kind: "snapshot",
        reference: id.to_owned(),
    })
}

/// Handles `GET /mesh/v1/backups/snapshots`.
///
/// Returns an array with a `BackupSnapshot` for each complete snapshot in the cluster's repository, oldest first. It
/// includes the snapshots of other clusters.
pub async fn snapshots(State(api): State<BackupApi>) -> Result<JsonResponse<Vec<BackupSnapshot>>, ApiError> {
    list(api.restic(&backups::configured(&api.store().await?)?.repository)).await
}

/// Handles `POST /mesh/v1/backups/snapshots`.
///
/// Lists the snapshots in the repository that the body describes, which is a `RepositoryAccess`. The node need not be in a
/// cluster.
pub async fn snapshots_in(
    State(api): State<BackupApi>,
    Json(access): Json<RepositoryAccess>,
) -> Result<JsonResponse<Vec<BackupSnapshot>>, ApiError> {
    list(api.restic(&convert::repository(&access)?)).await
}

/// Handles `POST /mesh/v1/backups/volumes/{name}/restore`.
///
/// Replaces the contents of a volume with the snapshot of a volume or directory whose ID is `snapshot`, and returns a
/// `VolumeRestored`. The parameter `node` selects the node. A volume that has data or is in use needs `force`.
pub async fn volume(
    State(api): State<BackupApi>,
    Path(name): Path,
    params: Params,
) -> Result<JsonResponse<VolumeRestored>, ApiError> {
    if !Volume::is_valid_name(&name) {
        return Err(ApiError::field(
            "name",
            format!("{name:?} is not a valid name of a volume"),
        ));
    }
    let restic = api.restic(&backups::configured(&api.store().await?)?.repository);
    let all = restic.snapshots().await?;
    let Snapshot { id, item, .. } = find(&all, params.text("snapshot"), &["volume", "directory"])?.clone();
    let store = api.store().await?;
    restore::check_single(&store, &name)?;
    let node = target(&store, &name, &item, params.text("node"))?;
    // The stopped tasks must be restarted even if the client disconnects.
    detach(async move {
        let cluster = api.access()?;
        let origin = item.volume().and(item.host());
        let force = params.flag("force");
        let receive = |archive| job::volume(&cluster, &name, origin, node, force, archive);
        Ok::<_, ApiError>(JsonResponse(fetch(&restic, &id, &item, receive).await?))
    })
    .await
}

/// Handles `POST /mesh/v1/backups/directories/restore`.
///
/// Replaces the contents of a directory with the snapshot whose ID is `snapshot`, and returns a `VolumeRestored`. The
/// path is the one that was saved. The parameter `node` selects the node. A directory that has contents or is in use needs
/// `force`, and so does one whose node is down.
pub async fn directory(
    State(api): State<BackupApi>,
    params: Params,
) -> Result<JsonResponse<VolumeRestored>, ApiError> {
    let restic = api.restic(&backups::configured(&api.store().await?)?.repository);
    let all = restic.snapshots().await?;
    let Snapshot { id, item, .. } = find(&all, params.text("snapshot"), &["directory"])?.clone();
    let store = api.store().await?;
    restore::check_single(&store, item.place().unwrap_or_default())?;
    let node = match params.text("node") {
        "" => restore::directory_target(&store, &item, false)
            .ok_or_else(|| conflict(format!("no node is suitable for {item}; select one with --node")))?,
        selected => store.find_node(selected).map_err(Refusal::from)?.id,
    };
    // The stopped tasks must be restarted even if the client disconnects.
    detach(async move {
        let cluster = api.access()?;
        let force = params.flag("force");
        let receive = |archive| job::directory(&cluster, &item, node, force, archive);
        Ok::<_, ApiError>(JsonResponse(fetch(&restic, &id, &item, receive).await?))
    })
    .await
}

/// Returns the node onto which `item` is restored as the volume `name`.
fn target(store: &Store, name: &str, item: &Item, selected: &str) -> Result<NodeId, ApiError> {
    let pending = store
        .backups()
        .and_then(|it| it.pending.iter().find(|it| it.item == *item));
    let pending = pending.filter(|_| item.volume().is_some());
    let found = match item {
        _ if !selected.is_empty() => Some(store.find_node(selected).map_err(Refusal::from)?.id),
        _ if let Some(pending) = pending => restore::destination(store, pending),
        Item::Volume { host: Some(_), .. } => restore::namesake(store, item),
        _ if store.volume(name).is_none() => {
            restore::target(store, item.volume()).or(restore::target(store, None))
        }
        _ => restore::target(store, Some(name)),
    };
    found.ok_or_else(|| {
        conflict(format!(
            "no node is suitable for volume {name}; select one with --node"
        ))
    })
}

/// Handles `POST /mesh/v1/backups/restore`.
///
/// Starts a cluster from a repository, with this node as its only manager, and returns a `ClusterRestored`. The body is a
/// `ClusterRestoreRequest`. The node must not be in a cluster. `GET /mesh/v1/backups` shows the remaining images and
/// volumes.
pub async fn cluster(
    State(api): State<BackupApi>,
    Json(request): Json<ClusterRestoreRequest>,
) -> Result<JsonResponse<ClusterRestored>, ApiError> {
    let ClusterRestoreRequest {
        repository,
        snapshot,
        newer_volumes,
        keep_nodes,
        mut node,
    } = request;
    let mut restic = api.restic(&convert::repository(&repository)?);
    let rehearsal = (!keep_nodes).then(|| rehearse(&mut node)).transpose()?;
    let mut snapshots = restic.open_snapshots().await?;
    let Snapshot { cluster, at, .. } = find(&snapshots, &snapshot, &["state"])?.clone();
    snapshots.retain(|it| it.cluster == cluster);
    let encoded = fetch(&restic, &snapshot, &Item::State, read_state).await?;
    let mut state = blocking(move || decode_state(&encoded)).await?;
    restore::raise_version(&restic.repository, &mut state, keep_nodes)?;
    if rehearsal.is_some() {
        check_no_volumes(&api, &state).await?;
    }
    let source = Source {
        repository: &restic.repository,
        at,
        takes_newer: newer_volumes,
        now: now(),
        snapshots: &snapshots,
    };
    let (state, omitted) = restore::prepare(state, source, rehearsal, &mut SystemEntropy);
    let pending = backups::configured(&state)?
        .pending
        .iter()
        .map(convert::pending)
        .collect();
    Ok(JsonResponse(ClusterRestored {
        cluster: start_cluster(&api.admin, &node, state).await?,
        pending,
        omitted,
    }))
}

/// Makes `node` take over the only node of a rehearsal.
fn rehearse(node: &mut RestoreRequest) -> Result<Rehearsal, ApiError> {
    if !node.replace_node.is_empty() || !node.remove_nodes.is_empty() {
        return Err(ApiError::field(
            "KeepNodes",
            "a rehearsal has none of the old nodes to replace or remove; add --keep-nodes",
        ));
    }
    let availability = mesh_convert::node::availability(&node.availability)?;
    let id = NodeId::new(&mut SystemEntropy);
    node.replace_node = id.to_string();
    "pause".clone_into(&mut node.availability);
    Ok(Rehearsal {
        node: id,
        availability,
        worker_port: MANAGEMENT_PORT,
    })
}

async fn read_state(mut file: Archive) -> Result<Vec<u8>, ApiError> {
    let mut state = Vec::new();
    while let Some(chunk) = file.next().await {
        state.extend(chunk.map_err(|error| conflict(error.to_string()))?);
        if state.len() > SNAPSHOT_MAX {
            return Err(ApiError::TooLarge { limit: SNAPSHOT_MAX });
        }
    }
    Ok(state)
}

/// Fails if this machine has one of the volumes in `state`, because that copy may be newer than the backup.
async fn check_no_volumes(api: &BackupApi, state: &Store) -> Result<(), ApiError> {
    let local = api
        .docker
        .backend
        .volumes()
        .list()
        .await?
        .into_iter()
        .map(|it| it.spec.name);
    let known: Vec<_> = local.filter(|name| state.volume(name).is_some()).collect();
    if known.is_empty() {
        return Ok(());
    }
    Err(conflict(format!(
        "this machine has volumes of the cluster, which may be newer than the backup: {}; to continue with them, add \
         --keep-nodes --replace-node NODE, or delete them with `meshctl volume rm`",
        known.join(", ")
    )))
}

/// Handles `POST /mesh/v1/backups/confirm`.
///
/// Ends a rehearsal, so that the cluster replaces its original. Without `force`, fails if the restore is incomplete or a
/// node of the original accepts connections.
pub async fn confirm(State(api): State<BackupApi>, params: Params) -> Result<StatusCode, ApiError> {
    let store = api.store().await?;
    let force = params.flag("force");
    restore::confirm(&store, force, now())?;
    let alive = if force {
        Vec::new()
    } else {
        running_originals(&store).await
    };
    if !alive.is_empty() {
        return Err(conflict(format!(
            "these nodes of the original cluster are still running, and may have newer data: {}; shut them down, or \
             restore again with --keep-nodes to take them over. If other machines have these addresses now, add --force",
            alive.join(", ")
        )));
    }
    commit(api.docker.cluster.manager()?.as_ref(), |store, _| {
        Ok(((), restore::confirm(store, force, now())?))
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn running_originals(store: &Store) -> Vec<String> {
    let originals = store
        .backups()
        .into_iter()
        .flat_map(|it| it.original_nodes.iter().flatten());
    let foreign: Vec<_> = originals
        .filter(|it| store.nodes().all(|node| node.status.addr != it.addr.ip()))
        .collect();
    let probes: Vec<_> = foreign.into_iter().map(describe_if_running).collect();
    join_all(probes).await.into_iter().flatten().collect()
}

/// Returns the name and the address of `node` if it accepts a connection.
async fn describe_if_running(node: &OriginalNode) -> Option<String> {
    timeout(CONNECT_TIMEOUT, TcpStream::connect(node.addr))
        .await
        .ok()?
        .ok()?;
    Some(format!("{} ({})", node.hostname, node.addr))
}
