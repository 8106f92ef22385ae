//! The `docker exec` endpoints. The client may connect to any manager. The command runs on the task's node
//! (`exec_runner.rs`).

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, Request, State};
use axum::http::header::{CONNECTION, CONTENT_TYPE, UPGRADE, USER_AGENT};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json as JsonResponse};
use futures_util::{FutureExt, Stream, TryStreamExt};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use mesh_api::engine::container::{ExecCreate, ExecCreated, ExecStart};
use mesh_api::engine::frames::{self, FrameKind};
use mesh_convert::reject_nul;
use mesh_rpc::envelope::seal;
use mesh_rpc::proto::{CreateExecRequest, ExecInput, ExecOutput, ExecReference, ResizeExecRequest};
use mesh_runtime::exec::{ExecCommand, TerminalSize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

use super::exec_sessions::unknown;
use super::target::{Target, document};
use super::{logs, remote};
use crate::error::ApiError;
use crate::extract::{Json, Params, Path, RawPath};
use crate::route::{TaskOperation, boxed};
use crate::{Api, wire};

/// Terminal size for clients that do not specify one.
const DEFAULT_TERMINAL_SIZE: TerminalSize = TerminalSize { rows: 24, columns: 80 };

/// Maximum number of input chunks that are queued for the command.
const INPUT_QUEUE_LENGTH: usize = 16;

/// Size of the buffer for one read from the client, in bytes.
const READ_BUFFER_SIZE: usize = 16 << 10;

/// Handles `POST /containers/ID/exec`.
pub async fn create(
    Extension(mut target): Extension<Target>,
    Json(body): Json<ExecCreate>,
) -> Result<(StatusCode, JsonResponse<ExecCreated>), ApiError> {
    let command = Some(seal(&command(body)?));
    let created = target.node.create_exec(CreateExecRequest { container: target.name, command }).await?;
    Ok((StatusCode::CREATED, JsonResponse(ExecCreated { id: created.into_inner().id })))
}

fn command(body: ExecCreate) -> Result<ExecCommand, ApiError> {
    if body.cmd.is_empty() {
        return Err(ApiError::field("Cmd", "No exec command specified"));
    }
    if body.privileged {
        return Err(ApiError::unsupported(
            "Privileged",
            "an exec command cannot have more privileges than its container; remove the option",
        ));
    }
    for (field, texts) in [("Cmd", &body.cmd), ("Env", &body.env)] {
        texts.iter().try_for_each(|text| reject_nul(field, text))?;
    }
    let some = |text: String| (!text.is_empty()).then_some(text);
    Ok(ExecCommand {
        terminal: body.tty.then(|| body.console_size.map_or(DEFAULT_TERMINAL_SIZE, size)),
        argv: body.cmd,
        env: body.env,
        user: some(body.user),
        dir: some(body.working_dir),
        input: body.attach_stdin,
    })
}

fn size([rows, columns]: [u16; 2]) -> TerminalSize {
    TerminalSize { rows, columns }
}

/// Returns the terminal size in the parameters `h` and `w` of a resize request.
pub fn requested_size(params: &Params) -> Result<TerminalSize, ApiError> {
    let number = |name: &str| {
        let value = params.number(name)?.and_then(|value| u16::try_from(value).ok());
        value.ok_or_else(|| ApiError::field(name, "the terminal size must be a number from 0 to 65535"))
    };
    Ok(size([number("h")?, number("w")?]))
}

/// Handles `GET /exec/ID/json`.
pub async fn inspect(Extension(mut target): Extension<Target>) -> Result<Response, ApiError> {
    Ok(document(target.node.inspect_exec(ExecReference { id: target.name }).await?))
}

/// Handles `POST /exec/ID/resize`.
pub async fn resize(
    Extension(mut target): Extension<Target>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let size = Some(seal(&requested_size(&params)?));
    target.node.resize_exec(ResizeExecRequest { id: target.name, size }).await?;
    Ok(StatusCode::OK)
}

/// Handles `POST /exec/ID/attach`. Starts the command on the task's node. The request body is its input and the
/// response body is its output. With `detach`, the output is discarded. `h` and `w` set the terminal size.
pub async fn attach(
    Extension(mut target): Extension<Target>,
    params: Params,
    body: Body,
) -> Result<Body, ApiError> {
    let detach = params.flag("detach");
    let size = if params.text("h").is_empty() { None } else { Some(seal(&requested_size(&params)?)) };
    let response = target
        .node
        .start_exec(input(ExecInput { id: target.name, detach, size, data: Vec::new() }, body))
        .await?;
    let is_terminal = response.metadata().contains_key(wire::TERMINAL);
    let output = response.into_inner().map_ok(move |ExecOutput { stderr, data }| {
        let kind = if stderr { FrameKind::Stderr } else { FrameKind::Stdout };
        if is_terminal { data } else { frames::encode(kind, &data) }
    });
    Ok(if detach { Body::empty() } else { Body::from_stream(output) })
}

fn input(first: ExecInput, body: Body) -> impl Stream<Item = ExecInput> + Send {
    let data = body.into_data_stream().map_while(Result::ok);
    tokio_stream::once(first).chain(data.map(|data| ExecInput { data: data.into(), ..ExecInput::default() }))
}

/// Delay between the response headers and a command's first output if the client is docker-py. That client discards
/// output that arrives together with the headers. Docker has a similar delay, because it starts the command only after
/// sending the headers.
const DOCKER_PY_OUTPUT_DELAY: std::time::Duration = std::time::Duration::from_millis(100);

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
    let (to, input) = mpsc::channel::<Bytes>(INPUT_QUEUE_LENGTH);
    let input = Body::from_stream(ReceiverStream::new(input).map(Ok::<_, Infallible>));
    let size =
        wanted.console_size.map(|[rows, columns]| format!("&h={rows}&w={columns}")).unwrap_or_default();
    let target = format!("/exec/{id}/attach?detach={}{size}", u8::from(wanted.detach));
    let mut attach_request = Request::new(input);
    *attach_request.method_mut() = Method::POST;
    *attach_request.uri_mut() = target.parse().map_err(|_| unknown(&id))?;
    attach_request.extensions_mut().insert(RawPath(id));
    let response =
        remote::route_to_task_node(api, TaskOperation::Exec, &boxed(attach), attach_request).await?;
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

/// Returns the pending upgrade of the client's connection, if the client has requested one.
pub fn take_upgrade(request: &mut Request) -> Option<OnUpgrade> {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    upgrade.filter(|_| request.headers().contains_key(UPGRADE))
}

/// Returns a `101 Switching Protocols` response. After the upgrade, a background task forwards the client's input to
/// the channel `to` and writes `output` to the client.
pub fn switch_protocols(upgrade: OnUpgrade, to: mpsc::Sender<Bytes>, output: Body, tty: bool) -> Response {
    tokio::spawn(async move {
        match upgrade.await {
            Ok(connection) => relay(TokioIo::new(connection), to, output).await,
            Err(error) => {
                tracing::debug!(%error, "failed to upgrade the client connection for exec or attach");
            }
        }
    });
    let headers = [
        (CONNECTION, HeaderValue::from_static("Upgrade")),
        (UPGRADE, HeaderValue::from_static("tcp")),
        (CONTENT_TYPE, if tty { logs::RAW } else { logs::MULTIPLEXED }),
    ];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// Forwards the client's input from `connection` to the channel `to`, and writes `output` to the client. Returns when
/// `output` ends or a write to the client fails.
async fn relay(connection: impl AsyncRead + AsyncWrite, to: mpsc::Sender<Bytes>, mut output: Body) {
    let (mut client_input, mut client_output) = tokio::io::split(connection);
    let reading = async move {
        loop {
            let mut chunk = bytes::BytesMut::with_capacity(READ_BUFFER_SIZE);
            match client_input.read_buf(&mut chunk).await {
                Ok(length) if length > 0 && to.send(chunk.freeze()).await.is_ok() => {}
                _ => return,
            }
        }
    };
    let writing = async move {
        while let Some(Ok(frame)) = output.frame().await {
            if let Ok(data) = frame.into_data()
                && client_output.write_all(&data).await.is_err()
            {
                return;
            }
        }
        // Ignore the error. Shutting down the connection fails if the client has already disconnected.
        let _ = client_output.shutdown().await;
    };
    let input = async {
        reading.await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = writing => {}
        () = input => {}
    }
}
