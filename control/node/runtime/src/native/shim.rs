//! The shim: a helper process for one task. meshd starts it by re-executing its own binary. The shim counts towards the
//! task's CPU limit.
//!
//! - `shim run DIR` starts the task in `DIR` with the OCI runtime. The shim is the parent of the task's main process,
//!   writes its log and records its exit status. The shim outlives meshd and exits when the task does.
//! - `shim exec DIR` and `shim probe DIR` run a command or a health check in the task.
//! - `shim copy DIR VERB PATH` reads or writes the task's files.
//! - `shim resolve ADDRESS` looks up a syslog server without privileges.

pub mod copy;
mod exec;
mod run;
mod streams;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::{Mode, umask};

pub use self::exec::{EXEC_FAILED, EXEC_NOT_TRIED, NOT_TRIED, NotStarted, probe_status};
use super::task_dir::TaskDir;

/// Exit status for an invalid command line.
const USAGE: u8 = 64;

/// Runs `shim ARGS`. The process must be single-threaded.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args: Vec<OsString> = args.into_iter().collect();
    // Leave meshd's working directory, so that the shim does not prevent its file system from being unmounted.
    let _unchanged = std::env::set_current_dir("/");
    // Reset the priority that this process inherited from meshd, so that tasks do not run at meshd's high priority.
    // Ignore a failure, which means that the priority is already below the default.
    let _already_lower = crate::syscalls::reset_priority();
    // Drop the OOM killer protection that this process inherited from meshd. Only `shim run` keeps the protection,
    // because a task is killed if its shim dies. The OCI runtime sets the task's OOM score separately.
    if args.first().is_some_and(|verb| verb != "run") {
        let _already_higher = std::fs::write("/proc/self/oom_score_adj", "0");
    }
    if let Err(error) = reset_inherited_settings() {
        eprintln!("{EXEC_NOT_TRIED}cannot reset the signal settings: {error}");
        return ExitCode::from(NOT_TRIED);
    }
    match (args.first().and_then(|verb| verb.to_str()), args.get(1..)) {
        (Some("run"), Some([dir])) => run::run(&TaskDir::new(dir)),
        (Some(verb @ ("exec" | "probe")), Some([dir])) => exec::exec(&TaskDir::new(dir), verb == "probe"),
        (Some("copy"), Some([dir, verb, path])) => {
            copy::copy(&TaskDir::new(dir), &verb.to_string_lossy(), Path::new(path))
        }
        (Some("resolve"), Some([address])) => crate::logs::resolver::main(&address.to_string_lossy()),
        _ => {
            eprintln!("usage: shim run|exec|probe DIR | shim copy DIR VERB PATH | shim resolve ADDRESS");
            ExitCode::from(USAGE)
        }
    }
}

/// Resets the signal settings and the umask, which the task's processes would otherwise inherit from the daemon.
fn reset_inherited_settings() -> std::io::Result<()> {
    umask(Mode::from_bits_truncate(0o022));
    let fixed = [Signal::SIGKILL, Signal::SIGSTOP, Signal::SIGPIPE];
    crate::syscalls::set_signals(Signal::iterator().filter(|signal| !fixed.contains(signal)), false)?;
    Ok(SigSet::empty().thread_set_mask()?)
}
