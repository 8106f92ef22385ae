//! Detects the exit of a task in the native runtime and publishes its exit status. It does so by waiting for the task's
//! shim, the helper process that supervises the task.

use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_model::id::TaskId;
use mesh_process::essential;
use rustix::process::WaitOptions;
use tokio::time::sleep;

use super::process::{ProcessIdentity, reap};
use super::provisioner::Provisioner;
use super::task_dir::{Exit, TaskRecord};
use super::usage::was_out_of_memory;
use super::{Inner, blocking};
use crate::error::RuntimeError;
use crate::task_table::{EXIT_KILLED, TaskEntry};

/// Delay before another attempt to read a task's exit status.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Starts waiting in the background for the exit of `shim`, the process that supervises the task.
pub fn start(inner: &Arc<Inner>, entry: &Arc<TaskEntry<TaskRecord>>, shim: ProcessIdentity) {
    let inner = Arc::downgrade(inner);
    let held = Arc::downgrade(entry);
    let task = entry.record.launch.id;
    entry
        .watcher
        .lock()
        .spawn(essential::guarded("exit watcher", async move {
            shim.ended().await;
            let _child_of_earlier_daemon = reap(shim.pid, WaitOptions::NOHANG);
            on_exit(&inner, task, &held).await;
        }));
}

/// Returns the exit status that the task's supervisor process (shim) recorded. If the shim died without recording one,
/// kills the task and returns `EXIT_KILLED`.
fn exit_code(provisioner: &Provisioner, task: TaskId) -> Result<i32, RuntimeError> {
    if let Some(Exit { code }) = provisioner.task_dir(task).exit()? {
        return Ok(code);
    }
    tracing::warn!(%task, "task's shim died; killing the task");
    end_without_shim(provisioner, task)
}

/// Kills a task whose supervisor process (shim) has died. Records `EXIT_KILLED` as the task's exit status and returns
/// it. Fails if the task cannot be killed.
pub fn end_without_shim(provisioner: &Provisioner, task: TaskId) -> Result<i32, RuntimeError> {
    provisioner.kill(task)?;
    if let Err(error) = provisioner.task_dir(task).write_exit(Exit { code: EXIT_KILLED }) {
        tracing::error!(%task, %error, "failed to persist the task's exit status");
    }
    Ok(EXIT_KILLED)
}

/// Records the task's exit and notifies the subscribers. If the exit status cannot be read, for example for lack of
/// file descriptors, retries instead of guessing.
async fn on_exit(inner: &Weak<Inner>, task: TaskId, entry: &Weak<TaskEntry<TaskRecord>>) {
    let (runtime, entry, code) = loop {
        let (Some(runtime), Some(entry)) = (inner.upgrade(), entry.upgrade()) else {
            return;
        };
        let provisioner = runtime.provisioner.clone();
        match blocking(move || exit_code(&provisioner, task)).await {
            Ok(code) => break (runtime, entry, code),
            Err(error) => {
                tracing::error!(%task, %error, "failed to determine the task's exit status; retrying");
            }
        }
        drop((runtime, entry));
        sleep(RETRY_DELAY).await;
    };
    let cgroup = entry.record.cgroup.clone();
    let out_of_memory = code == EXIT_KILLED
        && blocking(move || Ok(was_out_of_memory(&cgroup)))
            .await
            .unwrap_or(false);
    runtime.tasks.set_exited(&entry, code, out_of_memory).await;
}
