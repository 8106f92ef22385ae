//! Starts [`super::shim`] processes, which run a task's container or a command in it. A shim is the daemon's own
//! binary, run with the `shim` subcommand.

use std::io::{self, Read};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, ExitStatus};

use super::process::ProcessIdentity;
use super::secret_files;
use super::task_dir::{StartReport, TaskDir};
use crate::error::{Origin, RuntimeError};
use crate::exec::ExecCommand;
use crate::task::TaskFile;

/// Name of a shim in process lists, instead of the uninformative `/proc/self/exe`.
const PROCESS_NAME: &str = "meshd";

/// Environment variable that passes the [`ExecCommand`] to `shim exec` and `shim probe` as JSON.
pub const EXEC_OPTIONS: &str = "MESH_EXEC";

/// Starts a shim process that runs the task whose state is in `dir`. Returns the identities of the task's main process
/// and of the shim. A failed start can be retried.
///
/// `files` are the task's secrets and configs. `listener` is the socket on which the shim accepts attaching clients.
pub fn start_shim(
    exe: &Path,
    dir: &TaskDir,
    files: &[TaskFile],
    listener: UnixListener,
) -> Result<(ProcessIdentity, ProcessIdentity), RuntimeError> {
    let log = dir.file("shim.log");
    let stderr = std::fs::File::create(&log).map_err(RuntimeError::io("create", &log))?;
    let (socket, theirs) = UnixStream::pair().map_err(RuntimeError::io("create a socket for", exe))?;
    // Drop the command after spawning, because it holds the shim's end of the socket open.
    let child = {
        let mut shim = command(exe, "run", dir);
        mesh_process::journal::share_with(shim.stderr(stderr));
        shim.stdin(OwnedFd::from(listener))
            .stdout(OwnedFd::from(theirs))
            .spawn()
    };
    let mut child = child.map_err(RuntimeError::io("run", exe))?;
    let sent = secret_files::send(files, &socket).and_then(|()| socket.shutdown(Shutdown::Write));
    sent.map_err(RuntimeError::io("send the task's secrets to", exe))?;
    let mut report = Vec::new();
    // Read the shim process's report on whether the task started. A shim that fails early sends its report and exits
    // without reading the task's secrets. The unread data causes a connection reset, so ignore read errors.
    let _reset = (&socket).read_to_end(&mut report);
    let failure = match serde_json::from_slice(&report) {
        Ok(StartReport::Started { init, shim }) => return Ok((init, shim)),
        Ok(StartReport::Failed(failure)) => RuntimeError::Start(failure),
        Err(_) => {
            let output = std::fs::read_to_string(&log).unwrap_or_default();
            let output = if output.is_empty() {
                "see meshd's log"
            } else {
                output.trim()
            };
            RuntimeError::start(Origin::Node, format!("the shim failed: {output}"))
        }
    };
    child.wait().map_err(RuntimeError::io("wait for", exe))?;
    // Delete the shim PID that is saved in the task's directory, if it belongs to the shim that just failed. A
    // different PID must be kept, because an earlier daemon process may have started a shim for this task.
    if dir.shim()?.is_some_and(|shim| shim.pid == child.id()) {
        dir.clear_failed_start()?;
    }
    Err(failure)
}

/// Returns a command that runs the daemon binary `exe` with the arguments `shim VERB DIR`.
///
/// Do not set a working directory or a `pre_exec` hook on the command. In a static binary, either setting makes the
/// standard library use `fork` instead of `posix_spawn`. Forking locks the daemon's address space, which can stall Raft
/// under high CPU load.
pub fn command(exe: &Path, verb: &str, dir: &TaskDir) -> Command {
    let mut command = Command::new(exe);
    command
        .arg0(PROCESS_NAME)
        .args(["shim", verb])
        .arg(dir.path())
        .env_clear();
    command
}

/// Returns a command that starts a shim process, which runs `exec` in the task's container. `verb` is the shim's
/// subcommand: `exec`, or `probe` for a health check.
pub fn exec_command(
    exe: &Path,
    verb: &str,
    dir: &TaskDir,
    exec: &ExecCommand,
) -> io::Result<tokio::process::Command> {
    let mut command = command(exe, verb, dir);
    // Pass the command in an environment variable, which only root can read. Command-line arguments would be visible to
    // every user.
    command.env(EXEC_OPTIONS, serde_json::to_string(exec)?);
    Ok(command.into())
}

/// Returns the exit code, or 128 plus the signal number if a signal killed the process.
pub fn exit_code(status: ExitStatus) -> i32 {
    status
        .code()
        .or_else(|| status.signal().map(|signal| 128 + signal))
        .unwrap_or(-1)
}
