//! Starts [`super::shim`] processes: re-executions of the daemon's own binary.

use std::io::{self, Read};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use super::contents;
use super::process::ProcessIdentity;
use super::task_dir::{StartReport, TaskDir};
use crate::error::{Origin, RuntimeError, StartFailure};
use crate::task::TaskFile;

/// Name in process lists; `/proc/self/exe` would tell nothing.
const PROCESS_NAME: &str = "meshd";

/// Variable of `shim exec` with its [`ExecCommand`](crate::exec::ExecCommand) in JSON.
pub const EXEC_OPTIONS: &str = "MESH_EXEC";

/// Standard streams of a command that is run in a task.
#[derive(Debug)]
pub struct ExecStdio {
    /// Standard input.
    pub stdin: Stdio,
    /// Standard output.
    pub stdout: Stdio,
    /// Standard error.
    pub stderr: Stdio,
}

/// A task that was started.
#[derive(Debug)]
pub struct StartedTask {
    /// Its first process.
    pub init: ProcessIdentity,
    /// Its shim.
    pub shim: ProcessIdentity,
}

/// Starts the task of this directory, which gets `files`, under a shim of its own; returns once its program runs. After a failure
/// it can be started again.
pub fn start_shim(exe: &Path, dir: &TaskDir, files: &[TaskFile]) -> Result<StartedTask, RuntimeError> {
    let log = dir.file("shim.log");
    let stderr = std::fs::File::create(&log).map_err(RuntimeError::io("create", &log))?;
    let mut command = Command::new(exe);
    command.arg0(PROCESS_NAME).args(["shim", "run"]).arg(dir.path()).env_clear().current_dir("/");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(stderr);
    let mut child = command.spawn().map_err(RuntimeError::io("run", exe))?;
    if let Some(stdin) = child.stdin.take() {
        contents::send(files, stdin).map_err(RuntimeError::io("hand the task's files to", exe))?;
    }
    match read_report(&mut child).map_err(RuntimeError::io("read the report of", exe))? {
        Ok((init, shim)) => Ok(StartedTask { init, shim }),
        Err(failure) => {
            child.wait().map_err(RuntimeError::io("wait for", exe))?;
            // The task may belong to another shim, whose daemon ended before it heard of it.
            if dir.shim()?.is_some_and(|shim| shim.pid == child.id()) {
                dir.forget_start()?;
            }
            Err(RuntimeError::Start(failure.unwrap_or_else(|| {
                let said = std::fs::read_to_string(&log).unwrap_or_default();
                StartFailure { origin: Origin::Node, reason: format!("the shim failed: {}", said.trim()) }
            })))
        }
    }
}

/// Reads the first process of the task and the shim's own, or the failure; `None`: the shim ended without a
/// report.
fn read_report(
    child: &mut Child,
) -> io::Result<Result<(ProcessIdentity, ProcessIdentity), Option<StartFailure>>> {
    let mut text = String::new();
    if let Some(mut stdout) = child.stdout.take() {
        stdout.read_to_string(&mut text)?;
    }
    if text.is_empty() {
        return Ok(Err(None));
    }
    match serde_json::from_str(&text)? {
        StartReport::Started { init, shim } => Ok(Ok((init, shim))),
        StartReport::Failed(failure) => Ok(Err(Some(failure))),
    }
}

/// Runs a command in the task of this directory by `shim VERB`; returns its exit status.
pub async fn exec(
    exe: &Path,
    verb: &str,
    dir: &TaskDir,
    argv: &[String],
    stdio: ExecStdio,
) -> Result<i32, RuntimeError> {
    let mut command = exec_command(exe, verb, dir, argv);
    command.stdin(stdio.stdin).stdout(stdio.stdout).stderr(stdio.stderr).kill_on_drop(true);
    let status = command.status().await.map_err(RuntimeError::io("run", exe))?;
    Ok(exit_code(status))
}

/// `shim VERB` for a command in the task of this directory.
pub fn exec_command(exe: &Path, verb: &str, dir: &TaskDir, argv: &[String]) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(exe);
    command.arg0(PROCESS_NAME).args(["shim", verb]).arg(dir.path()).arg("--").args(argv);
    command.env_clear().current_dir("/");
    command
}

/// An exit status as a shell has it.
pub fn exit_code(status: ExitStatus) -> i32 {
    status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(-1)
}
