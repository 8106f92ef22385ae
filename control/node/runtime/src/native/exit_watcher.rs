//! Waits for the end of tasks.

use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_core::id::TaskId;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::process::ProcessIdentity;
use super::provisioner::Provisioner;
use super::task_dir::{Exit, TaskRecord};
use super::usage::was_out_of_memory;
use super::{Inner, TaskEntry, blocking};
use crate::container_events::ContainerAction;
use crate::error::RuntimeError;
use crate::mutex::locked;
use crate::task::{RunState, RuntimeEvent};
use crate::task_state::EXIT_KILLED;

/// The wait after something that the node could not do.
const RETRY: Duration = Duration::from_secs(1);

/// Waits for one task's shim; dropping it ends the wait, not the task.
#[derive(Debug)]
pub struct ExitWatcher(AbortHandle);

impl ExitWatcher {
    /// Starts to wait for the shim of `task`; the entry holds the watcher.
    pub fn start(inner: &Arc<Inner>, task: TaskId, entry: &Arc<TaskEntry>, shim: ProcessIdentity) {
        let (inner, held) = (Arc::downgrade(inner), Arc::downgrade(entry));
        let waiting = tokio::spawn(async move {
            shim.ended().await;
            reap(shim);
            on_exit(&inner, task, &held).await;
        });
        *locked(&entry.exit_watcher) = Some(Self(waiting.abort_handle()));
    }
}

impl Drop for ExitWatcher {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// How the task ended, whose shim has.
fn exit_code(provisioner: &Provisioner, task: TaskId) -> Result<i32, RuntimeError> {
    if let Some(Exit { code }) = provisioner.task_dir(task).exit()? {
        return Ok(code);
    }
    tracing::warn!(%task, "the task's shim was killed; so is the task");
    end_without_shim(provisioner, task)
}

/// Kills a task whose shim is gone; returns its exit status.
pub fn end_without_shim(provisioner: &Provisioner, task: TaskId) -> Result<i32, RuntimeError> {
    provisioner.kill_cgroup(task)?;
    if let Err(error) = provisioner.task_dir(task).write_exit(Exit { code: EXIT_KILLED }) {
        tracing::error!(%task, %error, "how a task ended is not on disk");
    }
    Ok(EXIT_KILLED)
}

/// Reaps the shim, if it is a child of this daemon and not of an earlier one.
fn reap(shim: ProcessIdentity) {
    if let Ok(pid) = i32::try_from(shim.pid) {
        let _not_a_child = waitpid(Pid::from_raw(pid), Some(WaitPidFlag::WNOHANG));
    }
}

/// Notes how the task ended, and tells those who listen. A node that cannot read that, for want of descriptors or memory,
/// tries again: it says nothing of the task that is not known.
async fn on_exit(inner: &Weak<Inner>, task: TaskId, entry: &Weak<TaskEntry>) {
    let (runtime, entry, code) = loop {
        let (Some(runtime), Some(entry)) = (inner.upgrade(), entry.upgrade()) else { return };
        let provisioner = runtime.provisioner.clone();
        match blocking(move || exit_code(&provisioner, task)).await {
            Ok(code) => break (runtime, entry, code),
            Err(error) => tracing::error!(%task, %error, "cannot learn how a task ended; trying again"),
        }
        drop((runtime, entry));
        sleep(RETRY).await;
    };
    let TaskRecord { launch, prepared, .. } = &entry.record;
    runtime.container_events.tell(ContainerAction::Die { code }, launch, prepared);
    if code == EXIT_KILLED {
        let cgroup = entry.record.cgroup.clone();
        if blocking(move || Ok(was_out_of_memory(&cgroup))).await.unwrap_or(false) {
            runtime.listeners.tell(RuntimeEvent::OutOfMemory { task }).await;
        }
    }
    entry.state.set(RunState::Exited { code });
    runtime.listeners.tell(RuntimeEvent::Exited { task, code }).await;
}
