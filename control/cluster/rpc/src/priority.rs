//! The daemon's high-priority threads, which keep Raft and the nodes' heartbeats on time while the CPU is busy.
//!
//! Starting tasks occupies the threads of the daemon's main tokio runtime, and blocks them on kernel locks. Work with a
//! deadline therefore runs on runtimes of its own:
//!
//! | Runtime | Nice value | Work |
//! |---|---|---|
//! | [`control`] | -20 | The manager's gRPC endpoint, the Raft transport and the agent's session. It must not block. |
//! | [`leader`] | -20 | The leader's event loop, whose long steps must not delay Raft messages |
//! | [`anonymous`] | The daemon's | Calls from clients without a certificate. A flood of them occupies only one thread. |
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
    anonymous: Handle,
}

/// Starts the additional runtimes and returns them. `normal` is the daemon's main runtime. Fails if a runtime cannot
/// be created or this function has been called before.
pub fn start(normal: Handle) -> io::Result<[Runtime; 3]> {
    let build = |name: &str, threads, set_priority: fn()| {
        Builder::new_multi_thread()
            .thread_name(name)
            .worker_threads(threads)
            .on_thread_start(set_priority)
            .enable_all()
            .build()
    };
    let control = build("control", 2, raise_current_thread)?;
    let leader = build("leader", 1, raise_current_thread)?;
    let anonymous = build("anonymous", 1, reset_current_thread)?;
    let handles = Handles {
        normal,
        control: control.handle().clone(),
        leader: leader.handle().clone(),
        anonymous: anonymous.handle().clone(),
    };
    HANDLES
        .set(handles)
        .map_err(|_| io::Error::other("the high-priority runtimes are already running"))?;
    Ok([control, leader, anonymous])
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
    HANDLES
        .get()
        .map_or_else(Handle::current, |handles| handles.control.clone())
}

/// Returns the runtime for the leader's event loop.
pub fn leader() -> Handle {
    HANDLES
        .get()
        .map_or_else(Handle::current, |handles| handles.leader.clone())
}

/// Returns the runtime for calls from clients without a certificate.
pub fn anonymous() -> Handle {
    HANDLES
        .get()
        .map_or_else(Handle::current, |handles| handles.anonymous.clone())
}

/// Returns the daemon's main runtime. High-priority code should spawn slow work on it.
pub fn normal() -> Handle {
    HANDLES
        .get()
        .map_or_else(Handle::current, |handles| handles.normal.clone())
}

/// Runs `work` on `runtime`. Returns `None` if `work` panics. Dropping the future cancels `work`.
pub async fn run_on<T: Send + 'static>(
    runtime: Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let mut task = JoinSet::new();
    task.spawn_on(work, &runtime);
    task.join_next().await?.ok()
}
