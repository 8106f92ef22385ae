//! The `docker exec` endpoints. The client may connect to any manager. The command runs on the task's node
//! ([`mesh_node_service::exec`]). `routing/exec_relay.rs` connects the two.

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json as JsonResponse};
use futures_util::{Stream, TryStreamExt};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use mesh_api::engine::container::{ExecCreate, ExecCreated};
use mesh_api::engine::frames::{self, FrameKind};
use mesh_convert::reject_nul;
use mesh_node_service::wire;
use mesh_rpc::envelope::seal;
use mesh_rpc::proto::{CreateExecRequest, ExecInput, ExecOutput, ExecReference, ResizeExecRequest};
use mesh_runtime::exec::{ExecCommand, TerminalSize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tracing::Instrument;

use super::logs;
use crate::cluster::target::{Target, document};
use crate::error::ApiError;
use crate::http::extract::{Json, Params};

/// Terminal size for clients that do not specify one.
const DEFAULT_TERMINAL_SIZE: TerminalSize = TerminalSize {
    rows: 24,
    columns: 80,
};

/// Size of the buffer for one read from the client, in bytes.
const READ_BUFFER_SIZE: usize = 16 << 10;

/// Handles `POST /containers/ID/exec`.
pub async fn create(
    Extension(mut target): Extension<Target>,
    Json(body): Json<ExecCreate>,
) -> Result<(StatusCode, JsonResponse<ExecCreated>), ApiError> {
    let command = Some(seal(&command(body)?));
    let created = target
        .node
        .create_exec(CreateExecRequest {
            container: target.name,
            command,
        })
        .await?;
    Ok((
        StatusCode::CREATED,
        JsonResponse(ExecCreated {
            id: created.into_inner().id,
        }),
    ))
}

/// Validates the body of an exec request.
pub fn command(body: ExecCreate) -> Result<ExecCommand, ApiError> {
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
        terminal: body
            .tty
            .then(|| body.console_size.map_or(DEFAULT_TERMINAL_SIZE, size)),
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
    Ok(document(
        target
            .node
            .inspect_exec(ExecReference { id: target.name })
            .await?,
    ))
}

/// Handles `POST /exec/ID/resize`.
pub async fn resize(
    Extension(mut target): Extension<Target>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let size = Some(seal(&requested_size(&params)?));
    target
        .node
        .resize_exec(ResizeExecRequest {
            id: target.name,
            size,
        })
        .await?;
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
    let size = if params.text("h").is_empty() {
        None
    } else {
        Some(seal(&requested_size(&params)?))
    };
    let response = target
        .node
        .start_exec(input(
            ExecInput {
                id: target.name,
                detach,
                size,
                data: Vec::new(),
            },
            body,
        ))
        .await?;
    let is_terminal = response.metadata().contains_key(wire::TERMINAL);
    let output = response.into_inner().map_ok(move |ExecOutput { stderr, data }| {
        let kind = if stderr {
            FrameKind::Stderr
        } else {
            FrameKind::Stdout
        };
        if is_terminal {
            data
        } else {
            frames::encode(kind, &data)
        }
    });
    Ok(if detach {
        Body::empty()
    } else {
        Body::from_stream(output)
    })
}

fn input(first: ExecInput, body: Body) -> impl Stream<Item = ExecInput> + Send {
    let data = body.into_data_stream().map_while(Result::ok);
    tokio_stream::once(first).chain(data.map(|data| ExecInput {
        data: data.into(),
        ..ExecInput::default()
    }))
}

/// Returns the pending upgrade of the client's connection, if the client has requested one.
pub fn take_upgrade(request: &mut Request) -> Option<OnUpgrade> {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    upgrade.filter(|_| request.headers().contains_key(UPGRADE))
}

/// Returns a `101 Switching Protocols` response. After the upgrade, a background task forwards the client's input to
/// the channel `to` and writes `output` to the client.
pub fn switch_protocols(upgrade: OnUpgrade, to: mpsc::Sender<Bytes>, output: Body, tty: bool) -> Response {
    let relaying = async move {
        match upgrade.await {
            Ok(connection) => relay(TokioIo::new(connection), to, output).await,
            Err(error) => {
                tracing::debug!(%error, "failed to upgrade the client connection for exec or attach");
            }
        }
    };
    tokio::spawn(relaying.in_current_span());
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
                && (client_output.write_all(&data).await.is_err() || client_output.flush().await.is_err())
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
