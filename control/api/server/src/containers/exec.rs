//! Commands in containers: created and run by the node of the task, while the client's connection may end on any
//! manager.

use std::convert::Infallible;

use axum::Json as Answer;
use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, Request, State};
use axum::http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use mesh_api::engine::container::{ExecCreate, ExecCreated, ExecInspect, ExecStart};
use mesh_api::engine::frames::{self, FrameKind};
use mesh_convert::process_text;
use mesh_core::id::Entropy;
use mesh_rpc::entropy::SystemEntropy;
use mesh_runtime::exec::{ExecCommand, ExecSession, TerminalSize};
use mesh_runtime::logs::OutputStream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::exec_sessions::{ExecId, ExecState, unknown};
use super::{conflict, find_running, find_task, logs, remote};
use crate::Api;
use crate::error::ApiError;
use crate::extract::{Json, Params, Path, RawPath};
use crate::route::{TaskOperation, boxed};

/// The terminal of a client that does not tell its size.
const TERMINAL: TerminalSize = TerminalSize { rows: 24, columns: 80 };

/// Pieces of a client's input that wait for the command.
const WAITING: usize = 16;

/// Bytes that are read at once from a client.
const PIECE: usize = 16 << 10;

/// `POST /containers/ID/exec`
pub async fn create(
    State(api): State<Api>,
    Path(id): Path,
    Json(body): Json<ExecCreate>,
) -> Result<(StatusCode, Answer<ExecCreated>), ApiError> {
    let command = command(body)?;
    let (_, found) = find_running(&api, &id).await?;
    let id = ExecId { task: found.launch.id, number: SystemEntropy.next_u128() };
    if !api.exec_sessions.create(id, command) {
        return Err(conflict("too many commands run in the containers of this node".to_owned()));
    }
    Ok((StatusCode::CREATED, Answer(ExecCreated { id: id.to_string() })))
}

fn command(body: ExecCreate) -> Result<ExecCommand, ApiError> {
    if body.cmd.is_empty() {
        return Err(ApiError::field("Cmd", "No exec command specified"));
    }
    if body.privileged {
        return Err(ApiError::unsupported("Privileged", "a command has the rights of its container"));
    }
    for (field, texts) in [("Cmd", &body.cmd), ("Env", &body.env)] {
        texts.iter().try_for_each(|text| process_text(field, text))?;
    }
    let some = |text: String| (!text.is_empty()).then_some(text);
    Ok(ExecCommand {
        terminal: body.tty.then(|| body.console_size.map_or(TERMINAL, size)),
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

/// `GET /exec/ID/json`
pub async fn inspect(State(api): State<Api>, Path(id): Path) -> Result<Answer<ExecInspect>, ApiError> {
    let (exec, state) = look_up(&api, &id)?;
    let (running, pid, exit_code) = match state {
        ExecState::Created(_) => (false, 0, None),
        ExecState::Running { pid, .. } => (true, i64::from(pid), None),
        ExecState::Exited { code } => (false, 0, Some(i64::from(code))),
    };
    let container = find_task(&api, exec.task).await.map(|found| found.prepared.container_id);
    Ok(Answer(ExecInspect { id, running, exit_code, container_id: container.unwrap_or_default(), pid }))
}

/// `POST /exec/ID/resize`
pub async fn resize(State(api): State<Api>, Path(id): Path, params: Params) -> Result<StatusCode, ApiError> {
    let number = |name: &str| {
        let value = params.number(name)?.and_then(|value| u16::try_from(value).ok());
        value.ok_or_else(|| ApiError::field(name, "a number of characters is expected"))
    };
    let size = TerminalSize { rows: number("h")?, columns: number("w")? };
    match look_up(&api, &id)?.1 {
        ExecState::Running { resize: Some(resize), .. } => {
            let failed =
                |error: std::io::Error| ApiError::Cluster { message: error.to_string(), retry: false };
            resize(size).map_err(failed)?;
            Ok(StatusCode::OK)
        }
        _ => Err(conflict("the command has no terminal now".to_owned())),
    }
}

fn look_up(api: &Api, id: &str) -> Result<(ExecId, ExecState), ApiError> {
    let found = id.parse().ok().and_then(|exec| Some((exec, api.exec_sessions.get(exec)?)));
    found.ok_or_else(|| unknown(id))
}

/// `POST /exec/ID/attach`: starts the command on the node of its task. The body is its input and the answer its
/// output; with `detach` nobody reads that.
pub async fn attach(
    State(api): State<Api>,
    Path(id): Path,
    params: Params,
    body: Body,
) -> Result<Response, ApiError> {
    let exec: ExecId = id.parse()?;
    let runtime = api.backend.runtime()?;
    let command = api.exec_sessions.begin(exec).map_err(|state| match state {
        Some(_) => conflict(format!("Error: Exec command {id} is already running")),
        None => unknown(&id),
    })?;
    let started = runtime.exec(&exec.task, &command).await;
    let session = started.map_err(|error| {
        api.exec_sessions.set(exec, ExecState::Exited { code: 126 });
        ApiError::from(error)
    })?;
    api.exec_sessions.set(exec, ExecState::Running { pid: session.pid, resize: session.resize.clone() });
    let mut output = run(&api, exec, session, body, command.terminal.is_some());
    if params.switch("detach") {
        tokio::spawn(async move { while output.recv().await.is_some() {} });
        return Ok(StatusCode::OK.into_response());
    }
    Ok(Body::from_stream(ReceiverStream::new(output).map(Ok::<_, Infallible>)).into_response())
}

/// Runs a command to its end, and remembers how that was; gives its output, which ends afterwards.
fn run(
    api: &Api,
    exec: ExecId,
    session: ExecSession,
    input: Body,
    is_terminal: bool,
) -> mpsc::Receiver<Bytes> {
    let (to, output) = mpsc::channel(WAITING);
    let sessions = api.exec_sessions.clone();
    let ExecSession { input: stdin, output: mut pieces, resize: _, pid, exit } = session;
    tokio::spawn(async move {
        let mut feeding = tokio::spawn(feed(input, stdin));
        loop {
            let piece = tokio::select! {
                piece = pieces.next() => piece,
                // The user has gone, and the terminal goes with him.
                () = to.closed(), if is_terminal => break,
                _ = &mut feeding, if is_terminal => break,
            };
            let Some(Ok((stream, text))) = piece else { break };
            let kind = if stream == OutputStream::Stdout { FrameKind::Stdout } else { FrameKind::Stderr };
            let piece = if is_terminal { text } else { frames::encode(kind, &text).into() };
            // A command without a terminal runs on when nobody reads what it writes.
            let _ = to.send(piece).await;
        }
        // All that holds the terminal open.
        feeding.abort();
        sessions.set(exec, ExecState::Running { pid, resize: None });
        drop(pieces);
        let code = exit.await.unwrap_or_else(|error| {
            tracing::warn!(%exec, %error, "nobody knows how a command ended");
            i32::from(u8::MAX)
        });
        sessions.set(exec, ExecState::Exited { code });
    });
    output
}

/// Passes the client's input on until either side ends. Without a command that reads, waits for ever.
async fn feed(mut input: Body, stdin: Option<std::pin::Pin<Box<dyn AsyncWrite + Send>>>) {
    let Some(mut stdin) = stdin else { return std::future::pending().await };
    while let Some(Ok(frame)) = input.frame().await {
        if let Ok(data) = frame.into_data()
            && stdin.write_all(&data).await.is_err()
        {
            return;
        }
    }
    // One that has ended takes no end of input.
    let _ = stdin.shutdown().await;
}

/// `POST /exec/ID/start`: the client's connection becomes the command's streams.
pub async fn start(
    State(api): State<Api>,
    Path(id): Path,
    mut request: Request,
) -> Result<Response, ApiError> {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let upgrade = upgrade.filter(|_| request.headers().contains_key(UPGRADE));
    let Json(wanted) = Json::<ExecStart>::from_request(request, &()).await?;
    let (to, input) = mpsc::channel::<Bytes>(WAITING);
    let input = Body::from_stream(ReceiverStream::new(input).map(Ok::<_, Infallible>));
    let target = format!("/exec/{id}/attach{}", if wanted.detach { "?detach=1" } else { "" });
    let mut attaching = Request::new(input);
    *attaching.method_mut() = Method::POST;
    *attaching.uri_mut() = target.parse().map_err(|_| unknown(&id))?;
    attaching.extensions_mut().insert(RawPath(id));
    let answer = remote::to_task_node(api, TaskOperation::Exec, &boxed(attach), attaching).await?;
    let Some(upgrade) = upgrade.filter(|_| answer.status().is_success() && !wanted.detach) else {
        // The input has no end before the command has: it would take that for the end of its terminal.
        tokio::spawn(async move { to.closed().await });
        return Ok(answer);
    };
    tokio::spawn(async move {
        match upgrade.await {
            Ok(connection) => relay(TokioIo::new(connection), to, answer.into_body()).await,
            Err(error) => tracing::debug!(%error, "a client did not take its command's streams"),
        }
    });
    let headers = [
        (CONNECTION, HeaderValue::from_static("Upgrade")),
        (UPGRADE, HeaderValue::from_static("tcp")),
        (CONTENT_TYPE, if wanted.tty { logs::RAW } else { logs::MULTIPLEXED }),
    ];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

/// Carries input and output until the output ends, or the client takes none any more.
async fn relay(connection: impl AsyncRead + AsyncWrite, to: mpsc::Sender<Bytes>, mut output: Body) {
    let (mut client_input, mut client_output) = tokio::io::split(connection);
    let reading = async move {
        loop {
            let mut piece = bytes::BytesMut::with_capacity(PIECE);
            match client_input.read_buf(&mut piece).await {
                Ok(length) if length > 0 && to.send(piece.freeze()).await.is_ok() => {}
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
        // A client that is gone need not know.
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
