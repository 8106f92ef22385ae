//! `shim exec` and `shim probe`: run a command in a running task with the OCI runtime's `exec`.
//!
//! The command gets the shim's standard streams. If it has a terminal, the shim sends the master end over its standard
//! output, which is a socket. The shim exits with the command's status.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::{ExitCode, Stdio};

use nix::poll::PollTimeout;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getsid};
use rustix::process::WaitOptions;

use crate::error::{Origin, RuntimeError, StartFailure};
use crate::exec::ExecCommand;
use crate::live_mounts::resolve;
use crate::native::oci::{self, Target};
use crate::native::process::{children, reap, runs_freely};
use crate::native::spawn::EXEC_OPTIONS;
use crate::native::task_dir::{TaskDir, TaskRecord};
use crate::native::usage::pids_exhausted;
use crate::native::{bundle, terminal, user};
use crate::task_table::EXIT_KILLED;

/// Exit status of the shim if a problem on the node prevented it from running the requested command.
pub const NOT_TRIED: u8 = 125;

/// Prefix of the shim's error message if it cannot run the requested command, and the cause is not a problem on the
/// node.
pub const EXEC_FAILED: &str = "exec failed: ";

/// Prefix of the error message that the shim prints if a problem on the node, such as a resource shortage, prevented
/// the command from running.
pub const EXEC_NOT_TRIED: &str = "exec not tried: ";

/// A helper's report that it has not started a command.
///
/// The command can exit with any status, so the helper also writes a prefix. Both form a protocol that must not change,
/// because a running task keeps the helper of the release that started it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotStarted {
    NodeError,
    NoSuchProgram,
}

impl NotStarted {
    /// Decodes the exit status and output of a helper.
    pub fn parse(code: i32, output: &str) -> Option<Self> {
        if code == i32::from(NOT_TRIED) && output.contains(EXEC_NOT_TRIED) {
            return Some(Self::NodeError);
        }
        (code == 127 && output.starts_with(EXEC_FAILED)).then_some(Self::NoSuchProgram)
    }
}

/// Maximum number of scans of a task's process list when killing the processes that a health check left behind.
const KILL_SCANS_MAX: usize = 100;

/// Maximum number of seconds for which the helper of an overdue health check may wait for CPU time.
const STARVED_SECONDS_MAX: usize = 120;

/// Runs a command inside a task. `dir` is the task's state directory. The command is read from the environment variable
/// [`EXEC_OPTIONS`].
///
/// If `is_probe` is set, the command is a health check, which is ended when the shim's standard input, a timer,
/// becomes readable. When a health check ends, the other processes in its session are killed.
pub fn exec(dir: &TaskDir, is_probe: bool) -> ExitCode {
    let error = match run(dir, is_probe) {
        Ok(code) => return ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX)),
        Err(error) => StartFailure::from(error),
    };
    let (prefix, code) = match error.origin {
        Origin::Node => (EXEC_NOT_TRIED, NOT_TRIED),
        _ => (EXEC_FAILED, exit_status(&error.reason)),
    };
    eprintln!("{prefix}{}", error.reason);
    ExitCode::from(code)
}

/// Returns the metadata that is stored in the task directory `dir`, and a pidfd of the task's main process. Fails if
/// the task is not running.
pub fn running_task(dir: &TaskDir) -> Result<(TaskRecord, OwnedFd), RuntimeError> {
    let not_running = || RuntimeError::start(Origin::Task, "the task is not running");
    let record = dir.record()?.ok_or_else(not_running)?;
    let pidfd = dir.init()?.ok_or_else(not_running)?.open();
    let pidfd = pidfd.map_err(RuntimeError::io("open a pidfd for task", dir.path()))?;
    Ok((record, pidfd.ok_or_else(not_running)?))
}

/// Opens the root directory of a process's mount namespace. `pidfd` identifies the process. As a side effect, the
/// caller's working directory changes.
pub fn task_root(pidfd: &OwnedFd) -> Result<OwnedFd, RuntimeError> {
    let open = || {
        let node_mounts = File::open("/proc/self/ns/mnt")?;
        setns(pidfd, CloneFlags::CLONE_NEWNS)?;
        let root = resolve::root();
        setns(node_mounts, CloneFlags::CLONE_NEWNS)?;
        root
    };
    open().map_err(RuntimeError::of_task("open the task's root directory"))
}

/// Returns the exit status that a shell would use for a command that failed to start with the error message `reason`.
fn exit_status(reason: &str) -> u8 {
    if reason.contains("executable file not found") || reason.contains("no such file") {
        127
    } else {
        126
    }
}

fn run(dir: &TaskDir, is_probe: bool) -> Result<i32, RuntimeError> {
    let io = |doing| RuntimeError::io(doing, dir.path());
    let text = std::env::var_os(EXEC_OPTIONS).unwrap_or_default();
    let command: ExecCommand = serde_json::from_slice(text.as_encoded_bytes())
        .map_err(RuntimeError::io("parse the command to run for task", dir.path()))?;
    let (record, pidfd) = running_task(dir)?;
    // Check the task's process limit explicitly. The kernel does not enforce it for a process that is moved into the
    // cgroup.
    let at_limit = || RuntimeError::start(Origin::Task, "the task has reached its process limit");
    if pids_exhausted(&record.cgroup, 1) {
        return Err(at_limit());
    }
    record.oci.shim_cgroup.join(std::process::id())?;
    let user = user::resolve(&task_root(&pidfd)?, &record, command.user.as_deref())?;
    let process = bundle::process::process(&record, &command, &user)?;

    let stdin = if command.input {
        Stdio::inherit()
    } else {
        oci::private_null().map_err(io("open /dev/null as standard input for task"))?
    };
    let streams = command
        .terminal
        .is_none()
        .then(|| [stdin, Stdio::inherit(), Stdio::inherit()]);
    let input = io::stdin();
    let cancel = is_probe.then(|| input.as_fd());
    let started = oci::start(&record, dir, Target::Exec(&process), streams, cancel);
    if started.is_err() {
        // Kill any process that the failed start left behind. For example, a health check can time out after the OCI
        // runtime has started the command, but before the runtime has reported the PID.
        for child in children().map_err(io("list the processes started for task"))? {
            if is_probe {
                let_helper_reap(&record, child)?;
            }
            kill_session(&record, child)?;
        }
    }
    let started = match started {
        Err(_) if pids_exhausted(&record.cgroup, oci::RUNTIME_THREADS) => return Err(at_limit()),
        // The command failed to start. Return an exit status instead of an error, because the OCI runtime has already
        // written the reason to stderr.
        Err(RuntimeError::Start(StartFailure {
            origin: Origin::Task,
            reason,
        })) if command.terminal.is_none() => {
            return Ok(exit_status(&reason).into());
        }
        result => result?,
    };
    if let Some(master) = started.terminal {
        // Send the terminal's master end to the client. Ignore a failure, which means that the client has disconnected.
        // Closing the master end then sends SIGHUP to the command.
        let _client_left = terminal::send(io::stdout().as_fd(), master.as_fd());
    }
    if !is_probe {
        return reap(started.pid, WaitOptions::empty()).map_err(io("wait for a command of task"));
    }
    let has_exited = oci::wait_for_exit(started.pid, cancel, PollTimeout::NONE)
        .map_err(io("wait for a health check of task"))?;
    let helper = Pid::from_raw(started.pid.cast_signed());
    if !has_exited {
        let_helper_reap(&record, helper)?;
    }
    kill_session(&record, helper)?;
    // Reap the health check process without blocking. A blocking wait would hang if another process in the task
    // attached to the health check with ptrace(2) and never detached.
    Ok(reap(started.pid, WaitOptions::NOHANG).map_or(EXIT_KILLED, probe_status))
}

/// Returns the exit status to report for a health check that exited with `code`. Status 125 ([`NOT_TRIED`]) is reported
/// as 1, because 125 is reserved for checks that the node could not start.
pub fn probe_status(code: i32) -> i32 {
    if code == i32::from(NOT_TRIED) { 1 } else { code }
}

/// Kills the command of a health check whose `helper` still runs, and waits until the helper has reaped it and exited.
/// Gives up on a helper that the task has stopped or traces.
///
/// If the helper were killed too, the task's main process would inherit the killed command. PostgreSQL takes that for a
/// crashed session, and ends all others.
fn let_helper_reap(record: &TaskRecord, helper: Pid) -> Result<(), RuntimeError> {
    let pid = helper.as_raw().cast_unsigned();
    for _ in 0..STARVED_SECONDS_MAX {
        if !runs_freely(pid) {
            break;
        }
        kill_followers(record, helper)?;
        oci::wait_for_exit(pid, None, PollTimeout::from(1000u16))
            .map_err(RuntimeError::of_task("wait for a health check"))?;
    }
    Ok(())
}

/// Kills the task's processes that belong to one Unix session. `leader` is the PID of the session leader. The caller
/// must not have reaped that process yet, because its PID could then be reused.
fn kill_session(record: &TaskRecord, leader: Pid) -> Result<(), RuntimeError> {
    let _exited = kill(leader, Signal::SIGKILL);
    kill_followers(record, leader)
}

/// Kills the processes that [`kill_session`] would kill, except for `leader`.
fn kill_followers(record: &TaskRecord, leader: Pid) -> Result<(), RuntimeError> {
    let mut killed = std::collections::BTreeSet::from([leader]);
    for _ in 0..KILL_SCANS_MAX {
        let processes = record
            .cgroup
            .processes()?
            .into_iter()
            .map(|pid| Pid::from_raw(pid.cast_signed()));
        let members: Vec<_> = processes
            .filter(|pid| getsid(Some(*pid)) == Ok(leader) && killed.insert(*pid))
            .collect();
        if members.is_empty() {
            break;
        }
        for pid in members {
            let _exited = kill(pid, Signal::SIGKILL);
        }
    }
    Ok(())
}
