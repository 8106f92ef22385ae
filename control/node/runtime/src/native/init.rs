//! `init -- COMMAND…`: the main process of a task that has `--init`. It starts the command, forwards signals to it, reaps
//! orphans and exits with the command's status.

use std::ffi::{CString, OsString};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;

use nix::libc::SIGCHLD;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{ForkResult, Pid, execvp};
use rustix::process::{WaitOptions, wait};

use super::process::pidfd_of;
use crate::syscalls;

/// Path inside the container at which the native runtime mounts meshd's binary to serve as the init process. Docker
/// uses the same path.
pub const PATH: &str = "/sbin/docker-init";

/// Exit status if the command cannot be run, as in a shell.
const EXIT_CANNOT_EXECUTE: u8 = 126;

/// Runs the init process of a task that has `--init`. `args` holds `--`, followed by the task's command. The calling
/// process must be single-threaded.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let words: Result<Vec<CString>, _> = args
        .into_iter()
        .map(|word| CString::new(word.into_vec()))
        .collect();
    let Ok(words) = words else {
        return ExitCode::from(EXIT_CANNOT_EXECUTE);
    };
    let [dashes, program, ..] = words.as_slice() else {
        return ExitCode::from(EXIT_CANNOT_EXECUTE);
    };
    let command = &words[1..];
    if dashes.as_c_str() != c"--" {
        return ExitCode::from(EXIT_CANNOT_EXECUTE);
    }
    match start(program, command).and_then(watch) {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("init: {}: {error}", program.to_string_lossy());
            ExitCode::from(EXIT_CANNOT_EXECUTE)
        }
    }
}

/// Blocks all signals, so that [`watch`] can wait for them. Then forks, and executes the command in the child with
/// signals unblocked.
pub fn start(program: &CString, command: &[CString]) -> io::Result<Pid> {
    SigSet::all().thread_block()?;
    match syscalls::fork_single_threaded()? {
        ForkResult::Parent { child } => Ok(child),
        ForkResult::Child => {
            let Err(error) = run(program, command);
            eprintln!("init: {}: {error}", program.to_string_lossy());
            std::process::exit(if error.kind() == io::ErrorKind::NotFound {
                127
            } else {
                EXIT_CANNOT_EXECUTE.into()
            })
        }
    }
}

fn run(program: &CString, command: &[CString]) -> io::Result<!> {
    SigSet::empty().thread_set_mask()?;
    // Restore the default action for SIGPIPE. Rust programs ignore this signal, and the command would inherit that
    // setting.
    syscalls::set_signals([Signal::SIGPIPE], false)?;
    execvp(program, command).map_err(io::Error::from)
}

fn watch(child: Pid) -> io::Result<u8> {
    let process = pidfd_of(child.as_raw().unsigned_abs())?;
    loop {
        let signal = syscalls::wait_for_signal()?;
        if signal != SIGCHLD {
            // Forward the signal to the command. Ignore errors, because the command may have exited already.
            drop(syscalls::pidfd_signal(process.as_fd(), signal));
        } else if let Some(code) = reap(child)? {
            return Ok(code);
        }
    }
}

/// Reaps exited children until it reaps `child`, and returns the exit status of `child`. Returns `None` if `child` is
/// not among the exited children.
pub fn reap(child: Pid) -> io::Result<Option<u8>> {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) if pid.as_raw_nonzero().get() == child.as_raw() => {
                let killed = status.terminating_signal().map(|signal| 128 + signal);
                let code = status.exit_status().or(killed).unwrap_or(1);
                return Ok(Some(u8::try_from(code).unwrap_or(u8::MAX)));
            }
            Ok(Some(_)) | Err(rustix::io::Errno::INTR) => {}
            Ok(None) | Err(rustix::io::Errno::CHILD) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
    }
}
