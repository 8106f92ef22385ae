//! Takes over the tasks that were started before the daemon restarted, and removes containers that belong to no task.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::TaskId;
use mesh_process::essential;
use tokio::time::{sleep, timeout};

use super::engine::OwnContainer;
use super::task_dir::{TaskDir, TaskRecord};
use super::{Inner, exit_watcher, release};
use crate::error::RuntimeError;
use crate::native::mounts::renew_api_socket;
use crate::netns;
use crate::state_file::missing_if_corrupt;
use crate::task::RunState;
use crate::task_table::EXIT_KILLED;

/// Maximum time to wait at startup for the exit status of a task that exited while no daemon was running.
const EXIT_CODE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before the removal of orphaned containers is retried.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Takes over the tasks of the previous daemon process. Removes the files of any task that has no persisted record or
/// cannot be recovered.
pub async fn adopt_tasks(inner: &Arc<Inner>) -> Result<(), RuntimeError> {
    for task in known_tasks(inner)? {
        let dir = inner.task_dir(task);
        if let Some(mut record) = missing_if_corrupt(dir.record(), "removing the task")?
            && let Some(state) = state_of(inner, &dir, &record).await?
        {
            record.launch.complete(&mut record.prepared.local_data);
            let entry = inner.tasks.adopt(record, state, dir.times());
            entry.recall_stop(dir.path());
            match entry.state() {
                RunState::Running { .. } => exit_watcher::start(inner, task, &entry),
                RunState::Exited { code } => exit_watcher::detect_interruption(inner, &entry, code).await,
                RunState::Prepared => {}
            }
            continue;
        }
        // The task cannot be recovered, so remove its directory and network namespace. `sweep` removes its container
        // later.
        for error in [dir.remove().err(), netns::remove(&inner.netns(task)).err()]
            .into_iter()
            .flatten()
        {
            tracing::warn!(%task, %error, "failed to remove the leftovers of a task");
        }
    }
    Ok(())
}

fn known_tasks(inner: &Inner) -> Result<Vec<TaskId>, RuntimeError> {
    let path = &inner.config.shared_dir;
    let entries = fs::read_dir(path).map_err(RuntimeError::io("list", path))?;
    Ok(entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect())
}

/// Returns the current state of a task and restores its mounts.
///
/// A task's container is started while the task is being prepared. The container then waits until the daemon tells it
/// to run the task's command. This function returns `None` if the container exited while it was still waiting.
async fn state_of(
    inner: &Inner,
    dir: &TaskDir,
    record: &TaskRecord,
) -> Result<Option<RunState>, RuntimeError> {
    let running = RunState::Running {
        pid: record.process.pid,
    };
    if record
        .process
        .open()
        .map_err(RuntimeError::io("open a pidfd for task", dir.path()))?
        .is_none()
    {
        if !dir.is_started() {
            return Ok(None);
        }
        let code = timeout(EXIT_CODE_TIMEOUT, exit_watcher::exit_code(&inner.engine, record)).await;
        return Ok(Some(match code {
            Ok(code) => RunState::Exited { code },
            // The machine has rebooted, so the code means nothing. The agent must see at once that the task is lost.
            Err(_) if !record.prepared.netns.exists() => RunState::Exited { code: EXIT_KILLED },
            // The caller starts an exit watcher for a running task, which keeps polling for the code.
            Err(_) => running,
        }));
    }
    if !netns::is_mounted(&record.prepared.netns) {
        // The bind mount of the task's network namespace was lost when the previous daemon's mount namespace was
        // destroyed. Mount it again.
        netns::mount_of_process(record.process.pid, &record.prepared.netns)?;
    }
    renew_api_socket(&record.launch, &inner.config.api_socket, record.process);
    if !dir.is_started() || release::is_held(dir.path()) {
        return Ok(Some(RunState::Prepared));
    }
    Ok(Some(running))
}

/// Removes this node's orphaned containers now and on each request, until the runtime is dropped. Retries on failure.
pub fn start_sweeper(inner: &Arc<Inner>) {
    let (mut requests, inner) = (inner.sweeps.subscribe(), Arc::downgrade(inner));
    requests.mark_changed();
    essential::spawn("container sweep", async move {
        while requests.changed().await.is_ok()
            && let Some(inner) = inner.upgrade()
        {
            let Err(error) = sweep(&inner).await else { continue };
            tracing::warn!(%error, "failed to remove orphaned containers; retrying");
            drop(inner);
            sleep(RETRY_DELAY).await;
            requests.mark_changed();
        }
    });
}

async fn sweep(inner: &Arc<Inner>) -> Result<(), RuntimeError> {
    let mut last = Ok(());
    for OwnContainer { id, task } in inner.engine.own_containers(None).await? {
        let held = Arc::clone(inner);
        let remove = async move {
            if held.tasks.get(task).is_ok() {
                Ok(())
            } else {
                held.engine.remove(&id).await
            }
        };
        last = inner.tasks.exclusive(task, remove).await.and(last);
    }
    last
}
