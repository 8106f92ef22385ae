//! Ends the process when an essential task or thread fails.
//!
//! Tokio and `std::thread` confine a panic to one task or thread, so a process would still look healthy after, for
//! example, its leader loop has panicked. Exiting lets the process be restarted. The service manager restarts meshd,
//! and meshd restarts the DNS and encryption servers.
//!
//! Start background tasks with [`spawn`] or [`spawn_until`], and hold a [`Guard`] in background threads. Do not use
//! this module for work that serves a single request or connection. Clients are not trusted, so a panic in such work
//! must affect only that client.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::JoinHandle;

/// Exit status after the failure of an essential task (`EX_SOFTWARE` in `sysexits.h`).
pub const EXIT_STATUS: u8 = 70;

static ENFORCED: AtomicBool = AtomicBool::new(false);

/// Sets whether the process exits when an essential task fails. The default is `false`, which suits tests.
///
/// Turn enforcement off before shutting down the Tokio runtime, which drops tasks in an arbitrary order.
pub fn enforce(enforced: bool) {
    ENFORCED.store(enforced, Ordering::SeqCst);
}

/// Logs the failure of the essential task `name` and exits with [`EXIT_STATUS`]. Does nothing unless [`enforce`] is on.
pub fn fail(name: &str, reason: &str) {
    if ENFORCED.load(Ordering::SeqCst) {
        tracing::error!(task = name, "essential task {reason}; exiting");
        std::process::exit(EXIT_STATUS.into());
    }
}

/// A guard that calls [`fail`] with the given name if it is dropped by a panic.
#[derive(Debug)]
pub struct Guard(pub &'static str);

impl Drop for Guard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            fail(self.0, "panicked");
        }
    }
}

/// Wraps `work` so that a panic in it ends the process.
///
/// Tests inject such a panic by setting the environment variable `MESH_PANIC_IN` to `name`.
pub async fn guarded<F: Future>(name: &'static str, work: F) -> F::Output {
    static PANIC_IN: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("MESH_PANIC_IN").ok());
    let _guard = Guard(name);
    assert!(
        PANIC_IN.as_deref() != Some(name),
        "panic injected by MESH_PANIC_IN"
    );
    work.await
}

/// Spawns a task, and exits the process if the task panics. Use this for a task that may return normally, for example
/// when its work is complete or its input channel is closed.
pub fn spawn<F>(name: &'static str, work: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    // Box the future, because each enclosing `async` block would otherwise double its size.
    tokio::spawn(guarded(name, Box::pin(work)))
}

/// Spawns a task that must keep running until `may_end` returns `true`. The process ends if the task panics or returns
/// earlier. Aborting the task is not a failure.
pub fn spawn_until(
    name: &'static str,
    may_end: impl FnOnce() -> bool + Send + 'static,
    work: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    let work = Box::pin(work);
    spawn(name, async move {
        work.await;
        if !may_end() {
            fail(name, "ended unexpectedly");
        }
    })
}

/// Spawns a task that must keep running until it is aborted. The process ends if the task panics or returns.
pub fn spawn_forever(name: &'static str, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_until(name, || false, work)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    async fn run(case: &str) {
        enforce(true);
        match case {
            "task panics" => drop(spawn("test", async { panic!() }).await),
            "task ends early" => drop(spawn_forever("test", async {}).await),
            "task ends when allowed" => drop(spawn_until("test", || true, async {}).await),
            "task is aborted" => {
                let task = spawn_forever("test", std::future::pending());
                tokio::task::yield_now().await;
                task.abort();
                drop(task.await);
            }
            "request panics" => drop(tokio::spawn(async { panic!() }).await),
            _ => {
                let thread = std::thread::spawn(|| {
                    let _guard = Guard("test");
                    panic!()
                });
                drop(thread.join());
            }
        }
    }

    #[tokio::test]
    async fn only_failure_of_essential_task_ends_process() {
        const CASE: &str = "MESH_ESSENTIAL_CASE";
        if let Ok(case) = std::env::var(CASE) {
            return run(&case).await;
        }
        for (case, status) in [
            ("task panics", 70),
            ("thread panics", 70),
            ("task ends early", 70),
            ("task ends when allowed", 0),
            ("task is aborted", 0),
            ("request panics", 0),
        ] {
            let mut child = Command::new(std::env::current_exe().unwrap());
            let output = child
                .arg("only_failure_of_essential_task")
                .env(CASE, case)
                .output()
                .unwrap();
            assert_eq!(output.status.code(), Some(status), "{case}");
        }
    }
}
