//! Container runtimes that run the tasks of a node.
//!
//! The agent (`control/node/agent`) drives a runtime through the [`Runtime`] trait, and meshd selects one with
//! [`RuntimeConfig`]. [`native`] runs tasks with an OCI runtime such as runc. [`docker`] runs them as containers of a
//! Docker Engine. Both give each task a network namespace, into which the dataplane puts the task's interfaces.
//! [`netns`], [`sockets`] and [`health`] are shared by both runtimes.
//!
//! This crate does not schedule tasks, allocate addresses or communicate with the managers.
//!
//! # From a spec field to the process
//!
//! The agent converts an assigned task into a [`task::TaskLaunch`] (`control/node/agent/src/tasks/launch.rs`) and
//! passes it to [`Runtime::prepare`]. The path then depends on the runtime:
//!
//! - Native: `native/provisioner.rs` stores the launch in the task's `launch.json`. [`Runtime::start`] spawns a shim
//!   process (`native/shim/run.rs`), which reads that file, builds the OCI bundle (`native/bundle.rs`) and runs runc
//!   (`native/oci.rs`).
//! - Docker: `docker/create.rs` converts the launch into a container creation request, and `docker/provisioner.rs`
//!   creates and starts the container. The container waits in `docker/gate.rs` until [`Runtime::start`] releases it.
//!
//! The [`health`] module describes the path from a failed health check to the agent.

mod blocking;
mod config;
pub mod container_events;
pub mod copy;
pub mod debug;
pub mod docker;
pub mod error;
pub mod exec;
mod files;
mod freezer;
mod grace_period;
pub mod health;
pub mod images;
mod limiter;
mod live_mounts;
pub mod logs;
pub mod native;
pub mod netns;
pub mod one_off;
pub mod restic;
mod runtime;
mod signal_handler;
pub mod sockets;
pub mod starvation;
mod state_file;
mod syscalls;
pub mod task;
mod task_table;
pub mod usage;
pub mod volume;

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

pub use self::config::RuntimeConfig;
pub use self::runtime::Runtime;

/// Runs the helper process that `args` selects and returns its exit code, or returns `None` for a normal start.
///
/// `args` includes the program name. The helpers are `PROGRAM shim`, `PROGRAM gate`, `PROGRAM init`,
/// `PROGRAM debug`, `PROGRAM freeze`, `PROGRAM one-off`,
/// `PROGRAM restic` and `PROGRAM whoami`. The program names `whoami` and
/// `/sbin/docker-init` also select a helper.
///
/// Helpers are re-executions of the daemon's binary. A program that uses this crate must call this function at the
/// start of `main`, before it spawns any thread.
pub fn run_reexec(args: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
    let mut args = args.into_iter();
    let program = args.next()?;
    if Path::new(&program).file_name() == Some(OsStr::new("whoami")) {
        return Some(mesh_whoami::main(args));
    }
    if program == native::init::PATH {
        return Some(native::init::main(args));
    }
    match args.next()?.to_str()? {
        "one-off" => Some(one_off::main(args)),
        "debug" => Some(debug::helper::main(args)),
        "freeze" => Some(freezer::main(args)),
        "gate" => Some(docker::gate::main(args)),
        "restic" => Some(restic::main(args)),
        "shim" => Some(native::shim::main(args)),
        "init" => Some(native::init::main(args)),
        "whoami" => Some(mesh_whoami::main(args)),
        _ => None,
    }
}
