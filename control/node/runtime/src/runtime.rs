//! The interface that the native runtime and the Docker runtime implement.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use mesh_model::id::TaskId;
use tokio::sync::mpsc;

use crate::container_events::ContainerEvents;
use crate::copy::{CopyTarget, FileInfo};
use crate::error::RuntimeError;
use crate::exec::{Attachment, ExecCommand, ExecSession};
use crate::health::{Probe, ProbeOutcome};
use crate::images::transfer::Receiver;
use crate::logs::{LogQuery, LogStream, TaskLog};
use crate::sockets::Connections;
use crate::starvation::TaskCounters;
use crate::task::{ExistingTask, PreparedTask, RuntimeEvent, TaskLaunch};
use crate::usage::{ProcessTable, Usage};

/// A container runtime that runs the tasks of one node.
///
/// Between [`Runtime::prepare`] and [`Runtime::start`], the dataplane adds interfaces to the task's network namespace.
/// Dropping a runtime leaves its tasks running. Methods that need a task fail with [`RuntimeError::NoSuchTask`] if it
/// does not exist, and with [`RuntimeError::WrongState`] if it is in the wrong state.
///
/// # Examples
///
/// ```no_run
/// use mesh_runtime::Runtime;
/// use mesh_runtime::error::RuntimeError;
/// use mesh_runtime::task::TaskLaunch;
///
/// async fn start_and_stop(runtime: &dyn Runtime, launch: &TaskLaunch) -> Result<(), RuntimeError> {
///     let prepared = runtime.prepare(launch).await?;
///     println!("add interfaces to {}", prepared.netns.display());
///     runtime.start(&launch.id).await?;
///     runtime.stop(&launch.id).await?;
///     runtime.remove(&launch.id).await
/// }
/// ```
#[async_trait]
pub trait Runtime: Send + Sync + 'static {
    /// Subscribes to task events. Subscribe before calling [`Runtime::list`], so that no change is missed.
    fn events(&self) -> mpsc::Receiver<RuntimeEvent>;

    /// Returns the container lifecycle events, which `docker events` shows.
    fn container_events(&self) -> &ContainerEvents;

    /// Lists all tasks with their current state, including the tasks adopted from an earlier daemon.
    async fn list(&self) -> Vec<ExistingTask>;

    /// Creates the task's network namespace and file system. The call is idempotent, and cleans up after a failure.
    async fn prepare(&self, launch: &TaskLaunch) -> Result<PreparedTask, RuntimeError>;

    /// Starts a prepared task, and returns the ID of its main process on the node. After a failure, the task is still
    /// prepared.
    async fn start(&self, task: &TaskId) -> Result<u32, RuntimeError>;

    /// Runs one health check on a running task. The check fails if it takes longer than `limit`.
    ///
    /// When a check command exits or times out, its remaining processes are killed. The native runtime kills only those
    /// that are still in the command's session. Callers must not run two checks on one task concurrently. Returns an
    /// error if the node cannot run the check.
    async fn probe(
        &self,
        task: &TaskId,
        probe: &Probe,
        limit: Duration,
    ) -> Result<ProbeOutcome, RuntimeError>;

    /// Counts the task's TCP connections, including those that are still closing after its process has exited.
    async fn connections(&self, task: &TaskId) -> Result<Connections, RuntimeError>;

    /// Lists the processes of a running task in the format of `ps OPTIONS`.
    async fn processes(&self, task: &TaskId, options: &str) -> Result<ProcessTable, RuntimeError>;

    /// Returns the current resource usage of a running task.
    async fn usage(&self, task: &TaskId) -> Result<Usage, RuntimeError>;

    /// Returns the CPU and memory counters of all running tasks, which is much cheaper than calling [`Runtime::usage`]
    /// for each. Omits a task whose cgroup cannot be found.
    async fn counters(&self) -> BTreeMap<TaskId, TaskCounters> {
        BTreeMap::new()
    }

    /// Returns the directory that holds the files which a task has written outside its mounts. Returns `None` if the
    /// task does not exist, or if the Docker Engine does not use overlayfs.
    async fn writable_layer(&self, _task: &TaskId) -> Option<PathBuf> {
        None
    }

    /// Starts a command in a running task.
    async fn exec(&self, task: &TaskId, command: &ExecCommand) -> Result<ExecSession, RuntimeError>;

    /// Attaches to the standard streams of a prepared or running task. To receive all of the task's output, attach
    /// before calling [`Runtime::start`].
    ///
    /// Only the native runtime supports this. With Docker, clients attach through the engine.
    async fn attach(&self, _task: &TaskId) -> Result<Attachment, RuntimeError> {
        Err(RuntimeError::Invalid {
            field: "request",
            reason: "this runtime cannot attach to the standard streams of a task".to_owned(),
        })
    }

    /// Returns the metadata of a path in a running task. If the path names a symbolic link, the link is followed only
    /// if the path ends with `/` or `/.`.
    async fn stat(&self, task: &TaskId, path: &str) -> Result<FileInfo, RuntimeError>;

    /// Returns the metadata of a path in a running task, and a tar archive of the path.
    ///
    /// The archive's top-level entry is named after the path's last component, or `.` if the path ends with `/.`. The
    /// transfer may be aborted if the caller stops reading.
    async fn copy_from(&self, task: &TaskId, path: &str) -> Result<(FileInfo, Receiver), RuntimeError>;

    /// Extracts a tar archive into a directory of a running task.
    async fn copy_to(
        &self,
        task: &TaskId,
        target: &CopyTarget,
        archive: Receiver,
    ) -> Result<(), RuntimeError>;

    /// Streams a task's log. The log remains available after the task exits or is removed, until it is pruned. The
    /// Docker runtime keeps only the end of a removed task's log.
    async fn logs(&self, task: &TaskId, query: LogQuery) -> Result<LogStream, RuntimeError>;

    /// Lists the logs in the node's log directory. They include the logs of all removed tasks of services that
    /// [`Runtime::logs`] can still read.
    async fn list_logs(&self) -> Result<Vec<TaskLog>, RuntimeError>;

    /// Sends a signal to the main process of a running task.
    async fn signal(&self, task: &TaskId, signal: i32) -> Result<(), RuntimeError>;

    /// Sends the stop signal, and kills the task if it is still running after its grace period.
    ///
    /// Returns the exit status, or `None` if the task was never started. If the signal was already sent, even before a
    /// daemon restart, the call waits only for the rest of the grace period.
    async fn stop(&self, task: &TaskId) -> Result<Option<i32>, RuntimeError>;

    /// Publishes [`RuntimeEvent::Interrupted`] for a running task. Call this before stopping a task behind its agent's back.
    async fn announce_interruption(&self, _task: &TaskId) {}

    /// Kills the task if it is running, and removes its resources. Keeps its log and named volumes. Succeeds if the
    /// task does not exist.
    async fn remove(&self, task: &TaskId) -> Result<(), RuntimeError>;
}
