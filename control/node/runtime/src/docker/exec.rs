//! Runs commands in containers with the engine's exec API. Each command's streams use a separate, upgraded connection.
//!
//! <https://docs.docker.com/reference/api/engine/version/v1.41/#tag/Exec>

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bollard::exec::{CreateExecOptions, ResizeExecOptions};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use http_body_util::{BodyExt, Full};
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use nix::libc::SIGHUP;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

use super::engine::{Engine, origin_of};
use crate::error::{Origin, RuntimeError};
use crate::exec::{ExecCommand, ExecSession, Resize, TerminalSize};
use crate::logs::OutputStream;
use crate::native::exec::output_chunks;
use crate::native::process::pidfd_of;
use crate::syscalls;

/// Maximum time for the engine to report a command's process ID or exit status.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial interval between polls of a command's state. It doubles after each poll.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Size in bytes of the buffer for a command's input.
const INPUT_BUFFER_BYTES: usize = 16 << 10;

type Output = BoxStream<'static, io::Result<(OutputStream, Bytes)>>;

/// Starts a command in a running container.
pub async fn start(
    engine: &Engine,
    container: &str,
    command: &ExecCommand,
) -> Result<ExecSession, RuntimeError> {
    let tty = command.terminal.is_some();
    let options = CreateExecOptions {
        cmd: Some(command.argv.clone()),
        env: Some(command.env.clone()),
        user: command.user.clone(),
        working_dir: command.dir.clone(),
        attach_stdin: Some(command.input),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        tty: Some(tty),
        ..Default::default()
    };
    let id = engine
        .call(async |docker| docker.create_exec(container, options).await)
        .await?
        .id;
    let streams = attach(engine, &id, tty).await?;
    let pid = wait_started(engine, &id).await?;
    // Opening the pidfd fails if the command has already exited. Continue without a pidfd in that case.
    let process = pidfd_of(pid).ok();
    let (output, input) = tokio::io::split(streams);
    let output = match command.terminal {
        Some(size) => {
            let resize = resize(engine, &id);
            // Set the initial terminal size. Ignore a failure, because the command may have exited already.
            let _set = resize(size);
            let hangup = Hangup(process.as_ref().and_then(|process| process.try_clone().ok()));
            hang_up_on_drop(output_chunks(output, OutputStream::Stdout).boxed(), hangup)
        }
        None => frames(output),
    };
    Ok(ExecSession {
        input: command.input.then(|| shut_down_on_drop(input)),
        output,
        resize: tty.then(|| resize(engine, &id)),
        pid,
        exit: exit(engine.clone(), id, process).boxed(),
    })
}

/// Starts the exec instance `id`, and returns the upgraded connection that carries its streams.
async fn attach(engine: &Engine, id: &str, tty: bool) -> Result<TokioIo<Upgraded>, RuntimeError> {
    let lost = |error: &dyn std::error::Error| engine.connection_error(error);
    let stream = UnixStream::connect(engine.socket())
        .await
        .map_err(|error| lost(&error))?;
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = handshake.map_err(|error| lost(&error))?;
    tokio::spawn(connection.with_upgrades());
    let body = serde_json::json!({"Detach": false, "Tty": tty}).to_string();
    let request = Request::post(format!("/exec/{id}/start"))
        .header(HOST, "docker")
        .header(CONTENT_TYPE, "application/json")
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, "tcp")
        .body(Full::new(Bytes::from(body)))
        .map_err(|error| lost(&error))?;
    let response = sender.send_request(request).await.map_err(|error| lost(&error))?;
    let status = response.status();
    if status == StatusCode::SWITCHING_PROTOCOLS {
        return hyper::upgrade::on(response)
            .await
            .map(TokioIo::new)
            .map_err(|error| lost(&error));
    }
    let text = response
        .into_body()
        .collect()
        .await
        .map_err(|error| lost(&error))?
        .to_bytes();
    let message = serde_json::from_slice(&text)
        .ok()
        .and_then(|response: serde_json::Value| {
            response
                .get("message")
                .and_then(serde_json::Value::as_str)
                .map(str::to_owned)
        });
    let reason = message.unwrap_or_else(|| String::from_utf8_lossy(&text).into_owned());
    let origin = origin_of(status.as_u16(), &reason);
    Err(RuntimeError::Engine {
        status: status.as_u16(),
        reason,
        origin,
    })
}

/// Waits for the command to start, and returns its process ID on the node. Returns 0 if the command exited and the
/// engine reports no process ID.
async fn wait_started(engine: &Engine, id: &str) -> Result<u32, RuntimeError> {
    let found = poll_state(engine, id, |state| {
        let pid = state
            .pid
            .and_then(|pid| u32::try_from(pid).ok())
            .filter(|pid| *pid != 0);
        pid.or(state.exit_code.map(|_| 0))
    });
    found.await
}

/// Polls the state of the Docker exec instance `id` until the callback `wanted` returns `Some` for it. Returns the
/// callback's value. Fails after [`POLL_TIMEOUT`].
async fn poll_state<T>(
    engine: &Engine,
    id: &str,
    wanted: impl Fn(&bollard::models::ExecInspectResponse) -> Option<T>,
) -> Result<T, RuntimeError> {
    let (deadline, mut wait) = (Instant::now() + POLL_TIMEOUT, FIRST_POLL_INTERVAL);
    loop {
        let state = engine.call(async |docker| docker.inspect_exec(id).await).await?;
        if let Some(found) = wanted(&state) {
            return Ok(found);
        }
        if Instant::now() > deadline {
            let reason =
                "timed out waiting for the Docker Engine to report the state of an exec command".to_owned();
            return Err(RuntimeError::Engine {
                status: 504,
                reason,
                origin: Origin::Node,
            });
        }
        sleep(wait).await;
        wait *= 2;
    }
}

async fn exit(engine: Engine, id: String, process: Option<OwnedFd>) -> Result<i32, RuntimeError> {
    if let Some(process) = process {
        let io = RuntimeError::io("wait for", "a command");
        let ended = async { syscalls::readable(process)?.readable().await.map(drop) };
        ended.await.map_err(io)?;
    }
    let code = poll_state(&engine, &id, |state| state.exit_code).await?;
    Ok(i32::try_from(code).unwrap_or(-1))
}

fn resize(engine: &Engine, id: &str) -> Resize {
    let (engine, id) = (engine.clone(), id.to_owned());
    Arc::new(move |TerminalSize { rows, columns }| {
        let (engine, id) = (engine.clone(), id.clone());
        tokio::spawn(async move {
            let size = ResizeExecOptions {
                height: rows,
                width: columns,
            };
            // Ignore the error, because resizing the terminal fails if the command has exited.
            let _ended = engine
                .call(async |docker| docker.resize_exec(&id, size).await)
                .await;
        });
        Ok(())
    })
}

/// A guard that sends SIGHUP to an exec command when dropped. Without it, the command would not notice that its client
/// has disconnected, because the Docker Engine keeps the command's terminal open.
struct Hangup(Option<OwnedFd>);

impl Drop for Hangup {
    fn drop(&mut self) {
        if let Some(process) = &self.0 {
            // Ignore a failure to send the signal, because the command may have exited already.
            let _ended = syscalls::pidfd_signal(process.as_fd(), SIGHUP);
        }
    }
}

/// Wraps a command's `output` so that the command receives SIGHUP when the stream ends or is dropped.
fn hang_up_on_drop(output: Output, hangup: Hangup) -> Output {
    stream::unfold((output, hangup), async |(mut output, hangup)| {
        output.next().await.map(|piece| (piece, (output, hangup)))
    })
    .boxed()
}

/// Returns a writer that forwards its data to the writer `to`. Dropping the returned writer shuts down `to`.
fn shut_down_on_drop(mut to: impl AsyncWrite + Send + Unpin + 'static) -> Pin<Box<dyn AsyncWrite + Send>> {
    let (input, mut from) = tokio::io::duplex(INPUT_BUFFER_BYTES);
    tokio::spawn(async move {
        // Ignore copy errors, because writing to the command's input fails once the command has exited.
        let _copied = tokio::io::copy(&mut from, &mut to).await;
        let _closed = to.shutdown().await;
    });
    Box::pin(input)
}

/// Splits Docker's multiplexed output into stdout and stderr. Docker uses this format for commands without a terminal.
///
/// Each frame has an 8-byte header. The first byte identifies the stream, and the last four bytes are the big-endian
/// payload length.
fn frames(from: impl AsyncRead + Send + Unpin + 'static) -> Output {
    stream::try_unfold(from, async |mut from| {
        let mut header = [0; 8];
        match from.read_exact(&mut header).await {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            other => other?,
        };
        let [stream, _, _, _, length @ ..] = header;
        let stream = if stream == 2 {
            OutputStream::Stderr
        } else {
            OutputStream::Stdout
        };
        let mut text = Vec::new();
        (&mut from)
            .take(u32::from_be_bytes(length).into())
            .read_to_end(&mut text)
            .await?;
        Ok(Some(((stream, Bytes::from(text)), from)))
    })
    .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn multiplexed_output_is_split_into_stdout_and_stderr() {
        let written: &[u8] = b"\x01\0\0\0\0\0\0\x02hi\x02\0\0\0\0\0\0\x01!\x01\0\0";
        let read: Vec<_> = frames(written).map(|piece| piece.expect("frame")).collect().await;
        let expected = [(OutputStream::Stdout, "hi"), (OutputStream::Stderr, "!")];
        assert_eq!(read, expected.map(|(stream, text)| (stream, Bytes::from(text))));
    }
}
