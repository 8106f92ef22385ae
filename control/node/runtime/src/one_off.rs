//! The helper processes inside the container of `meshctl stack run`.
//!
//! The main process, `one-off hold COMMAND…`, is idle and only carries the command in its arguments. The exec session
//! `one-off` reads the command there and executes it, so both runtimes provide its streams and terminal. Only the node
//! can assemble the command, because it depends on the image's entry point.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::time::Duration;
use std::{fs, io, thread};

use nix::libc::{SIGCHLD, SIGTERM};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use crate::syscalls::wait_for_signal;
use crate::task::{HELPER_PATH, HOLD_COMMAND};

/// The command of the exec session that runs the container's command.
pub const EXEC_COMMAND: [&str; 2] = [HELPER_PATH, "one-off"];

/// Interval at which a stopping container checks whether its other processes have ended. They are not its children.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the `one-off` subcommand. The process must be single-threaded.
pub(crate) fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let result = if args.into_iter().next().is_some() {
        hold()
    } else {
        execute()
    };
    ExitCode::from(result.unwrap_or_else(|error| {
        eprintln!("one-off: {error}");
        125
    }))
}

/// Reaps orphans until SIGTERM arrives. Then passes that signal to all other processes, and waits for their end.
fn hold() -> io::Result<u8> {
    // Outside a container's PID namespace, the signal would reach every process of the user.
    if std::process::id() != 1 {
        return Err(io::Error::other(
            "the helper must be the first process of a container",
        ));
    }
    SigSet::all().thread_block()?;
    loop {
        match wait_for_signal()? {
            SIGTERM => break,
            SIGCHLD => reap(),
            _ => {}
        }
    }
    let others = Pid::from_raw(-1);
    let mut signal = Some(Signal::SIGTERM);
    while kill(others, signal.take()).is_ok() {
        thread::sleep(STOP_POLL_INTERVAL);
        reap();
    }
    Ok(0)
}

fn reap() {
    while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|status| status != WaitStatus::StillAlive) {}
}

/// Replaces this process with the container's command. Returns the exit status that a shell gives a failure.
fn execute() -> io::Result<u8> {
    let line = fs::read("/proc/1/cmdline")?;
    let words = line.strip_suffix(b"\0").unwrap_or(&line).split(|byte| *byte == 0);
    let mut words = words.skip(HOLD_COMMAND.len()).map(OsStr::from_bytes);
    let program = words
        .next()
        .ok_or_else(|| io::Error::other("no command specified"))?;
    let error = Command::new(program).args(words).exec();
    eprintln!("cannot run {}: {error}", program.display());
    Ok(if error.kind() == io::ErrorKind::NotFound {
        127
    } else {
        126
    })
}
