//! Relays a client's upgraded connection to an exec session or a forwarded port on the node of the task.

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, Request, State};
use axum::http::Method;
use axum::http::header::{CONTENT_LENGTH, USER_AGENT};
use axum::response::Response;
use futures_util::FutureExt;
use mesh_api::engine::container::ExecStart;
use mesh_node_service::exec::sessions::unknown;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

use super::route::{TaskOperation, boxed};
use super::state::Api;
use super::task_node;
use crate::docker::containers::exec::{attach, switch_protocols, take_upgrade};
use crate::error::ApiError;
use crate::http::extract::{Json, Path, RawPath};
use crate::http::next::Next;

/// Maximum number of input chunks that are queued for the command.
const INPUT_QUEUE_LENGTH: usize = 16;

/// Delay between the response headers and a command's first output if the client is docker-py. That client discards
/// output that arrives together with the headers. Docker has a similar delay, because it starts the command only after
/// sending the headers.
const DOCKER_PY_OUTPUT_DELAY: std::time::Duration = std::time::Duration::from_millis(100);

/// Returns a request body, and the channel that supplies its data.
fn input_body() -> (mpsc::Sender<Bytes>, Body) {
    let (to, input) = mpsc::channel(INPUT_QUEUE_LENGTH);
    (
        to,
        Body::from_stream(ReceiverStream::new(input).map(Ok::<_, Infallible>)),
    )
}

/// Serves a request that may upgrade its connection. `next` receives the client's data as the request body, and the
/// client receives the response body.
pub async fn tunnel(mut request: Request, next: Next<'_>) -> Response {
    let Some(upgrade) = take_upgrade(&mut request) else {
        return next.run(request).await;
    };
    let (to, input) = input_body();
    request.headers_mut().remove(CONTENT_LENGTH);
    let response = next.run(request.map(|_| input)).await;
    if response.status().is_success() {
        switch_protocols(upgrade, to, response.into_body(), false)
    } else {
        response
    }
}

/// Handles `POST /exec/ID/start`. Starts the command and upgrades the client's connection to carry its input and
/// output.
pub async fn start(
    State(api): State<Api>,
    Path(id): Path,
    mut request: Request,
) -> Result<Response, ApiError> {
    let upgrade = take_upgrade(&mut request);
    let agent = request.headers().get(USER_AGENT);
    let is_docker_py = agent.is_some_and(|agent| agent.as_bytes().starts_with(b"docker-sdk-python"));
    let Json(wanted) = Json::<ExecStart>::from_request(request, &()).await?;
    let (to, input) = input_body();
    let size = wanted
        .console_size
        .map_or_default(|[rows, columns]| format!("&h={rows}&w={columns}"));
    let target = format!("/exec/{id}/attach?detach={}{size}", u8::from(wanted.detach));
    let mut attach_request = Request::new(input);
    *attach_request.method_mut() = Method::POST;
    *attach_request.uri_mut() = target.parse().map_err(|_| unknown(&id))?;
    attach_request.extensions_mut().insert(RawPath(id));
    let response =
        task_node::route_to_task_node(api, TaskOperation::Exec, &boxed(attach), attach_request).await?;
    let Some(upgrade) = upgrade.filter(|_| response.status().is_success() && !wanted.detach) else {
        // Keep the sender for the command's standard input (`to`) alive until the command exits. Dropping the sender
        // would close standard input. If the command has a terminal, that would hang it up.
        tokio::spawn(async move { to.closed().await });
        return Ok(response);
    };
    let mut output = response.into_body();
    if is_docker_py {
        let delayed = tokio::time::sleep(DOCKER_PY_OUTPUT_DELAY).map(|()| output.into_data_stream());
        output = Body::from_stream(delayed.flatten_stream());
    }
    Ok(switch_protocols(upgrade, to, output, wanted.tty))
}
