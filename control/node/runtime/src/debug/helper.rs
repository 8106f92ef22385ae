//! The two helper processes inside a debug container. `debug` is the idle main process, and `debug COMMAND…` supervises
//! the user's command.
//!
//! The kernel gives orphans to PID 1, which is the debugged task's program. Most programs would never reap them, and
//! PostgreSQL restarts all sessions if an unknown child is killed. The supervisor is therefore a child subreaper
//! (prctl(2)), and the main process stops it before the runtime kills the container.

use std::ffi::{CString, OsString};
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;
use std::{fs, io};

use nix::libc::{SIGALRM, SIGCHLD, SIGHUP, SIGTERM};
use nix::poll::PollTimeout;
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::SigSet;
use nix::unistd::alarm;

use crate::docker::gate::kill_children;
use crate::native::init;
use crate::native::oci::wait_for_exit;
use crate::native::process::ProcessIdentity;
use crate::native::shim::NOT_TRIED;
use crate::syscalls::wait_for_signal;

/// Time after which the container exits, even if meshd is not running.
const LIFETIME_SECONDS: u32 = 24 * 60 * 60;

/// Maximum time for the supervisor to kill the command's processes, in milliseconds.
const STOP_TIMEOUT_MS: u16 = 4000;

/// The file in which the supervisor stores its [`ProcessIdentity`]. Every user can write to its directory.
const SUPERVISOR_FILE: &str = "/dev/shm/.mesh-debug";

/// Exit status of a command that was killed because its container stopped.
const EXIT_KILLED: u8 = 137;

/// Runs the `debug` subcommand. The process must be single-threaded.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let command: Vec<_> = args
        .into_iter()
        .filter_map(|word| CString::new(word.into_vec()).ok())
        .collect();
    let blocked = SigSet::all().thread_block().map_err(io::Error::from);
    let result = blocked.and_then(|()| {
        command
            .first()
            .map_or_else(idle, |program| supervise(program, &command))
    });
    ExitCode::from(result.unwrap_or_else(|error| {
        eprintln!("debug: {error}");
        NOT_TRIED
    }))
}

fn idle() -> io::Result<u8> {
    alarm::set(LIFETIME_SECONDS);
    while !matches!(wait_for_signal()?, SIGTERM | SIGALRM) {}
    let supervisor: ProcessIdentity = serde_json::from_slice(&fs::read(SUPERVISOR_FILE)?)?;
    supervisor.signal(SIGTERM)?;
    let _already_exited = wait_for_exit(supervisor.pid, None, PollTimeout::from(STOP_TIMEOUT_MS));
    Ok(0)
}

fn supervise(program: &CString, command: &[CString]) -> io::Result<u8> {
    set_child_subreaper(true)?;
    fs::write(SUPERVISOR_FILE, serde_json::to_vec(&ProcessIdentity::current()?)?)?;
    let child = init::start(program, command)?;
    let code = loop {
        match wait_for_signal()? {
            SIGTERM | SIGHUP => break EXIT_KILLED,
            SIGCHLD if let Some(code) = init::reap(child)? => break code,
            _ => {}
        }
    };
    kill_children().map(|()| code)
}
