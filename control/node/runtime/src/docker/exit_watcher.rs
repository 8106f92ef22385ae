//! Detects the exit of a task with a pidfd of its main process, then queries the engine for the exit status.
//!
//! The pidfd reports the exit immediately, even while the engine is down.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_model::id::TaskId;
use mesh_model::label::UNTIL_EXIT;
use mesh_process::essential;
use tokio::time::{sleep, timeout};

use super::engine::Engine;
use super::task_dir::TaskRecord;
use super::{Inner, TaskEntry};
use crate::task::RuntimeEvent;
use crate::task_table::EXIT_KILLED;

/// Time to wait for the exit status of an exited task before publishing `RuntimeEvent::Gone`. That event stops new
/// connections to the task even though the exit status is still unknown. The Docker Engine usually reports the exit
/// status within this time.
const GONE_EVENT_DELAY: Duration = Duration::from_millis(10);
/// Maximum time to wait for the Docker Engine to report a task's exit status. After this time, the task is reported as
/// killed. The timeout is long enough for the engine to restart.
const EXIT_CODE_TIMEOUT: Duration = Duration::from_mins(1);
/// Initial interval between polls of a container's state. It doubles after each poll.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum interval between polls of a container's state.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// Spawns a watcher that waits for `task` to exit. Dropping `entry` cancels the watcher.
pub fn start(inner: &Arc<Inner>, task: TaskId, entry: &Arc<TaskEntry>) {
    let process = entry.record.process;
    let inner = Arc::downgrade(inner);
    let held = Arc::downgrade(entry);
    entry
        .watcher
        .lock()
        .spawn(essential::guarded("exit watcher", async move {
            process.ended().await;
            on_exit(&inner, task, &held).await;
        }));
}

async fn on_exit(inner: &Weak<Inner>, task: TaskId, entry: &Weak<TaskEntry>) {
    let (Some(inner), Some(entry)) = (inner.upgrade(), entry.upgrade()) else {
        return;
    };
    let mut query = pin!(exit_code(&inner.engine, &entry.record));
    let code = if let Ok(code) = timeout(GONE_EVENT_DELAY, &mut query).await {
        code
    } else {
        inner.tasks.publish(RuntimeEvent::Gone { task }).await;
        query.await
    };
    detect_interruption(&inner, &entry, code).await;
    let state = if code == EXIT_KILLED {
        inner.engine.state(entry.container()).await.ok().flatten()
    } else {
        None
    };
    inner
        .tasks
        .set_exited(
            &entry,
            code,
            state.is_some_and(|state| state.oom_killed == Some(true)),
        )
        .await;
}

/// Marks a task that has exited with `code` as interrupted, unless the engine shows that it has exited by itself. Many
/// programs exit with status 0 on SIGTERM, so the status does not show that they have finished their work.
pub async fn detect_interruption(inner: &Inner, entry: &TaskEntry, code: i32) {
    if (code == 0 || entry.record.launch.labels.contains_key(UNTIL_EXIT))
        && !inner
            .engine
            .has_exited_by_itself(entry.container())
            .await
            .unwrap_or(code != 0)
    {
        inner.tasks.set_interrupted(entry).await;
    }
}

/// Returns the exit status of a task whose main process has exited, or `EXIT_KILLED` if the engine does not report one.
pub async fn exit_code(engine: &Engine, record: &TaskRecord) -> i32 {
    timeout(EXIT_CODE_TIMEOUT, poll_exit_code(engine, record)).await.unwrap_or_else(|_| {
        tracing::warn!(task = %record.launch.id, "Docker Engine did not report the task's exit status; assuming it was killed");
        EXIT_KILLED
    })
}

async fn poll_exit_code(engine: &Engine, record: &TaskRecord) -> i32 {
    let mut wait = FIRST_POLL_INTERVAL;
    loop {
        match engine.state(&record.prepared.container_id).await {
            // Report the task as killed, because another Docker client has removed its container and the exit status is
            // lost.
            Ok(None) => return EXIT_KILLED,
            Ok(Some(state)) if state.running == Some(false) => {
                return state
                    .exit_code
                    .and_then(|code| i32::try_from(code).ok())
                    .unwrap_or(EXIT_KILLED);
            }
            // The container has a new PID, so another Docker client has restarted it. The exit status of the original
            // process is lost. Report the task as killed.
            Ok(Some(state)) if state.pid != Some(record.process.pid.into()) => return EXIT_KILLED,
            // Poll again, because the Docker Engine is unreachable or has not noticed the container's exit yet.
            Ok(Some(_)) | Err(_) => {}
        }
        sleep(wait).await;
        wait = POLL_INTERVAL_MAX.min(wait * 2);
    }
}
