//! Runs `exec` commands in this node's containers.

mod debug;
pub mod sessions;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mesh_api::engine::container::ExecInspect;
use mesh_model::id::Entropy;
use mesh_rpc::entropy::SystemEntropy;
use mesh_rpc::envelope::open;
use mesh_rpc::proto::{ExecInput, ExecOutput};
use mesh_runtime::exec::{ExecCommand, ExecSession, TerminalSize};
use mesh_runtime::logs::OutputStream;
use mesh_runtime::native::is_built_in;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tracing::Instrument;

use self::sessions::{DebugSession, ExecId, ExecState, unknown};
use crate::containers::{find_running, find_task};
use crate::wire::expect_message;
use crate::{NodeService, ServiceError, detach};

/// Maximum number of output chunks that are queued for a slow client.
const OUTPUT_QUEUE_LENGTH: usize = 16;

/// Creates an exec session for `command` in a running container, without starting the command. Fails if too many exec
/// commands are running on this node, or if the node lacks the image of a `debug` session.
pub async fn create(
    node: &NodeService,
    container: &str,
    command: ExecCommand,
    debug: Option<DebugSession>,
) -> Result<ExecId, ServiceError> {
    let (_, found) = find_running(node, container).await?;
    if let Some(debug) = debug.as_ref().filter(|debug| !is_built_in(&debug.image)) {
        node.backend.images().inspect(&debug.image).await?;
    }
    let id = ExecId {
        task: found.launch.id,
        number: SystemEntropy.next_u128(),
    };
    if !node.exec_sessions.create(id, command, debug) {
        return Err(ServiceError::conflict(
            "too many exec commands are running on this node: wait for some to exit and try again".to_owned(),
        ));
    }
    Ok(id)
}

pub async fn inspect(node: &NodeService, id: String) -> Result<ExecInspect, ServiceError> {
    let exec: ExecId = id.parse()?;
    let (running, pid, exit_code) = match node.exec_sessions.get(exec).ok_or_else(|| unknown(&id))? {
        ExecState::Created(..) => (false, 0, None),
        ExecState::Running { pid, .. } => (true, i64::from(pid), None),
        ExecState::Exited { code } => (false, 0, Some(i64::from(code))),
    };
    let container = find_task(node, exec.task)
        .await
        .map(|found| found.prepared.container_id);
    Ok(ExecInspect {
        id,
        running,
        exit_code,
        container_id: container.unwrap_or_default(),
        pid,
    })
}

pub fn resize(node: &NodeService, id: &str, size: TerminalSize) -> Result<(), ServiceError> {
    match node.exec_sessions.get(id.parse()?).ok_or_else(|| unknown(id))? {
        ExecState::Running {
            resize: Some(resize), ..
        } => resize(size).map_err(|error| ServiceError::Internal {
            message: error.to_string(),
        }),
        _ => Err(ServiceError::conflict(
            "cannot resize: the exec command is not running or has no terminal".to_owned(),
        )),
    }
}

/// Starts the exec session whose ID is in the first message of `input`. Returns the command's output, and whether the
/// command has a terminal.
pub async fn start(
    node: &NodeService,
    mut input: Streaming<ExecInput>,
) -> Result<(BoxStream<'static, ExecOutput>, bool), ServiceError> {
    let ExecInput {
        id,
        detach: is_detached,
        size,
        ..
    } = expect_message(&mut input).await?;
    let size = size
        .map(|size| open("the terminal size", Some(&size)))
        .transpose()?;
    let exec: ExecId = id.parse()?;
    let runtime = node.backend.runtime()?;
    let (mut command, debug) = node.exec_sessions.begin(exec).map_err(|state| match state {
        Some(_) => ServiceError::conflict(format!("Error: Exec command {id} is already running")),
        None => unknown(&id),
    })?;
    command.terminal = command.terminal.map(|created| size.unwrap_or(created));
    let is_terminal = command.terminal.is_some();
    let is_debug = debug.is_some();
    let task = exec.task;
    let service = node.clone();
    // Start the command in the background. A cancelled request would leave the session marked as running.
    let starting = async move {
        let node = &service;
        let started = match debug {
            Some(_) if is_detached => Err(ServiceError::unsupported(
                "Detach",
                "a debug container ends with its client",
            )),
            Some(debug) => debug::start(node, task, debug, command).await,
            None => runtime.exec(&task, &command).await.map_err(ServiceError::from),
        };
        let session =
            started.inspect_err(|_| node.exec_sessions.set(exec, ExecState::Exited { code: 126 }))?;
        node.exec_sessions.set(
            exec,
            ExecState::Running {
                pid: session.pid,
                resize: session.resize.clone(),
            },
        );
        Ok::<_, ServiceError>(run(node, exec, session, input, is_terminal, is_debug))
    };
    let mut output = detach(starting).await?;
    if is_detached {
        tokio::spawn(async move { while output.recv().await.is_some() {} });
        return Ok((stream::empty().boxed(), is_terminal));
    }
    Ok((ReceiverStream::new(output).boxed(), is_terminal))
}

/// Runs a command to completion in the background and records the exit code. Returns a channel that carries the
/// command's output. The channel closes after the exit code has been recorded.
fn run(
    node: &NodeService,
    exec: ExecId,
    session: ExecSession,
    input: Streaming<ExecInput>,
    is_terminal: bool,
    is_debug: bool,
) -> mpsc::Receiver<ExecOutput> {
    let (to, output) = mpsc::channel(OUTPUT_QUEUE_LENGTH);
    let sessions = node.exec_sessions.clone();
    let ExecSession {
        input: stdin,
        output: mut chunks,
        resize: _,
        pid,
        exit,
    } = session;
    let running = async move {
        let mut input_task = tokio::spawn(forward_input(input, stdin));
        loop {
            let chunk = tokio::select! {
                chunk = chunks.next() => chunk,
                // If the command has a terminal, leave the loop when the client disconnects. The code after the loop
                // then closes the terminal. A debug container also ends with its client.
                () = to.closed(), if is_terminal || is_debug => break,
                _ = &mut input_task, if is_terminal => break,
            };
            let Some(Ok((stream, text))) = chunk else { break };
            let chunk = ExecOutput {
                stderr: stream == OutputStream::Stderr,
                data: text.into(),
            };
            // Ignore a send error, which means that the client has disconnected. If the command has no terminal, it
            // keeps running after a disconnect. This loop must therefore keep reading the command's output.
            let _ = to.send(chunk).await;
        }
        // Close the command's terminal by dropping every handle to it: stdin, the resize callback and the output
        // stream.
        input_task.abort();
        sessions.set(exec, ExecState::Running { pid, resize: None });
        drop(chunks);
        let code = exit.await.unwrap_or_else(|error| {
            tracing::warn!(%exec, %error, "failed to get the exit code of an exec command");
            i32::from(u8::MAX)
        });
        sessions.set(exec, ExecState::Exited { code });
    };
    tokio::spawn(running.in_current_span());
    output
}

/// Copies the client's input to the command's stdin until either side closes. Never returns if the command has no
/// stdin.
async fn forward_input(
    mut input: Streaming<ExecInput>,
    stdin: Option<std::pin::Pin<Box<dyn AsyncWrite + Send>>>,
) {
    let Some(mut stdin) = stdin else {
        return std::future::pending().await;
    };
    while let Ok(Some(message)) = input.message().await {
        if stdin.write_all(&message.data).await.is_err() {
            return;
        }
    }
    // Ignore the error that closing stdin returns if the command has already exited.
    let _ = stdin.shutdown().await;
}
