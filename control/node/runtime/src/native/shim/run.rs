//! `shim run`: from a record to a running task, and on to its end.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::process::ExitCode;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::{set_dumpable, set_name};
use nix::sys::signal::Signal;
use nix::unistd::{ForkResult, Pid, dup2_stdin, dup2_stdout, pipe2, setsid};
use rustix::process::{WaitOptions, waitpid};

use crate::error::{Origin, RuntimeError, StartFailure};
use crate::logs::{LogWriter, OutputStream};
use crate::native::cgroup;
use crate::native::clock;
use crate::native::container;
use crate::native::container::streams::{self, Outputs};
use crate::native::contents;
use crate::native::log_store::part_bytes;
use crate::native::process::ProcessIdentity;
use crate::native::task_dir::{Exit, StartReport, TaskDir, TaskRecord};
use crate::syscalls;

/// Reads of one stream before the other has its turn: a task that writes to one without end is not to block on the other.
const TURN: usize = 16;

/// Why the task did not start.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("cannot {doing}: {source}")]
    Step { doing: &'static str, source: io::Error },
    #[error(transparent)]
    State(#[from] RuntimeError),
    #[error("{} holds no task", .0.display())]
    NoRecord(std::path::PathBuf),
    #[error("it was started before")]
    StartedBefore,
    #[error("{}", .0.reason)]
    Setup(StartFailure),
}

impl StartError {
    fn origin(&self) -> Origin {
        match self {
            Self::Step { .. } => Origin::Node,
            Self::State(error) => error.origin(),
            Self::NoRecord(_) | Self::StartedBefore => Origin::Task,
            Self::Setup(failure) => failure.origin,
        }
    }
}

/// A failure that is the node's own trouble.
fn node_failure(reason: impl Into<String>) -> StartFailure {
    StartFailure { origin: Origin::Node, reason: reason.into() }
}

fn step<E: Into<io::Error>>(doing: &'static str) -> impl FnOnce(E) -> StartError {
    move |error| StartError::Step { doing, source: error.into() }
}

/// A running task as its shim holds it.
struct RunningTask {
    init: Pid,
    identity: ProcessIdentity,
    pidfd: OwnedFd,
    stdout: File,
    stderr: File,
    /// Directory of its log.
    logs: PathBuf,
    /// Most bytes of each part of that.
    log_part: u64,
}

/// Starts the task of this directory and stays until it ends.
pub fn run(dir: &TaskDir) -> ExitCode {
    let started = detach().and_then(|shim| Ok((shim, start(dir, shim)?)));
    let report = match &started {
        Ok((shim, task)) => StartReport::Started { init: task.identity, shim: *shim },
        Err(error) => StartReport::Failed(StartFailure { origin: error.origin(), reason: error.to_string() }),
    };
    send_report(&report);
    let Ok((_, task)) = started else { return ExitCode::FAILURE };
    match supervise(task).map(|code| dir.write_exit(Exit { code })) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(error)) => failed(&error),
        Err(error) => failed(&error),
    }
}

fn failed(error: &dyn std::error::Error) -> ExitCode {
    eprintln!("shim: {error}");
    ExitCode::FAILURE
}

/// Detaches from the daemon: signals for it, or from a terminal that is long gone, do not end the shim.
fn detach() -> Result<ProcessIdentity, StartError> {
    syscalls::set_signals([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGPIPE], true)
        .map_err(step("ignore signals"))?;
    setsid().map_err(step("start a session"))?;
    set_name(c"mesh-shim").map_err(step("set its name"))?;
    ProcessIdentity::current().map_err(step("read its own start time"))
}

/// Sends the report and closes standard output: the daemon reads to the end of the stream.
fn send_report(report: &StartReport) {
    if let Ok(text) = serde_json::to_vec(report) {
        // A daemon that is gone reads the state files instead.
        let _gone = io::stdout().write_all(&text).and_then(|()| io::stdout().flush());
    }
    let _kept = File::open("/dev/null").map(dup2_stdout);
}

fn start(dir: &TaskDir, shim: ProcessIdentity) -> Result<RunningTask, StartError> {
    let record = dir.record()?.ok_or_else(|| StartError::NoRecord(dir.path().to_owned()))?;
    dir.claim(shim).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => StartError::StartedBefore,
        _ => step("claim the task")(error),
    })?;
    // A daemon that removes the task takes its record away before it looks for a shim: either it sees the
    // claim, or this does not see the record.
    if dir.record()?.is_none() {
        return Err(StartError::NoRecord(dir.path().to_owned()));
    }
    cgroup::join_or_create(&record.shim_cgroup)?;
    let pipe = || pipe2(OFlag::O_CLOEXEC).map_err(step("create a pipe"));
    let (output, outputs) =
        streams::open(record.launch.options.tty).map_err(step("open standard streams"))?;
    let ((may_go, go), (outcome, tell)) = (pipe()?, pipe()?);
    // Not the shim itself: its next child is the first process of the namespace.
    unshare(CloneFlags::CLONE_NEWPID).map_err(step("create a pid namespace"))?;
    match syscalls::fork_single_threaded().map_err(step("fork"))? {
        ForkResult::Child => {
            // A copy of the other end would keep this one from ever seeing that the shim is gone.
            drop(go);
            let failure = run_child(&record, dir, may_go, outputs);
            let _nobody = serde_json::to_writer(File::from(tell), &failure);
            std::process::exit(1)
        }
        ForkResult::Parent { child } => {
            drop((may_go, outputs, tell));
            // The child alone reads what the task's files hold; the daemon sees here when it has ended before that.
            File::open("/dev/null")
                .and_then(|null| Ok(dup2_stdin(null)?))
                .map_err(step("close the input"))?;
            let (stdout, stderr) = (File::from(output.stdout), File::from(output.stderr));
            let released = release_child(&record, dir, child, go);
            let failure = read_all(outcome).map_err(step("read the outcome"))?;
            match released {
                Ok((identity, pidfd)) if failure.is_empty() => {
                    let logs = record.logs.clone();
                    // What cannot be was refused when the task was prepared.
                    let log_part = part_bytes(record.launch.options.log_driver.as_ref()).unwrap_or(0);
                    Ok(RunningTask { init: child, identity, pidfd, stdout, stderr, logs, log_part })
                }
                other => {
                    let _reaped = wait_for_exit(child);
                    let failure = serde_json::from_str(&failure).unwrap_or_else(|_| node_failure(failure));
                    other.and(Err(StartError::Setup(failure)))
                }
            }
        }
    }
}

/// The child's part; returns only when it fails.
fn run_child(record: &TaskRecord, dir: &TaskDir, may_go: OwnedFd, outputs: Outputs) -> StartFailure {
    // Until it is in its cgroup and known on disk nothing may happen that somebody would have to undo. The
    // shim's end is seen here as the end of the stream.
    if !matches!(read_all(may_go), Ok(text) if text == "go") {
        return node_failure("the shim ended");
    }
    // No dump of what is read now; exec makes it an ordinary process again.
    let files = set_dumpable(false).map_err(io::Error::from).and_then(|()| contents::receive(io::stdin()));
    let files = match files {
        Ok(files) => files,
        Err(error) => return node_failure(format!("cannot read the task's files: {error}")),
    };
    if let Err(error) = streams::take(outputs, record.launch.options.open_stdin) {
        return node_failure(format!("cannot set standard streams: {error}"));
    }
    match container::exec_init(record, dir, &files) {
        Ok(never) => match never {},
        Err(error) => StartFailure { origin: error.origin(), reason: error.to_string() },
    }
}

/// Moves the child into its cgroup, notes it on disk, and lets it go on.
fn release_child(
    record: &TaskRecord,
    dir: &TaskDir,
    child: Pid,
    go: OwnedFd,
) -> Result<(ProcessIdentity, OwnedFd), StartError> {
    let identity = ProcessIdentity::of(child.as_raw().unsigned_abs()).map_err(step("read the start time"))?;
    let pidfd = identity.open().map_err(step("open the process"))?;
    let pidfd = pidfd.ok_or_else(|| StartError::Setup(node_failure("the process ended at once")))?;
    record.cgroup.join(identity.pid)?;
    dir.reserve_exit()?;
    dir.write_init(identity)?;
    File::from(go).write_all(b"go").map_err(step("let the process go on"))?;
    Ok((identity, pidfd))
}

fn read_all(from: OwnedFd) -> io::Result<String> {
    let mut text = String::new();
    File::from(from).read_to_string(&mut text)?;
    Ok(text)
}

/// Keeps the output until the first process ends; returns its exit status.
fn supervise(task: RunningTask) -> io::Result<i32> {
    let mut log = LogWriter::new(task.logs.join("log"), task.logs.join("log.1"), task.log_part);
    let mut streams = vec![(task.stdout, OutputStream::Stdout), (task.stderr, OutputStream::Stderr)];
    for (from, _) in &streams {
        fcntl(from, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    }
    loop {
        let mut waited = vec![PollFd::new(task.pidfd.as_fd(), PollFlags::POLLIN)];
        waited.extend(streams.iter().map(|(from, _)| PollFd::new(from.as_fd(), PollFlags::POLLIN)));
        match poll(&mut waited, PollTimeout::NONE) {
            Err(nix::errno::Errno::EINTR) => continue,
            other => other?,
        };
        let ended = waited.first().and_then(PollFd::any) == Some(true);
        drop(waited);
        // What a task that has ended left is not endless.
        let reads = if ended { usize::MAX } else { TURN };
        streams.retain_mut(|(from, stream)| copy_output(from, *stream, &mut log, reads));
        if ended {
            let _lost = log.finish(clock::now());
            return wait_for_exit(task.init);
        }
    }
}

/// Copies what has arrived into the log, with so many reads at most; false at the end of the stream. A log that cannot be
/// written (the disk is full) loses output rather than to block the task.
fn copy_output(from: &mut File, stream: OutputStream, log: &mut LogWriter, reads: usize) -> bool {
    let mut buffer = [0; 16 * 1024];
    for _ in 0..reads {
        match from.read(&mut buffer) {
            Ok(0) => return false,
            Ok(length) => {
                let _lost = log.append(stream, &buffer[..length], clock::now());
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            // A terminal that nobody has open any more gives an error, not an end.
            Err(error) => return error.kind() == io::ErrorKind::WouldBlock,
        }
    }
    true
}

/// Waits for the end of a child and reaps it; returns its status as a shell has it.
pub fn wait_for_exit(child: Pid) -> io::Result<i32> {
    let pid = rustix::process::Pid::from_raw(child.as_raw());
    loop {
        // Not nix's: it has no word for death by a real-time signal.
        match waitpid(pid, WaitOptions::empty()) {
            Ok(Some((_, status))) => {
                let killed = status.terminating_signal().map(|signal| 128 + signal);
                if let Some(code) = status.exit_status().or(killed) {
                    return Ok(code);
                }
            }
            Ok(None) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Seek;

    use super::*;

    #[test]
    fn a_stream_without_end_leaves_the_other_its_turn() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = LogWriter::new(dir.path().join("log"), dir.path().join("log.1"), 1 << 20);
        let mut flood = tempfile::tempfile().unwrap();
        flood.write_all(&b"a line of output\n".repeat(1 << 18)).unwrap();
        flood.rewind().unwrap();
        assert!(copy_output(&mut flood, OutputStream::Stdout, &mut log, TURN));
        let read = flood.stream_position().unwrap();
        assert!((1..=1 << 20).contains(&read), "{read} bytes at once");
        assert!(!copy_output(&mut flood, OutputStream::Stdout, &mut log, usize::MAX));
    }
}
