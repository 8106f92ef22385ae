//! Handlers that list, move, back up and restore the volumes of any node. They run on the leader.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use mesh_api::mesh::{ClusterVolume, ClusterVolumes, VolumeMoveStatus, VolumeRestored};
use mesh_convert::task::error_text;
use mesh_convert::time_text;
use mesh_core::backups::restore;
use mesh_core::command::{Refusal, move_volume, record_volume, revive_tasks, share_volume, use_volume};
use mesh_core::id::NodeId;
use mesh_core::object::{Item, NodeState, VolumeSet};
use mesh_core::store::{Store, VolumeObstacle};
use mesh_core::time::Timestamp;
use mesh_manager::node_clients::{RESPONSE_TIMEOUT, check_node_is_up};
use mesh_rpc::clock::now;
use mesh_rpc::proto::{Done, RestoredVolume, VolumeInfo, VolumeMessage, VolumeRequest};
use mesh_runtime::images::transfer::{Receiver, channel};
use mesh_runtime::volume::STALE_LABEL;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::node::archive_messages;
use crate::cluster::ClusterApi;
use crate::cluster::change::{commit, detach};
use crate::cluster::nodes::NodeError;
use crate::error::{ApiError, conflict};
use crate::http::extract::{Params, Path};

/// Timeout for listing the volumes of one node.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for which a restore waits for the leader to stop the tasks on the volume's previous node, and the interval of its
/// checks.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(30);
const SWITCH_POLL: Duration = Duration::from_millis(50);

/// The volumes that the nodes have reported.
#[derive(Default)]
struct Inventory {
    volumes: Vec<(NodeId, VolumeInfo)>,
    /// The nodes that could not be queried.
    failures: Vec<(NodeId, NodeError)>,
}

impl Inventory {
    async fn read(api: &ClusterApi, store: &Store) -> Self {
        let list = async |node| {
            let mut client = api.cluster.node_client(store, node, RESPONSE_TIMEOUT)?;
            let listed = timeout(LIST_TIMEOUT, client.list_volumes(Done {})).await;
            listed
                .map_err(|_| NodeError::TimedOut { limit: LIST_TIMEOUT })?
                .map_err(|status| NodeError::Api(status.into()))
        };
        let members = store.nodes().filter(|node| node.status.state != NodeState::Disconnected);
        let nodes: Vec<_> = members.map(|node| node.id).collect();
        let mut inventory = Self::default();
        for (node, listed) in nodes.iter().zip(join_all(nodes.iter().map(|node| list(*node))).await) {
            match listed {
                Ok(listed) => {
                    inventory.volumes.extend(listed.into_inner().volumes.into_iter().map(|it| (*node, it)));
                }
                Err(error) => inventory.failures.push((*node, error)),
            }
        }
        inventory
    }

    /// Returns the nodes that hold a current (not stale) copy of the volume `name`.
    fn current(&self, name: &str) -> impl Iterator<Item = NodeId> {
        let is_current =
            move |volume: &VolumeInfo| volume.name == name && !volume.labels.contains_key(STALE_LABEL);
        self.volumes.iter().filter(move |(_, volume)| is_current(volume)).map(|(node, _)| *node)
    }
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
        return Ok(Some(store.find_node(params.text(parameter)).map_err(Refusal::from)?.id));
    }
    if let Some(volume) = store.cluster_volume(name).filter(|volume| volume.stamp.is_some()) {
        return match store.volume_obstacle(volume).filter(|obstacle| obstacle.name().is_some()) {
            Some(obstacle) => Err(conflict(format!(
                "{}; to use a particular node's copy for this command, add --{parameter}",
                store.describe_obstacle(name, obstacle)
            ))),
            None => Ok(store.volume_location(name).map(|set| set.node)),
        };
    }
    let inventory = Inventory::read(api, store).await;
    let failures = &inventory.failures;
    // Also use the locations in the store. The inventory has no current copy if the node is unreachable, or if a move
    // is in its last steps.
    let recorded = store.volume_sets_named(name);
    let recorded =
        recorded.filter(|set| set.transfer.is_some() || failures.iter().any(|(node, _)| *node == set.node));
    let mut nodes: Vec<_> = inventory.current(name).chain(recorded.map(|set| set.node)).collect();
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
    ApiError::Refused { status: StatusCode::NOT_FOUND, message }
}

fn request(name: &str) -> VolumeRequest {
    let volume = Some(VolumeInfo { name: name.to_owned(), ..VolumeInfo::default() });
    VolumeRequest { volume, ..VolumeRequest::default() }
}

/// Handles `GET /mesh/v1/volumes`.
///
/// Returns the volumes of all nodes as `ClusterVolumes`. If a node cannot be queried, the volumes that its tasks are
/// known to have used are listed with the status `unreachable`.
pub async fn list(State(api): State<ClusterApi>) -> Result<Json<ClusterVolumes>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let Inventory { volumes, failures } = Inventory::read(&api, &store).await;
    let mut volumes: Vec<_> = volumes.into_iter().map(|(node, volume)| show(&store, node, volume)).collect();
    let mut warnings = Vec::new();
    for (node, error) in failures {
        warnings.push(format!("cannot list the volumes of {}: {error}", store.hostname(node)));
        for name in store.volume_sets().filter(|set| set.node == node).flat_map(|set| &set.names) {
            let volume =
                VolumeInfo { name: name.clone(), driver: "local".to_owned(), ..VolumeInfo::default() };
            volumes.push(ClusterVolume { status: "unreachable".to_owned(), ..show(&store, node, volume) });
        }
    }
    for (name, obstacle) in store.blocked_volumes() {
        warnings.push(store.describe_obstacle(name, obstacle));
    }
    // A volume without any copy must not look as if it had never existed.
    for volume in store.volumes().filter(|volume| volume.stamp.is_some()) {
        if store.volume_obstacle(volume) == Some(VolumeObstacle::Missing) {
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
    Ok(Json(ClusterVolumes { volumes, warnings }))
}

fn last_backup(store: &Store, name: &str, node: Option<NodeId>) -> String {
    store.saved_at(name, node).map(time_text).unwrap_or_default()
}

fn show(store: &Store, node: NodeId, mut volume: VolumeInfo) -> ClusterVolume {
    let set = store.volume_sets_named(&volume.name).find(|set| set.node == node);
    let failure = set.and_then(|set| Some(format!("current (last move failed: {})", set.error.as_ref()?)));
    let record = store.volume(&volume.name);
    let obstacle = record.and_then(|it| store.volume_obstacle(it)).and_then(VolumeObstacle::name);
    let is_other = set.is_none() && store.cluster_volume(&volume.name).is_some_and(|it| it.stamp.is_some());
    let doubt = obstacle.filter(|name| !is_other || *name == "diverged").or(is_other.then_some("unrelated"));
    let status = set.and_then(|set| store.describe_move(set)).or(volume.labels.remove(STALE_LABEL));
    let status = status.or(doubt.map(str::to_owned)).or(failure);
    let users =
        store.node_tasks(node).filter(|task| task.should_run() && task.volumes.contains(&volume.name));
    let stale_since =
        Some(volume.stale_since).filter(|it| *it > 0).map(|it| Timestamp::ZERO + Duration::from_secs(it));
    ClusterVolume {
        stale_since: stale_since.map(time_text).unwrap_or_default(),
        last_backup: last_backup(store, &volume.name, Some(node)),
        tasks: users.map(|task| task.slot_name()).collect(),
        status: status.unwrap_or_else(|| "current".to_owned()),
        node: store.hostname(node),
        name: volume.name,
        driver: volume.driver,
        scope: record.map(|it| it.scope.to_string()).unwrap_or_default(),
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
    let from = locate(&api, &store, &name, &params, "from").await?.ok_or_else(|| not_found(&name))?;
    let listed = api.cluster.node_client(&store, from, RESPONSE_TIMEOUT)?.list_volumes(Done {}).await?;
    if !listed.get_ref().volumes.iter().any(|volume| volume.name == name) {
        let message = format!("node {} has no volume {name}", store.hostname(from));
        return Err(ApiError::Refused { status: StatusCode::NOT_FOUND, message });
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
        return Err(ApiError::field("node", "specify either a node or empty=true".to_owned()));
    }
    commit(api.cluster.manager()?.as_ref(), |store, entropy| {
        let node = node.map(|node| store.find_node(node)).transpose().map_err(Refusal::from)?;
        Ok(((), use_volume(store, &name, node.map(|node| node.id), now(), entropy)?))
    })
    .await?;
    Ok(StatusCode::OK)
}

/// Handles `POST /mesh/v1/volumes/{name}/share`.
///
/// Announces that several services are about to mount a volume. A new volume then gets cluster scope even if its first
/// service has several replicas. Does nothing if the volume already has a scope.
pub async fn share(State(api): State<ClusterApi>, Path(name): Path) -> Result<StatusCode, ApiError> {
    commit(api.cluster.manager()?.as_ref(), |store, _| Ok(((), share_volume(store, &name, now())))).await?;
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
    Ok(Json([store.immovable_data(node), store.drain_obstacles(node)].concat()))
}

/// Handles `GET /mesh/v1/volume-moves/ID`.
///
/// Returns the `VolumeMoveStatus` of a move that was started earlier.
pub async fn move_status(
    State(api): State<ClusterApi>,
    Path(id): Path,
) -> Result<Json<VolumeMoveStatus>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let set: &VolumeSet =
        id.parse().ok().and_then(|id| store.volume_set(id)).ok_or_else(|| ApiError::Refused {
            status: StatusCode::NOT_FOUND,
            message: format!("no such volume move: {id}; the volume's node may have been removed"),
        })?;
    Ok(Json(VolumeMoveStatus {
        id,
        volumes: set.names.iter().cloned().collect(),
        node: store.hostname(set.node),
        progress: store.describe_move(set).unwrap_or_default(),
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
    let node = locate(&api, &store, &name, &params, "node").await?.ok_or_else(|| not_found(&name))?;
    let mut messages = api
        .cluster
        .node_client(&store, node, RESPONSE_TIMEOUT)?
        .backup_volume(request(&name))
        .await?
        .into_inner();
    // Wait until the node has taken its snapshot, because an error in the response body cannot carry a message.
    let first = stream::iter(messages.message().await?.map(Ok));
    let messages =
        first.chain(messages).chain(stream::iter([Err(Status::unavailable("the transfer was interrupted"))]));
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
        let node = locate(&api, &store, &name, &params, "node").await?.ok_or_else(|| {
            conflict(format!(
                "no reachable node has a current copy of volume {name}; select a node with --node"
            ))
        })?;
        restore_onto(&api, &name, None, node, params.flag("force"), archive).await.map(Json)
    };
    // The stopped tasks must be restarted even if the client disconnects.
    tokio::join!(read, detach(restore)).1
}

/// Replaces the contents of the volume `name` on `node` with `archive`, and restarts the volume's tasks. Without `force`,
/// fails if any node has or may have data in that volume.
/// `origin` is the [host](Item::host) of the archive, if it comes from the repository.
pub async fn restore_onto(
    api: &ClusterApi,
    name: &str,
    origin: Option<&str>,
    node: NodeId,
    force: bool,
    archive: Receiver,
) -> Result<VolumeRestored, ApiError> {
    let replicated = api.cluster.manager()?;
    let store = replicated.read().await?;
    // Reject a restore during a move, unless the node with the current copy is down. That move cannot finish, so a
    // restore may be the only way to recover the volume.
    let is_moving = |set: &VolumeSet| set.transfer.is_some() && check_node_is_up(&store, set.node).is_ok();
    if store.volume_sets_named(name).any(|set| is_moving(set)) {
        return Err(conflict(format!("volume {name} is being moved; try again when the move has ended")));
    }
    if let Some(other) = store.other_holder(name, node).filter(|_| !force) {
        return Err(conflict(format!(
            "volume {name} has data on another node, {}, which may be newer; add --force to replace it",
            store.hostname(other)
        )));
    }
    let labels = store.volume_labels(name).into_iter().collect();
    let volume = Some(VolumeInfo { name: name.to_owned(), labels, ..VolumeInfo::default() });
    let request = Some(VolumeRequest { volume, overwrite: force, ..VolumeRequest::default() });
    let first = stream::iter([VolumeMessage { request, ..VolumeMessage::default() }]);
    let upload = first.chain(tokio_stream::StreamExt::map_while(archive_messages(archive), Result::ok));
    let RestoredVolume { stopped, previous, lacks_digest } =
        api.cluster.node_client(&store, node, Duration::MAX)?.restore_volume(upload).await?.into_inner();
    let inventory = Inventory::read(api, &store).await;
    let may_have_copy =
        |node| inventory.current(name).chain(inventory.failures.iter().map(|it| it.0)).any(|it| it == node);
    commit(replicated.as_ref(), |store, entropy| {
        let mut transaction = record_volume(store, name, node, may_have_copy, now(), entropy);
        let item = Item::Volume { name: name.to_owned(), host: origin.map(str::to_owned) };
        transaction.writes.extend(restore::record(store, &item, None, now()).writes);
        Ok(((), transaction))
    })
    .await?;
    let restarted = if stopped.is_empty() {
        Vec::new()
    } else {
        commit(replicated.as_ref(), |store, entropy| Ok(revive_tasks(store, node, &stopped, now(), entropy)))
            .await?
    };
    // A client would take a task that still serves the old data for the end of the rollout.
    let deadline = Instant::now() + SWITCH_TIMEOUT;
    while restore::serves_elsewhere(&replicated.store(), name, node) && Instant::now() < deadline {
        sleep(SWITCH_POLL).await;
    }
    let (store, mut services, mut warnings) = (replicated.store(), Vec::new(), Vec::new());
    for (service, waiting) in restore::dependents(&store, name, node) {
        match waiting.map(|task| (task.slot_name(), error_text(task, &store))) {
            None => services.push(service.spec.name.to_string()),
            Some((task, reason)) => warnings.push(format!("task {task} cannot start yet: {reason}")),
        }
    }
    Ok(VolumeRestored {
        node: store.hostname(node),
        stopped,
        restarted,
        previous,
        lacks_digest,
        services,
        warnings,
    })
}
