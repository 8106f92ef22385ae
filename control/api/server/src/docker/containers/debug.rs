//! The endpoints of `meshctl debug`. A debug session is an exec session whose command runs in a temporary container
//! ([`mesh_runtime::debug`]). The container exists only while a client reads the command's output.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::{Extension, Json as JsonResponse};
use futures_util::{FutureExt, Stream, StreamExt, TryStreamExt, stream};
use mesh_api::engine::container::{ExecCreate, ExecCreated};
use mesh_core::id::TaskId;
use mesh_core::image::normalize;
use mesh_core::image::source::Source;
use mesh_rpc::entropy::SystemEntropy;
use mesh_rpc::envelope::seal;
use mesh_rpc::proto::{CreateDebugRequest, ObtainImageRequest, Piece, SaveImageRequest};
use mesh_runtime::exec::{ExecCommand, ExecSession};
use mesh_runtime::images::registries::Login;
use mesh_runtime::images::source::Search;
use mesh_runtime::logs::OutputStream;
use mesh_runtime::{Runtime, debug};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tonic::Streaming;
use tracing::Instrument;

use super::exec::{HEARTBEAT_INTERVAL, command};
use super::exec_sessions::DebugSession;
use super::{find_running, is_running};
use crate::cluster::ClusterApi;
use crate::cluster::nodes::expect_message;
use crate::cluster::target::Target;
use crate::docker::objects::image_pin::{self, KnownDigests, Resolution};
use crate::docker::{DockerApi, registries};
use crate::error::{ApiError, conflict};
use crate::http::extract::{Json, Params, Path};
use crate::http::owner::Owner;

/// Number of debug containers that the clients of one node share.
pub const CONTAINERS_MAX: usize = 16;

/// Maximum time for a node to receive or pull an image.
const IMAGE_TIMEOUT: Duration = Duration::from_mins(30);

/// Maximum time for which the command's exit status is held back until its container has been removed.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(30);

fn image(params: &Params) -> Result<String, ApiError> {
    normalize(params.text("image")).map_err(|error| ApiError::field("image", error.to_string()))
}

/// Handles `POST /mesh/v1/containers/ID/debug`.
///
/// Creates an exec instance whose command runs in a temporary container, in the task's network and PID namespaces. The
/// request and the response are those of Docker's `POST /containers/ID/exec`. Fails with status 404 and `No such image`
/// if the task's node lacks the image.
///
/// - `image`: the image of the temporary container.
pub async fn create(
    Extension(mut target): Extension<Target>,
    headers: HeaderMap,
    params: Params,
    Json(body): Json<ExecCreate>,
) -> Result<(StatusCode, JsonResponse<ExecCreated>), ApiError> {
    let request = CreateDebugRequest {
        container: target.name,
        command: Some(seal(&command(body)?)),
        image: image(&params)?,
        owner: Owner::of(&headers).to_string(),
    };
    let id = target.node.create_debug(request).await?.into_inner().id;
    Ok((StatusCode::CREATED, JsonResponse(ExecCreated { id })))
}

/// Handles `POST /mesh/v1/containers/ID/debug-image`.
///
/// Gets an image to the task's node. The node pulls an image that is in a registry, with the credentials in
/// `X-Registry-Auth`. It copies any other image from a manager, and also an image that it cannot pull.
///
/// - `image`: the name of the image.
pub async fn send_image(
    State(api): State<ClusterApi>,
    Path(name): Path,
    headers: HeaderMap,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let (store, reference) = (api.cluster.manager()?.store(), image(&params)?);
    let task = store.find_container(&name).map_err(|error| ApiError::no_container(&name, error))?;
    let node = task.node.ok_or(ApiError::NoContainer { reference: name })?;
    let login = registries::login(&headers)?;
    let resolution =
        image_pin::resolve(&api, Search::new(&reference, login.clone()), KnownDigests::default()).await;
    let Resolution { found, on_managers, .. } = resolution.ok_or(ApiError::NotManager)?;
    let mut target = api.cluster.node_client(&store, node, IMAGE_TIMEOUT)?;
    let first = ObtainImageRequest { reference: reference.clone(), ..ObtainImageRequest::default() };
    let holder = if let Source::Local(copies) | Source::Fallback(copies) = &found.source {
        copies.nodes.first().copied().ok_or(ApiError::NotManager)?
    } else {
        let login = login.map(|login| login.to_json()).unwrap_or_default();
        let pulled = target
            .obtain_image(messages(ObtainImageRequest { pull: true, login, ..first.clone() }, None))
            .await;
        match (pulled, on_managers.iter().max()) {
            (Ok(_), _) => return Ok(StatusCode::NO_CONTENT),
            (Err(_), Some(image)) => image.copy.node,
            (Err(status), None) => return Err(status.into()),
        }
    };
    let wanted = SaveImageRequest { reference, known_layers: Vec::new() };
    let archive =
        api.cluster.node_client(&store, holder, IMAGE_TIMEOUT)?.save_image(wanted).await?.into_inner();
    target.obtain_image(messages(first, Some(archive))).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn messages(
    first: ObtainImageRequest,
    archive: Option<Streaming<Piece>>,
) -> impl Stream<Item = ObtainImageRequest> + Send {
    // An error truncates the archive, which the receiving node then rejects.
    let rest = tokio_stream::StreamExt::map_while(stream::iter(archive).flatten(), |piece| {
        Some(ObtainImageRequest { data: piece.ok()?.data, ..ObtainImageRequest::default() })
    });
    stream::iter([first]).chain(rest)
}

/// Stores or pulls an image on this node, as [`send_image`] requests.
pub async fn obtain_image(
    api: &DockerApi,
    mut messages: Streaming<ObtainImageRequest>,
) -> Result<(), ApiError> {
    let ObtainImageRequest { reference, pull, login, .. } = expect_message(&mut messages).await?;
    let images = api.backend.images();
    if pull {
        let (steps, _) = mpsc::unbounded_channel();
        return Ok(images.pull(&reference, Login::from_stored(&login), steps).await?);
    }
    let archive = Body::from_stream(messages.map_ok(|message| message.data));
    api.image_uploads.stream_to(archive, |archive| images.receive(archive, &reference)).await.map(drop)
}

/// Starts `command` in a new debug container for a local task. Dropping the session's output removes the container.
pub async fn start(
    api: &DockerApi,
    task: TaskId,
    DebugSession { image, owner }: DebugSession,
    mut command: ExecCommand,
) -> Result<ExecSession, ApiError> {
    let (runtime, target) = find_running(api, &task.to_string()).await?;
    let permit = api.debug_containers.try_take(&owner).ok_or_else(|| {
        conflict(format!(
            "{owner} has used up its share of the node's {CONTAINERS_MAX} debug containers: exit one"
        ))
    })?;
    // A terminal's stream cannot carry heartbeats, so the end of its input must reveal a disconnected client.
    command.input |= command.terminal.is_some();
    let (reply, started) = oneshot::channel();
    let (in_use, released) = oneshot::channel::<()>();
    // The container belongs to a background task, so that it is removed even if this future is dropped.
    let lifecycle = async move {
        let id = TaskId::new(&mut SystemEntropy);
        let _cancelled = reply.send(debug::start(&*runtime, id, &target, image, command).await).is_err();
        tokio::select! {
            _ = released => {}
            () = stopped(&runtime, id) => {}
        }
        debug::remove(runtime, id).await;
        drop(permit);
    };
    let lifecycle = tokio::spawn(lifecycle.in_current_span());
    let session =
        started.await.map_err(|error| ApiError::Cluster { message: error.to_string(), retry: false })??;
    let output = stream::unfold((session.output, in_use), async |(mut output, in_use)| {
        let heartbeat = Some(Ok((OutputStream::Stdout, Bytes::new())));
        let chunk = timeout(HEARTBEAT_INTERVAL, output.next()).await.unwrap_or(heartbeat)?;
        Some((chunk, (output, in_use)))
    });
    let exit = async move { tokio::join!(session.exit, timeout(REMOVE_TIMEOUT, lifecycle)).0 };
    Ok(ExecSession { output: output.boxed(), exit: exit.boxed(), ..session })
}

/// Waits until the container `id` is not running.
async fn stopped(runtime: &Arc<dyn Runtime>, id: TaskId) {
    while runtime.list().await.iter().any(|task| task.launch.id == id && is_running(task)) {
        sleep(HEARTBEAT_INTERVAL).await;
    }
}
