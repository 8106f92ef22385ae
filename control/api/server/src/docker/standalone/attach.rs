//! Connects a client to the standard streams of a standalone container, which is a container that belongs to no
//! service.

use std::convert::Infallible;
use std::future::ready;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::StreamExt;
use mesh_api::engine::frames::{self, FrameKind};
use mesh_runtime::Runtime;
use mesh_runtime::exec::{Attachment, TerminalSize};
use mesh_runtime::logs::OutputStream;
use mesh_runtime::task::{ExistingTask, RunState, TaskLaunch};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

use crate::docker::DockerApi;
use crate::docker::containers::exec::{requested_size, switch_protocols, take_upgrade};
use crate::error::{ApiError, conflict};
use crate::http::extract::Params;

/// Handles `POST /containers/ID/attach?stream=1&stdin=1&stdout=1&stderr=1`.
pub async fn attach(
    State(api): State<DockerApi>,
    Extension(container): Extension<ExistingTask>,
    params: Params,
    mut request: Request,
) -> Result<Response, ApiError> {
    if params.flag("logs") {
        return Err(ApiError::unsupported(
            "logs",
            "use /containers/ID/logs to read earlier output",
        ));
    }
    if let RunState::Exited { .. } = container.state {
        return Err(conflict("You cannot attach to a stopped container".to_owned()));
    }
    let Attachment {
        mut input, output, ..
    } = api.backend.runtime()?.attach(&container.launch.id).await?;
    let (to_container, mut chunks) = mpsc::channel::<Bytes>(1);
    if let Some(mut input) = input.take_if(|_| params.flag("stdin")) {
        tokio::spawn(async move {
            while let Some(chunk) = chunks.recv().await {
                if input.write_all(&chunk).await.is_err() {
                    return;
                }
            }
        });
    }
    let tty = container.launch.options.tty;
    let (stdout, stderr) = (params.flag("stdout"), params.flag("stderr"));
    let output = output
        .take_while(|chunk| ready(chunk.is_ok()))
        .filter_map(move |chunk| {
            // Keep `input` alive until the client disconnects, even if it is unused. Dropping it would close the
            // container's stdin.
            let _unused = &input;
            let (kind, data) = match chunk {
                Ok((OutputStream::Stdout, data)) if stdout => (FrameKind::Stdout, data),
                Ok((OutputStream::Stderr, data)) if stderr => (FrameKind::Stderr, data),
                _ => return ready(None),
            };
            ready(Some(Ok::<Bytes, Infallible>(if tty {
                data
            } else {
                frames::encode(kind, &data).into()
            })))
        });
    let output = Body::from_stream(output);
    Ok(match take_upgrade(&mut request) {
        Some(upgrade) => switch_protocols(upgrade, to_container, output, tty),
        None => Response::new(output),
    })
}

/// Handles `POST /containers/ID/resize?h=ROWS&w=COLUMNS`.
pub async fn resize(
    State(api): State<DockerApi>,
    Extension(container): Extension<ExistingTask>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    set_terminal_size(
        &*api.backend.runtime()?,
        &container.launch,
        requested_size(&params)?,
    )
    .await?;
    Ok(StatusCode::OK)
}

/// Sets the size of a container's terminal. Fails if the container has no terminal or has exited.
pub async fn set_terminal_size(
    runtime: &dyn Runtime,
    container: &TaskLaunch,
    size: TerminalSize,
) -> Result<(), ApiError> {
    let no_terminal = || conflict(format!("Container {} has no terminal", container.name));
    // Check for a terminal before attaching. The code below attaches to the container and then detaches. If the
    // container had no terminal, detaching would close its stdin.
    if !container.options.tty {
        return Err(no_terminal());
    }
    let resize = runtime
        .attach(&container.id)
        .await?
        .resize
        .ok_or_else(no_terminal)?;
    resize(size).map_err(|error| ApiError::Cluster {
        message: error.to_string(),
        retry: false,
    })
}
