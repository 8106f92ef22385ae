//! Runs user commands (`docker exec`) in tasks of the native runtime. A helper process, the shim (`shim/exec.rs`),
//! starts each command.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::Pin;
use std::process::Stdio;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::FusedFuture;
use futures_util::stream::{self, BoxStream, Stream};
use futures_util::{FutureExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::task::unconstrained;
use tokio::time::sleep;

use super::spawn;
use super::task_dir::TaskDir;
use super::terminal;
use crate::error::RuntimeError;
use crate::exec::{ExecCommand, ExecSession};
use crate::logs::OutputStream;

/// Maximum size of one read of output, in bytes.
const READ_BYTES: usize = 16 << 10;

/// Time to wait for more output after a command exits, as in Docker. The limit is needed because the command's child
/// processes may hold its output streams open.
const LINGER: Duration = Duration::from_secs(2);

/// Maximum number of bytes that the stdout and stderr pipes can hold together (pipe(7)).
const PIPES_MAX: usize = 2 << 20;

/// Starts `command` inside the running task whose directory is `dir`. Fails if the shim, the helper process that
/// launches the command, cannot be started.
pub async fn start(exe: &Path, dir: &TaskDir, command: &ExecCommand) -> Result<ExecSession, RuntimeError> {
    let shim = spawn::exec_command(exe, "exec", dir, command).map_err(RuntimeError::io("run", exe))?;
    let started = match command.terminal {
        Some(_) => with_terminal(shim).await,
        None => with_pipes(
            shim,
            if command.input {
                Stdio::piped()
            } else {
                Stdio::null()
            },
        ),
    };
    started.map_err(RuntimeError::io("run", exe))
}

/// Spawns the command `shim`, with its stdout and stderr connected to pipes.
pub fn with_pipes(mut shim: Command, stdin: Stdio) -> io::Result<ExecSession> {
    shim.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = shim.spawn()?;
    let input = child
        .stdin
        .take()
        .map(|input| Box::pin(input) as Pin<Box<dyn AsyncWrite + Send>>);
    let out = child
        .stdout
        .take()
        .map(|from| output_chunks(from, OutputStream::Stdout).boxed());
    let err = child
        .stderr
        .take()
        .map(|from| output_chunks(from, OutputStream::Stderr).boxed());
    Ok(ExecSession {
        input,
        ..session(child, out.into_iter().chain(err))
    })
}

/// Starts the helper process `shim` for a command that needs a terminal. The shim sends the master end of that terminal
/// back over a socket.
async fn with_terminal(mut shim: Command) -> io::Result<ExecSession> {
    let (ours, theirs) = UnixStream::pair()?;
    let theirs = theirs.into_std()?;
    theirs.set_nonblocking(false)?;
    shim.stdin(Stdio::null())
        .stdout(OwnedFd::from(theirs))
        .stderr(Stdio::piped());
    let mut child = shim.spawn()?;
    // Drop the `Command`, which still holds a copy of the child process's end of the socket pair. Otherwise, reading
    // from `ours` would not return EOF when the child exits.
    drop(shim);
    // Capture the standard error of the helper process (the shim), which writes its error messages there.
    let errors = child
        .stderr
        .take()
        .map(|from| output_chunks(from, OutputStream::Stderr).boxed());
    let Some(master) = terminal::receive(&ours).await? else {
        return Ok(session(child, errors.into_iter()));
    };
    // Make the terminal nonblocking so that it can be wrapped in tokio's pipe types, which accept any nonblocking
    // descriptor.
    rustix::io::ioctl_fionbio(&master, true)?;
    let output = output_chunks(
        pipe::Receiver::from_owned_fd_unchecked(master.try_clone()?)?,
        OutputStream::Stdout,
    );
    // Reading from a closed terminal fails with EIO instead of returning EOF, so treat an error as the end of the
    // output.
    let output = output
        .take_while(|piece| std::future::ready(piece.is_ok()))
        .boxed();
    Ok(ExecSession {
        input: Some(Box::pin(pipe::Sender::from_owned_fd_unchecked(
            master.try_clone()?,
        )?)),
        resize: Some(Arc::new(move |size| terminal::resize(&master, size))),
        ..session(child, errors.into_iter().chain([output]))
    })
}

/// Returns an exec session for `child`. The session reads the child's output from `streams` and has no standard input.
///
/// The output normally ends when the streams close. If they are still open [`LINGER`] after `child` exits, the session
/// returns the buffered data and then ends the output.
fn session(
    mut child: Child,
    streams: impl Iterator<Item = BoxStream<'static, io::Result<(OutputStream, Bytes)>>>,
) -> ExecSession {
    let pid = child.id().unwrap_or_default();
    let ended = async move { child.wait().await.map_err(Arc::new) }.shared();
    let mut is_late = ended.clone().then(|_| sleep(LINGER)).boxed().fuse();
    let mut streams = stream::select_all(streams);
    let mut left = PIPES_MAX;
    let output = stream::poll_fn(move |context| {
        if !is_late.is_terminated() && is_late.poll_unpin(context).is_pending() {
            return streams.poll_next_unpin(context);
        }
        // Read the remaining buffered output. Use `unconstrained` to disable tokio's cooperative scheduling, which can
        // return `Pending` even though data is available. This code treats `Pending` as an empty pipe, so the output
        // would be truncated.
        let Some(Some(Ok((stream, piece)))) = unconstrained(streams.next()).now_or_never() else {
            return Poll::Ready(None);
        };
        let is_left = left > 0;
        left = left.saturating_sub(piece.len());
        Poll::Ready(is_left.then_some(Ok((stream, piece))))
    });
    let failed = |error| RuntimeError::io("wait for", "a command")(io::Error::other(error));
    let exit = ended
        .map(move |status| status.map(spawn::exit_code).map_err(failed))
        .boxed();
    ExecSession {
        input: None,
        output: output.boxed(),
        resize: None,
        pid,
        exit,
    }
}

/// Converts a reader into a stream of chunks that are tagged with `stream`.
pub fn output_chunks(
    from: impl AsyncRead + Send + Unpin + 'static,
    stream: OutputStream,
) -> impl Stream<Item = io::Result<(OutputStream, Bytes)>> + Send {
    stream::try_unfold(from, move |mut from| async move {
        let mut piece = BytesMut::with_capacity(READ_BYTES);
        let length = from.read_buf(&mut piece).await?;
        Ok((length > 0).then(|| ((stream, piece.freeze()), from)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exec_output_is_closed_even_if_background_process_keeps_pipe_open() {
        let mut command = Command::new("sh");
        // Run a shell that exits immediately but leaves a `cat` in the background. The `cat` keeps stdout open until
        // stdin is closed.
        command.args(["-c", "exec 3<&0; cat <&3 & echo said; exit 3"]);
        let session = with_pipes(command, Stdio::piped()).expect("started");
        let written = session
            .output
            .map(|piece| piece.expect("output").1)
            .collect::<Vec<_>>();
        let written = tokio::time::timeout(10 * LINGER, written)
            .await
            .expect("the output ends after the linger time");
        assert_eq!(
            (written.concat(), session.exit.await.expect("status")),
            (b"said\n".to_vec(), 3)
        );
    }
}
