//! The daemon's high-priority threads, which keep Raft and the nodes' heartbeats on time while the CPU is busy.
//!
//! Starting tasks occupies the threads of the daemon's main tokio runtime, and blocks them on kernel locks. Work with a
//! deadline therefore runs on runtimes of its own:
//!
//! | Runtime | Nice value | Work |
//! |---|---|---|
//! | [`control`] | -20 | The manager's gRPC endpoint, the Raft transport and the agent's session. It must not block. |
//! | [`leader`] | -20 | The leader's event loop, whose long steps must not delay Raft messages |
//! | [`normal`] | The daemon's | Everything else, including all code that starts a process |
//!
//! A process that has not called [`start`], such as a test, runs all work on the caller's runtime.

use std::io;
use std::sync::{Once, OnceLock};

use rustix::process::{getpid, getpriority_process, setpriority_process};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinSet;

/// Nice value of the high-priority threads. Each such thread has 87 times the CPU weight of a normal thread. Unlike
/// real-time threads, they cannot starve the machine if the management port is flooded.
const NICE: i32 = -20;

static HANDLES: OnceLock<Handles> = OnceLock::new();

struct Handles {
    normal: Handle,
    control: Handle,
    leader: Handle,
}

/// Starts the high-priority runtimes and returns them. `normal` is the daemon's main runtime. Fails if a runtime cannot
/// be created or this function has been called before.
pub fn start(normal: Handle) -> io::Result<[Runtime; 2]> {
    let build = |name: &str, threads| {
        Builder::new_multi_thread()
            .thread_name(name)
            .worker_threads(threads)
            .on_thread_start(raise_current_thread)
            .enable_all()
            .build()
    };
    let (control, leader) = (build("control", 2)?, build("leader", 1)?);
    let handles = Handles { normal, control: control.handle().clone(), leader: leader.handle().clone() };
    HANDLES.set(handles).map_err(|_| io::Error::other("the high-priority runtimes are already running"))?;
    Ok([control, leader])
}

/// Gives the calling thread high priority. Logs one warning per process if the kernel refuses.
pub fn raise_current_thread() {
    static WARNING: Once = Once::new();
    // This affects only the calling thread, because Linux keeps a nice value per thread (see setpriority(2)).
    if let Err(error) = setpriority_process(None, NICE) {
        WARNING.call_once(|| {
            tracing::warn!(%error, "cannot raise the priority of Raft and heartbeats; CPU load may cause elections");
        });
    }
}

/// Gives the calling thread the priority of the process's main thread. Each thread of the main runtime must call this
/// first, because a thread inherits the priority of its creator, which may be a high-priority thread.
pub fn reset_current_thread() {
    // Ignore errors. A thread may always lower its own priority.
    let main_thread = getpriority_process(Some(getpid()));
    let _ = main_thread.and_then(|nice| setpriority_process(None, nice));
}

/// Returns the runtime for Raft messages and heartbeats.
pub fn control() -> Handle {
    HANDLES.get().map_or_else(Handle::current, |handles| handles.control.clone())
}

/// Returns the runtime for the leader's event loop.
pub fn leader() -> Handle {
    HANDLES.get().map_or_else(Handle::current, |handles| handles.leader.clone())
}

/// Returns the daemon's main runtime. High-priority code should spawn slow work on it.
pub fn normal() -> Handle {
    HANDLES.get().map_or_else(Handle::current, |handles| handles.normal.clone())
}

/// Runs `work` on the daemon's main runtime. Returns `None` if `work` panics. Dropping the future cancels `work`.
pub async fn run_normal<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Option<T> {
    let mut task = JoinSet::new();
    task.spawn_on(work, &normal());
    task.join_next().await?.ok()
}
