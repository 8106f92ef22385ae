//! The table of a runtime's tasks, with their states and events. The native and Docker runtimes both use it.

use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_model::id::TaskId;
use mesh_model::time::Timestamp;
use mesh_process::essential;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::Instrument;

use crate::blocking::finished;
use crate::container_events::{ContainerAction, ContainerEvents};
use crate::error::RuntimeError;
use crate::grace_period::GracePeriod;
use crate::native::clock::now;
use crate::sockets::Connections;
use crate::task::{ExistingTask, Image, PreparedTask, RunState, RunTimes, RuntimeEvent, TaskLaunch};
use crate::{netns, signal_handler};

/// Maximum number of events that a subscriber can leave unread before the runtime waits for it.
const EVENTS_MAX: usize = 256;

/// Exit status of a killed task. It is also assumed if the real status is unknown.
pub const EXIT_KILLED: i32 = 128 + nix::libc::SIGKILL;

/// Maximum time for a killed task to exit. The kernel needs milliseconds, unless a disk hangs.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// A runtime's stored record of a task.
pub trait Record: Send + Sync + 'static {
    /// Returns the task's launch parameters, preparation result, image and creation time, in that order.
    fn parts(&self) -> (&TaskLaunch, &PreparedTask, &Image, Timestamp);
}

/// The stored record and current state of one task in a runtime's `TaskTable`.
#[derive(Debug)]
pub struct TaskEntry<R> {
    pub record: R,
    state: watch::Sender<(RunState, RunTimes)>,
    grace: GracePeriod,
    is_interrupted: AtomicBool,
    /// The background job that waits for the task to exit. Dropping this `TaskEntry` cancels the job.
    pub watcher: Mutex<JoinSet<()>>,
}

impl<R: Record> TaskEntry<R> {
    /// Returns the current state of the task's process.
    pub fn state(&self) -> RunState {
        self.state.borrow().0.clone()
    }

    /// Waits for the task to exit, and returns its exit status.
    pub async fn exited(&self) -> i32 {
        match self
            .state
            .subscribe()
            .wait_for(|(state, _)| matches!(state, RunState::Exited { .. }))
            .await
            .as_deref()
        {
            Ok((RunState::Exited { code }, _)) => *code,
            _ => EXIT_KILLED,
        }
    }

    /// Sends `stop_signal` to the task, and kills the task if it outlives its grace period. Returns the exit status, or
    /// `None` if the task was never started. `send` must send the given signal to the task's main process.
    ///
    /// The deadline of the grace period is stored in `dir`, so that it survives a daemon restart.
    pub async fn stop(
        &self,
        dir: &Path,
        stop_signal: i32,
        send: impl Fn(i32) -> Result<(), RuntimeError>,
    ) -> Result<Option<i32>, RuntimeError> {
        let pid = match self.state() {
            RunState::Prepared => return Ok(None),
            RunState::Exited { code } => return Ok(Some(code)),
            RunState::Running { pid } => pid,
        };
        let mut may_be_lost = false;
        let left = self
            .grace
            .begin(dir, self.record.parts().0.stop_grace_period, || {
                let had_handler = signal_handler::exists(pid, stop_signal);
                send(stop_signal)?;
                may_be_lost = !had_handler && !signal_handler::exists(pid, stop_signal);
                Ok(())
            })?;
        let exited = async {
            if may_be_lost {
                tokio::select! {
                    code = self.exited() => return code,
                    () = signal_handler::installed(pid, stop_signal) => {}
                }
                let _killed_after_grace_period = send(stop_signal);
            }
            self.exited().await
        };
        match timeout(left, exited).await {
            Ok(code) => Ok(Some(code)),
            Err(_) => self.kill(send).await.map(Some),
        }
    }

    /// Marks the adopted task in `dir` as interrupted if an earlier daemon has sent its stop signal. Its exit status
    /// then does not show that it has finished its work.
    pub fn recall_stop(&self, dir: &Path) {
        self.is_interrupted
            .store(GracePeriod::has_begun(dir), Ordering::Relaxed);
    }

    /// Kills the task's main process by calling `send` with `SIGKILL`. This ends all processes in the task's PID
    /// namespace. Fails if the task does not exit within `KILL_TIMEOUT`.
    pub async fn kill(&self, send: impl Fn(i32) -> Result<(), RuntimeError>) -> Result<i32, RuntimeError> {
        send(nix::libc::SIGKILL)?;
        let (task, seconds) = (self.record.parts().0.id, KILL_TIMEOUT.as_secs());
        timeout(KILL_TIMEOUT, self.exited())
            .await
            .map_err(|_| RuntimeError::Unkillable { task, seconds })
    }
}

/// The tasks of one runtime.
#[derive(Debug)]
pub struct TaskTable<R> {
    entries: Mutex<HashMap<TaskId, Arc<TaskEntry<R>>>>,
    locks: Mutex<HashMap<TaskId, Weak<tokio::sync::Mutex<()>>>>,
    subscribers: Mutex<Vec<mpsc::Sender<RuntimeEvent>>>,
    pub container_events: ContainerEvents,
}

impl<R: Record> TaskTable<R> {
    pub fn new() -> Self {
        let (entries, locks, subscribers, container_events) = Default::default();
        Self {
            entries,
            locks,
            subscribers,
            container_events,
        }
    }

    /// Runs the future `step` while holding the lock for `task`, so that two calls for the same task never overlap.
    /// `step` runs to completion even if the caller drops the returned future.
    pub async fn exclusive<T: Send + 'static>(
        &self,
        task: TaskId,
        step: impl Future<Output = Result<T, RuntimeError>> + Send + 'static,
    ) -> Result<T, RuntimeError> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(&task).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(task, Arc::downgrade(&lock));
            lock
        };
        let step = step.in_current_span();
        finished(essential::spawn("task operation", async move {
            let _guard = lock.lock().await;
            step.await
        }))
        .await
    }

    /// Returns a task in any state. Fails if the task does not exist.
    pub fn get(&self, task: TaskId) -> Result<Arc<TaskEntry<R>>, RuntimeError> {
        self.entries
            .lock()
            .get(&task)
            .cloned()
            .ok_or(RuntimeError::NoSuchTask { task })
    }

    /// Returns the table entry of `task`. Fails if the task is unknown or has already been started.
    pub fn prepared(&self, task: TaskId) -> Result<Arc<TaskEntry<R>>, RuntimeError> {
        self.in_state(task, "prepared")
    }

    /// Returns the table entry of `task`. Fails if the task is unknown or is not running.
    pub fn running(&self, task: TaskId) -> Result<Arc<TaskEntry<R>>, RuntimeError> {
        self.in_state(task, "running")
    }

    fn in_state(&self, task: TaskId, needed: &'static str) -> Result<Arc<TaskEntry<R>>, RuntimeError> {
        let entry = self.get(task)?;
        let state = match entry.state() {
            RunState::Prepared => "prepared",
            RunState::Running { .. } => "running",
            RunState::Exited { .. } => "exited",
        };
        if state == needed {
            Ok(entry)
        } else {
            Err(RuntimeError::WrongState { task, state, needed })
        }
    }

    /// Returns all tasks.
    pub fn list(&self) -> Vec<ExistingTask> {
        let describe = |entry: &Arc<TaskEntry<R>>| {
            let (launch, prepared, image, created) = entry.record.parts();
            let (state, times) = entry.state.borrow().clone();
            ExistingTask {
                launch: launch.clone(),
                prepared: prepared.clone(),
                image: image.clone(),
                created,
                state,
                is_interrupted: entry.is_interrupted.load(Ordering::Relaxed),
                times,
            }
        };
        self.entries.lock().values().map(describe).collect()
    }

    /// Returns the table entries of the running tasks.
    pub fn all_running(&self) -> Vec<Arc<TaskEntry<R>>> {
        let is_running = |entry: &&Arc<TaskEntry<R>>| matches!(entry.state(), RunState::Running { .. });
        self.entries.lock().values().filter(is_running).cloned().collect()
    }

    /// Counts the connections in the task's network namespace.
    pub async fn connections(&self, task: TaskId) -> Result<Connections, RuntimeError> {
        let netns = self.get(task)?.record.parts().1.netns.clone();
        netns::run_in(&netns, Connections::count)
            .await
            .map_err(RuntimeError::io("list the sockets in network namespace", &netns))
    }

    /// Adds a task that was created before the daemon restarted. Does not publish an event.
    pub fn adopt(&self, record: R, state: RunState, times: RunTimes) -> Arc<TaskEntry<R>> {
        let task = record.parts().0.id;
        let state = watch::Sender::new((state, times));
        let entry = Arc::new(TaskEntry {
            record,
            state,
            grace: GracePeriod::default(),
            is_interrupted: AtomicBool::new(false),
            watcher: Mutex::default(),
        });
        self.entries.lock().insert(task, Arc::clone(&entry));
        entry
    }

    /// Adds a newly prepared task.
    pub fn add(&self, record: R) -> Arc<TaskEntry<R>> {
        self.publish_container_event(ContainerAction::Create, &record);
        self.adopt(record, RunState::Prepared, RunTimes::default())
    }

    /// Records that the task's main process has started.
    pub fn set_running(&self, entry: &TaskEntry<R>, pid: u32) {
        self.publish_container_event(ContainerAction::Start, &entry.record);
        entry.state.send_replace((
            RunState::Running { pid },
            RunTimes {
                started: Some(now()),
                ended: None,
            },
        ));
    }

    /// Records and publishes [`RuntimeEvent::Interrupted`].
    pub async fn set_interrupted(&self, entry: &TaskEntry<R>) {
        entry.is_interrupted.store(true, Ordering::Relaxed);
        self.publish(RuntimeEvent::Interrupted {
            task: entry.record.parts().0.id,
        })
        .await;
    }

    /// Records that the task has exited, and notifies the subscribers.
    pub async fn set_exited(&self, entry: &TaskEntry<R>, code: i32, out_of_memory: bool) {
        let task = entry.record.parts().0.id;
        self.publish_container_event(ContainerAction::Die { code }, &entry.record);
        if out_of_memory {
            self.publish(RuntimeEvent::OutOfMemory { task }).await;
        }
        entry
            .state
            .send_modify(|(state, times)| (*state, times.ended) = (RunState::Exited { code }, Some(now())));
        self.publish(RuntimeEvent::Exited { task, code }).await;
    }

    /// Removes a task from the table, if it is there.
    pub fn remove(&self, task: TaskId) {
        let removed = self.entries.lock().remove(&task);
        if let Some(entry) = removed {
            self.publish_container_event(ContainerAction::Destroy, &entry.record);
        }
    }

    /// Returns a receiver for all runtime events that are published from now on.
    pub fn subscribe(&self) -> mpsc::Receiver<RuntimeEvent> {
        let (sender, receiver) = mpsc::channel(EVENTS_MAX);
        self.subscribers.lock().push(sender);
        receiver
    }

    /// Sends an event to all subscribers. Waits for a subscriber whose queue is full.
    pub async fn publish(&self, event: RuntimeEvent) {
        let subscribers = self.subscribers.lock().clone();
        for subscriber in subscribers {
            let _closed = subscriber.send(event.clone()).await;
        }
        self.subscribers
            .lock()
            .retain(|subscriber| !subscriber.is_closed());
    }

    fn publish_container_event(&self, action: ContainerAction, record: &R) {
        let (launch, prepared, ..) = record.parts();
        self.container_events.emit(action, launch, prepared);
    }
}
