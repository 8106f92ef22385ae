//! The gate, which is the first process of each container. It is the daemon's binary, bind-mounted into the container.
//!
//! Docker creates a container's network namespace only when it starts the container. The gate delays the task's program
//! until the dataplane has set up that namespace. The daemon's side is in `release.rs`.
//!
//! - `gate hold -- PROGRAM ARG…` waits for a byte on the FIFO [`GO`], then executes the program. A successful exec
//!   closes the FIFO [`REPORT`]. After a failure, the gate writes the error to that FIFO and waits again.
//! - `gate hold-init -- PROGRAM ARG…` does the same, but runs the program under an init process.
//! - `gate probe MILLISECONDS -- PROGRAM ARG…` runs a health check command. When the command exits or times out, the
//!   gate kills it and all of its descendants. The native runtime uses this command too.

mod command;

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::waitpid;
use rustix::process::WaitOptions;

use self::command::{CommandError, find_program, step};
use crate::error::{Origin, StartFailure};
use crate::native::oci::wait_for_exit;
use crate::native::process::{children, reap};
use crate::native::shim::{EXEC_FAILED, EXEC_NOT_TRIED, NOT_TRIED, probe_status};

/// Path of the gate inside a container. The gate is the helper binary that delays the task's program until the network
/// is ready.
pub const PROGRAM: &str = crate::task::HELPER_PATH;
/// Path of a FIFO inside the container. The daemon uses the FIFO to signal that the task's program may start.
pub const GO: &str = "/.mesh/go";
/// The FIFO on which the container's first process (the gate) reports why the task's program could not be started.
pub const REPORT: &str = "/.mesh/report";

/// Exit status of a health check that timed out, the same as for timeout(1).
pub const TIMED_OUT: u8 = 124;
/// Exit status of this helper process if its command-line arguments are invalid.
const USAGE: u8 = 64;
/// Signals that the `gate` subcommand ignores while it waits for the task's network. By default, these signals do not
/// terminate a process.
const IGNORED_SIGNALS: [Signal; 4] = [Signal::SIGCHLD, Signal::SIGCONT, Signal::SIGURG, Signal::SIGWINCH];

/// Runs the `gate` subcommand with the arguments `args`. Inside a container, this subcommand either delays the task's
/// program until the network is ready, or runs a health check. The process must be single-threaded.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    // The lossy conversion changes nothing. The arguments come from Docker's JSON API, so they are always UTF-8.
    let args: Vec<String> = args
        .into_iter()
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["hold", "--", _, ..] => hold(&args[2..], false),
        ["hold-init", "--", _, ..] => hold(&args[2..], true),
        ["probe", limit, "--", _, ..] => match limit.parse() {
            Ok(limit) => probe(Duration::from_millis(limit), &args[3..]),
            Err(_) => usage(),
        },
        _ => usage(),
    }
}

fn usage() -> ExitCode {
    eprintln!("usage: gate hold|hold-init -- COMMAND [ARG...] | gate probe MILLISECONDS -- COMMAND [ARG...]");
    ExitCode::from(USAGE)
}

fn hold(command: &[String], init: bool) -> ExitCode {
    match hold_until_signal(command, init) {
        Ok(signal) => ExitCode::from(u8::try_from(128 + signal).unwrap_or(u8::MAX)),
        Err(error) => {
            eprintln!(
                "cannot start the task: error while waiting for meshd to set up the container's network: \
                 {error}"
            );
            ExitCode::from(NOT_TRIED)
        }
    }
}

/// Waits until the daemon writes a byte to the FIFO at `GO`, then executes `command` in place of this process. If
/// `command` cannot be executed, reports the error to the daemon and waits again. If a terminating signal arrives
/// during the wait, returns the signal number.
fn hold_until_signal(command: &[String], init: bool) -> io::Result<u32> {
    // Open the FIFO for both reading and writing. A write-only open would block until a reader appears.
    let mut report = OpenOptions::new().read(true).write(true).open(REPORT)?;
    loop {
        if let Some(signal) = wait_for_release()? {
            return Ok(signal);
        }
        let error = exec_command(command, init);
        let failure = StartFailure {
            origin: error.origin(),
            reason: error.to_string(),
        };
        let mut line = serde_json::to_vec(&failure)?;
        line.push(b'\n');
        report.write_all(&line)?;
    }
}

/// Waits until the daemon allows the task to start by writing a byte to the FIFO [`GO`], and then returns `None`. If a
/// terminating signal arrives first, returns the signal's number instead.
fn wait_for_release() -> io::Result<Option<u32>> {
    // This process is PID 1 of the container, so the kernel discards signals for which it has no handler. Block all
    // signals, which keeps them pending, and read them from a signalfd.
    let all = SigSet::all();
    all.thread_block()?;
    let signals = SignalFd::with_flags(&all, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    loop {
        let mut go = OpenOptions::new()
            .read(true)
            .custom_flags(OFlag::O_NONBLOCK.bits())
            .open(GO)?;
        let readable = |fd| PollFd::new(fd, PollFlags::POLLIN);
        match poll(
            &mut [readable(go.as_fd()), readable(signals.as_fd())],
            PollTimeout::NONE,
        ) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        while let Some(got) = signals.read_signal()? {
            let harmless = |signal: &Signal| u32::try_from(*signal as i32) == Ok(got.ssi_signo);
            if !IGNORED_SIGNALS.iter().any(harmless) {
                return Ok(Some(got.ssi_signo));
            }
        }
        match go.read(&mut [0]) {
            Ok(1) => return Ok(None),
            // End of file: a writer closed the FIFO without writing a byte. Keep waiting.
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

/// Unblocks all signals and executes the command, under an init process if `init` is set. Returns only on failure.
fn exec_command(command: &[String], init: bool) -> CommandError {
    let file = match find(command) {
        Ok(file) => file,
        Err(error) => return error,
    };
    let mut next_program = if init {
        let mut next_program = Command::new(PROGRAM);
        next_program.args(["init", "--"]).args(command);
        next_program
    } else {
        let mut next_program = Command::new(&file);
        next_program.arg0(&command[0]).args(&command[1..]);
        next_program
    };
    let unblocked = SigSet::empty().thread_set_mask().map_err(io::Error::from);
    let source = unblocked.err().unwrap_or_else(|| next_program.exec());
    CommandError::NotRunnable {
        program: command[0].clone(),
        source,
    }
}

/// Looks up the command's program in the container's `PATH`.
fn find(command: &[String]) -> Result<String, CommandError> {
    find_program(command, &std::env::var("PATH").unwrap_or_default())
}

fn probe(limit: Duration, command: &[String]) -> ExitCode {
    let code = run_with_timeout(limit, command).unwrap_or_else(|error| failed(&error));
    match kill_children() {
        Ok(()) => ExitCode::from(code),
        Err(error) => {
            eprintln!("{EXEC_NOT_TRIED}{error}");
            ExitCode::from(NOT_TRIED)
        }
    }
}

fn run_with_timeout(limit: Duration, command: &[String]) -> Result<u8, CommandError> {
    // Become a subreaper, so that the command's orphaned descendants become children of this process and can be killed.
    set_child_subreaper(true).map_err(step("become a child subreaper"))?;
    let mut starting = Command::new(find(command)?);
    // Start the health check command. Report every spawn error as `NotRunnable`, so that `EAGAIN` from `fork` is
    // attributed to the task and not to the node. That error most likely means that the task has reached its own
    // process limit.
    let spawned = starting
        .arg0(&command[0])
        .args(&command[1..])
        .stdin(Stdio::null())
        .spawn();
    let child = spawned.map_err(|source| CommandError::NotRunnable {
        program: command[0].clone(),
        source,
    })?;
    wait_with_timeout(child.id(), limit).map_err(step("wait for the command"))
}

/// Prints why a health check could not be run, and returns the exit status for that error.
fn failed(error: &CommandError) -> u8 {
    if error.origin() == Origin::Node {
        eprintln!("{EXEC_NOT_TRIED}{error}");
        return NOT_TRIED;
    }
    eprintln!("{EXEC_FAILED}{error}");
    error.exit_code()
}

fn wait_with_timeout(child: u32, limit: Duration) -> io::Result<u8> {
    if !wait_for_exit(child, None, limit.try_into().unwrap_or(PollTimeout::MAX))? {
        return Ok(TIMED_OUT);
    }
    Ok(u8::try_from(probe_status(reap(child, WaitOptions::empty())?)).unwrap_or(u8::MAX))
}

/// Kills and reaps children until none remain. The children of a killed child are reparented to this process.
pub fn kill_children() -> io::Result<()> {
    loop {
        for child in children()? {
            // Ignore errors, because the child may have exited already.
            let _gone = kill(child, Signal::SIGKILL);
        }
        match waitpid(None, None) {
            Err(Errno::ECHILD) => return Ok(()),
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
