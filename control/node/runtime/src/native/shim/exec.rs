//! `shim exec`: a command inside a running task, with its user, environment and capabilities, on the standard
//! streams given.

use std::io;
use std::os::fd::OwnedFd;
use std::process::ExitCode;

use nix::unistd::ForkResult;

use super::run::wait_for_exit;
use crate::error::{Origin, RuntimeError};
use crate::exec::{ExecCommand, TerminalSize};
use crate::native::container::{self, ProcessRole, SetupError};
use crate::native::spawn::EXEC_OPTIONS;
use crate::native::task_dir::{TaskDir, TaskRecord};
use crate::native::usage;
use crate::syscalls;

/// Exit status when the command could not even be tried, as Docker has it.
pub const NOT_TRIED: u8 = 125;

/// Why a process did not enter a task.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// What is written down of the task.
    #[error(transparent)]
    State(#[from] RuntimeError),
    /// There is nothing to enter.
    #[error("{0} is not running")]
    NotRunning(String),
    /// On its way into the task.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The task's own limit leaves no room for another process.
    #[error("the task has as many processes and threads as it may")]
    PidsExhausted,
    /// A step that is the same for every task.
    #[error("cannot {doing}: {source}")]
    Step {
        /// The step, as a verb.
        doing: &'static str,
        /// Why it failed.
        source: io::Error,
    },
}

/// Start of the error output when the command could not be run at all.
pub const EXEC_FAILED: &str = "exec failed: ";

/// Start of the error output when the node could not even try, for want of something of its own.
pub const EXEC_NOT_TRIED: &str = "exec not tried: ";

impl ExecError {
    fn origin(&self) -> Origin {
        match self {
            Self::State(error) => error.origin(),
            Self::NotRunning(_) | Self::PidsExhausted => Origin::Task,
            Self::Setup(error) => error.origin(),
            Self::Step { .. } => Origin::Node,
        }
    }
}

/// Runs `command` in the task of this directory, as a probe or not; returns its exit status.
pub fn exec(dir: &TaskDir, command: &[String], probe: bool) -> ExitCode {
    let result = enter(dir, probe).and_then(|(mut record, pidfd)| {
        let options = options()?;
        let launch = &mut record.launch;
        launch.env.extend(options.env);
        launch.user = options.user.or(launch.user.take());
        launch.dir = options.dir.or(launch.dir.take());
        run(&record, &pidfd, command, options.terminal)
    });
    result.unwrap_or_else(|error| {
        let said = if error.origin() == Origin::Node { EXEC_NOT_TRIED } else { EXEC_FAILED };
        eprintln!("{said}{error}");
        ExitCode::from(NOT_TRIED)
    })
}

fn enter(dir: &TaskDir, probe: bool) -> Result<(TaskRecord, OwnedFd), ExecError> {
    let (record, pidfd) = join(dir)?;
    if probe {
        record.cgroup.join_probe_group(std::process::id())?;
    }
    container::enter_pid_namespace(&pidfd)?;
    Ok((record, pidfd))
}

/// Has the calling process count to the running task of this directory; gives the task's first process.
pub fn join(dir: &TaskDir) -> Result<(TaskRecord, OwnedFd), ExecError> {
    let not_running = || ExecError::NotRunning(dir.path().display().to_string());
    let record = dir.record()?.ok_or_else(not_running)?;
    let init = dir.init()?.ok_or_else(not_running)?;
    let pidfd = init.open().map_err(|source| ExecError::Step { doing: "open the task's process", source })?;
    let pidfd = pidfd.ok_or_else(not_running)?;
    record.cgroup.join(std::process::id())?;
    Ok((record, pidfd))
}

/// What the daemon says of the command; a probe has nothing of its own.
fn options() -> Result<ExecCommand, ExecError> {
    let Some(text) = std::env::var_os(EXEC_OPTIONS) else { return Ok(ExecCommand::default()) };
    serde_json::from_slice(text.as_encoded_bytes())
        .map_err(|error| ExecError::Step { doing: "read the command", source: error.into() })
}

fn run(
    record: &TaskRecord,
    pidfd: &OwnedFd,
    command: &[String],
    terminal: Option<TerminalSize>,
) -> Result<ExitCode, ExecError> {
    let step = |doing| move |source| ExecError::Step { doing, source };
    // Here the task's limits hold beside the node's.
    let forked = syscalls::fork_single_threaded().map_err(|source| {
        if usage::pids_exhausted(&record.cgroup, 1) { ExecError::PidsExhausted } else { step("fork")(source) }
    })?;
    match forked {
        ForkResult::Child => {
            let Err(error) = container::enter_namespaces(pidfd)
                .and_then(|()| terminal.map_or(Ok(()), |size| container::terminal::attach(record, size)))
                .and_then(|()| container::exec(record, command, ProcessRole::Command));
            eprintln!("{EXEC_FAILED}{error}");
            std::process::exit(i32::from(error.exit_code()))
        }
        ForkResult::Parent { child } => {
            let code = wait_for_exit(child).map_err(step("wait for the command"))?;
            Ok(ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX)))
        }
    }
}
