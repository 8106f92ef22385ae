//! Runs the command of `meshctl debug` in a temporary container ([`mesh_runtime::debug`]). The container exists only
//! while a client reads the command's output.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use mesh_model::id::TaskId;
use mesh_rpc::entropy::SystemEntropy;
use mesh_runtime::exec::{ExecCommand, ExecSession};
use mesh_runtime::logs::OutputStream;
use mesh_runtime::{Runtime, debug};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use super::sessions::DebugSession;
use crate::containers::{find_running, is_running};
use crate::wire::HEARTBEAT_INTERVAL;
use crate::{DEBUG_CONTAINERS_MAX, NodeService, ServiceError};

/// Maximum time for which the command's exit status is held back until its container has been removed.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts `command` in a new debug container for a local task. Dropping the session's output removes the container.
pub async fn start(
    node: &NodeService,
    task: TaskId,
    DebugSession { image, owner }: DebugSession,
    mut command: ExecCommand,
) -> Result<ExecSession, ServiceError> {
    let (runtime, target) = find_running(node, &task.to_string()).await?;
    let permit = node.debug_containers.try_take(&owner).ok_or_else(|| {
        ServiceError::conflict(format!(
            "{owner} has used up its share of the node's {DEBUG_CONTAINERS_MAX} debug containers: exit one"
        ))
    })?;
    // A terminal's stream cannot carry heartbeats, so the end of its input must reveal a disconnected client.
    command.input |= command.terminal.is_some();
    let (reply, started) = oneshot::channel();
    let (in_use, released) = oneshot::channel::<()>();
    // The container belongs to a background task, so that it is removed even if this future is dropped.
    let lifecycle = async move {
        let id = TaskId::new(&mut SystemEntropy);
        let _cancelled = reply
            .send(debug::start(&*runtime, id, &target, image, command).await)
            .is_err();
        tokio::select! {
            _ = released => {}
            () = stopped(&runtime, id) => {}
        }
        debug::remove(runtime, id).await;
        drop(permit);
    };
    let lifecycle = tokio::spawn(lifecycle.in_current_span());
    let session = started.await.map_err(|error| ServiceError::Internal {
        message: error.to_string(),
    })??;
    let output = stream::unfold((session.output, in_use), async |(mut output, in_use)| {
        let heartbeat = Some(Ok((OutputStream::Stdout, Bytes::new())));
        let chunk = timeout(HEARTBEAT_INTERVAL, output.next())
            .await
            .unwrap_or(heartbeat)?;
        Some((chunk, (output, in_use)))
    });
    let exit = async move { tokio::join!(session.exit, timeout(REMOVE_TIMEOUT, lifecycle)).0 };
    Ok(ExecSession {
        output: output.boxed(),
        exit: exit.boxed(),
        ..session
    })
}

/// Waits until the container `id` is not running.
async fn stopped(runtime: &Arc<dyn Runtime>, id: TaskId) {
    while runtime
        .list()
        .await
        .iter()
        .any(|task| task.launch.id == id && is_running(task))
    {
        sleep(HEARTBEAT_INTERVAL).await;
    }
}
