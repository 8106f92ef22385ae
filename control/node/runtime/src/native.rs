//! The native runtime, which runs tasks with an OCI runtime such as runc and needs no Docker Engine.
//!
//! 1. `provisioner` creates a task's network namespace, cgroup and directories, and writes its record (`task_dir`).
//! 2. `shim` mounts the task's file systems (`rootfs`), writes its OCI configuration (`bundle`) and calls the OCI
//!    runtime (`oci`), which isolates the task. The shim stays as the parent of the task's main process.
//! 3. The daemon waits for the shim to exit with a pidfd (`exit_watcher`).
//!
//! All state is on disk, so a restarted daemon adopts running tasks and removes incomplete ones (`adopt`).

mod adopt;
mod attach;
mod bundle;
pub(crate) mod cgroup;
pub(crate) mod clock;
mod config;
mod copy;
pub(crate) mod exec;
mod exit_watcher;
pub(crate) mod health_checks;
pub(crate) mod image;
mod images;
pub(crate) mod init;
pub(crate) mod log_store;
pub(crate) mod mounts;
pub(crate) mod oci;
pub(crate) mod process;
mod processes;
pub(crate) mod provisioner;
mod pull;
pub(crate) mod rootfs;
mod secret_files;
pub(crate) mod shim;
mod spawn;
pub(crate) mod task_dir;
mod terminal;
pub(crate) mod usage;
mod user;
mod volumes;

use std::collections::{BTreeMap, HashMap};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_model::id::TaskId;
use parking_lot::Mutex;
use tokio::sync::mpsc;

pub use self::cgroup::missing_controllers;
pub use self::config::NativeConfig;
pub use self::image::is_built_in;
pub use self::images::NativeImages;
pub use self::oci::find_runtime;
use self::provisioner::Provisioner;
use self::task_dir::{TaskDir, TaskRecord};
pub use self::volumes::VolumeStore;
use crate::blocking::blocking;
use crate::container_events::ContainerEvents;
use crate::copy::{CopyTarget, FileInfo};
use crate::error::RuntimeError;
use crate::exec::{Attachment, ExecCommand, ExecSession};
use crate::health::{Probe, ProbeOutcome};
use crate::images::transfer::Receiver;
use crate::limiter::Limiter;
use crate::logs::{self, LogQuery, LogStream, TaskLog};
use crate::runtime::Runtime;
use crate::sockets::Connections;
use crate::starvation::TaskCounters;
use crate::task::{ExistingTask, PreparedTask, RunState, RuntimeEvent, TaskFile, TaskLaunch};
use crate::task_table::TaskTable;
use crate::usage::{ProcessTable, Usage};
use crate::volume::Volumes;
use crate::volume::{Stage, check_stamps};

/// The native runtime of one node. Clones share the same state. Dropping the last clone leaves the tasks running.
#[derive(Debug, Clone)]
pub struct NativeRuntime {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    exe: PathBuf,
    provisioner: Provisioner,
    tasks: TaskTable<TaskRecord>,
    pending: Mutex<HashMap<TaskId, Pending>>,
    starts: Limiter,
}

/// The resources that the daemon holds for a task that is prepared but not started. When the task starts, they are
/// handed to its shim, the process that supervises the task.
#[derive(Debug, Default)]
struct Pending {
    /// The task's secrets and configs. They stay in memory and are never written to the task's record on disk.
    files: Vec<TaskFile>,
    /// The socket that accepts `docker attach` clients. It is set only if a client attached before the task started.
    listener: Option<UnixListener>,
}

impl Inner {
    /// Prepares a task if it does not exist yet. Keeps the task's secrets and configs in memory until the task starts.
    /// Blocking.
    fn prepare(&self, mut launch: TaskLaunch) -> Result<PreparedTask, RuntimeError> {
        let files = std::mem::take(&mut launch.files);
        let entry = self.tasks.get(launch.id).or_else(|_| {
            let record = self.provisioner.prepare(&launch).inspect_err(|_| {
                if let Err(error) = self.provisioner.remove(launch.id) {
                    tracing::warn!(task = %launch.id, %error, "failed to clean up a task that could not be prepared");
                }
            });
            record.map(|record| self.tasks.add(record))
        })?;
        if entry.state() == RunState::Prepared {
            self.pending.lock().entry(launch.id).or_default().files = files;
        }
        Ok(entry.record.prepared.clone())
    }

    /// Starts the shim (the supervising process) of a prepared task. Returns the process ID of the task's main process.
    /// This call blocks.
    fn start(self: &Arc<Self>, task: TaskId) -> Result<u32, RuntimeError> {
        let entry = self.tasks.prepared(task)?;
        let dir = self.provisioner.task_dir(task);
        self.provisioner.volumes.marks().check(&entry.record.launch)?;
        let pending = self
            .pending
            .lock()
            .get_mut(&task)
            .map(|held| (held.files.clone(), held.listener.take()));
        let (files, listener) = pending.unwrap_or_default();
        let listener = listener.map_or_else(|| attach::listen(&dir), Ok);
        let listener = listener.map_err(RuntimeError::io("create a socket in", dir.path()))?;
        let (init, shim) = spawn::start_shim(&self.exe, &dir, &files, listener)?;
        self.pending.lock().remove(&task);
        self.tasks.set_running(&entry, init.pid);
        exit_watcher::start(self, &entry, shim);
        Ok(init.pid)
    }

    fn attach(&self, task: TaskId) -> Result<Attachment, RuntimeError> {
        let entry = self.tasks.prepared(task).or_else(|_| self.tasks.running(task))?;
        let dir = self.provisioner.task_dir(task);
        let failed = || RuntimeError::io("attach to", &entry.record.launch.name);
        if entry.state() == RunState::Prepared
            && let listener @ None = &mut self.pending.lock().entry(task).or_default().listener
        {
            *listener = Some(attach::listen(&dir).map_err(failed())?);
        }
        attach::connect(dir, &entry.record.launch.options).map_err(failed())
    }

    /// Sends a signal to the task's main process, if that is still running.
    fn signal(&self, task: TaskId, signal: i32) -> Result<(), RuntimeError> {
        let Some(init) = self.provisioner.task_dir(task).init()? else {
            return Ok(());
        };
        init.signal(signal)
            .map_err(RuntimeError::io("signal", format!("task {task}")))
    }
}

impl NativeRuntime {
    /// Opens the runtime, adopts existing tasks and removes the tasks that an earlier daemon left incomplete.
    ///
    /// A task with a corrupt state file is removed too. Fails if the host has no cgroup v2 hierarchy, or if a state
    /// file is inaccessible or has an unsupported format version.
    pub async fn open(config: NativeConfig) -> Result<Self, RuntimeError> {
        let exe = config.exe.clone();
        let (provisioner, found) = blocking(move || {
            let provisioner = Provisioner::open(&config)?;
            let found = adopt::adopt_tasks(&provisioner)?;
            Ok((provisioner, found))
        })
        .await?;
        let inner = Arc::new(Inner {
            exe,
            provisioner,
            tasks: TaskTable::new(),
            pending: Mutex::default(),
            starts: Limiter::new(),
        });
        for (record, recovered) in found {
            let dir = inner.provisioner.task_dir(record.launch.id);
            let entry = inner.tasks.adopt(record, recovered.state, dir.times());
            entry.recall_stop(dir.path());
            if let Some(shim) = recovered.shim {
                exit_watcher::start(&inner, &entry, shim);
            }
        }
        Ok(Self { inner })
    }

    /// Returns the directory of a running task. Fails for any other task.
    fn running_dir(&self, task: TaskId) -> Result<TaskDir, RuntimeError> {
        self.inner
            .tasks
            .running(task)
            .map(|_| self.inner.provisioner.task_dir(task))
    }
}

#[async_trait]
impl Runtime for NativeRuntime {
    fn events(&self) -> mpsc::Receiver<RuntimeEvent> {
        self.inner.tasks.subscribe()
    }

    fn container_events(&self) -> &ContainerEvents {
        &self.inner.tasks.container_events
    }

    async fn list(&self) -> Vec<ExistingTask> {
        self.inner.tasks.list()
    }

    async fn prepare(&self, launch: &TaskLaunch) -> Result<PreparedTask, RuntimeError> {
        check_stamps(&self.inner.provisioner.volumes, launch, Stage::Prepare).await?;
        let (inner, launch) = (Arc::clone(&self.inner), launch.clone());
        let (task, prepare) = (launch.id, blocking(move || inner.prepare(launch)));
        self.inner
            .tasks
            .exclusive(task, self.inner.starts.clone().run(prepare))
            .await
    }

    async fn start(&self, task: &TaskId) -> Result<u32, RuntimeError> {
        let (inner, task) = (Arc::clone(&self.inner), *task);
        check_stamps(
            &inner.provisioner.volumes,
            &inner.tasks.prepared(task)?.record.launch,
            Stage::Start,
        )
        .await?;
        self.inner
            .tasks
            .exclusive(
                task,
                self.inner.starts.clone().run(blocking(move || inner.start(task))),
            )
            .await
    }

    async fn probe(
        &self,
        task: &TaskId,
        probe: &Probe,
        limit: Duration,
    ) -> Result<ProbeOutcome, RuntimeError> {
        let entry = self.inner.tasks.running(*task)?;
        let dir = self.inner.provisioner.task_dir(*task);
        health_checks::probe(&self.inner.exe, &dir, &entry.record, probe, limit).await
    }

    async fn connections(&self, task: &TaskId) -> Result<Connections, RuntimeError> {
        self.inner.tasks.connections(*task).await
    }

    async fn processes(&self, task: &TaskId, options: &str) -> Result<ProcessTable, RuntimeError> {
        processes::list(
            &self.inner.tasks.running(*task)?.record.cgroup.processes()?,
            options,
        )
        .await
    }

    async fn usage(&self, task: &TaskId) -> Result<Usage, RuntimeError> {
        let entry = self.inner.tasks.running(*task)?;
        let cgroup = entry.record.cgroup.clone();
        usage::read(&entry.record.prepared.netns, move || Ok(cgroup)).await
    }

    async fn counters(&self) -> BTreeMap<TaskId, TaskCounters> {
        let inner = Arc::clone(&self.inner);
        let read = move || {
            let of_task = |launch: &TaskLaunch| {
                // The task's cgroup has the CPU limit, and includes the shims that run the health checks.
                let cgroup = inner.provisioner.cgroups.task(&launch.id.to_string());
                (launch.id, usage::counters(launch, &cgroup))
            };
            Ok(inner
                .tasks
                .all_running()
                .iter()
                .map(|entry| of_task(&entry.record.launch))
                .collect())
        };
        blocking(read).await.unwrap_or_default()
    }

    async fn writable_layer(&self, task: &TaskId) -> Option<PathBuf> {
        Some(self.inner.tasks.get(*task).ok()?.record.overlay.join("upper"))
    }

    async fn exec(&self, task: &TaskId, command: &ExecCommand) -> Result<ExecSession, RuntimeError> {
        exec::start(&self.inner.exe, &self.running_dir(*task)?, command).await
    }

    async fn attach(&self, task: &TaskId) -> Result<Attachment, RuntimeError> {
        let (inner, task) = (Arc::clone(&self.inner), *task);
        self.inner
            .tasks
            .exclusive(task, blocking(move || inner.attach(task)))
            .await
    }

    async fn stat(&self, task: &TaskId, path: &str) -> Result<FileInfo, RuntimeError> {
        copy::stat(&self.inner.exe, &self.running_dir(*task)?, path).await
    }

    async fn copy_from(&self, task: &TaskId, path: &str) -> Result<(FileInfo, Receiver), RuntimeError> {
        copy::read(&self.inner.exe, &self.running_dir(*task)?, path).await
    }

    async fn copy_to(
        &self,
        task: &TaskId,
        target: &CopyTarget,
        archive: Receiver,
    ) -> Result<(), RuntimeError> {
        copy::write(&self.inner.exe, &self.running_dir(*task)?, target, archive).await
    }

    async fn logs(&self, task: &TaskId, query: LogQuery) -> Result<LogStream, RuntimeError> {
        let (task, dir) = (*task, self.inner.provisioner.logs.of(*task));
        let entry = self.inner.tasks.get(task).ok();
        if entry.is_none() && !dir.exists() {
            return Err(RuntimeError::NoSuchTask { task });
        }
        let ended = async move {
            if let Some(entry) = entry {
                entry.exited().await;
            }
        };
        Ok(logs::read(dir, query, ended))
    }

    async fn list_logs(&self) -> Result<Vec<TaskLog>, RuntimeError> {
        self.inner.provisioner.logs.list().await
    }

    async fn signal(&self, task: &TaskId, signal: i32) -> Result<(), RuntimeError> {
        self.inner.tasks.running(*task)?;
        self.inner.signal(*task, signal)
    }

    async fn stop(&self, task: &TaskId) -> Result<Option<i32>, RuntimeError> {
        let (entry, dir) = (
            self.inner.tasks.get(*task)?,
            self.inner.provisioner.task_dir(*task),
        );
        entry
            .stop(dir.path(), entry.record.stop_signal(), |signal| {
                self.inner.signal(*task, signal)
            })
            .await
    }

    async fn announce_interruption(&self, task: &TaskId) {
        if let Ok(entry) = self.inner.tasks.running(*task) {
            self.inner.tasks.set_interrupted(&entry).await;
        }
    }

    async fn remove(&self, task: &TaskId) -> Result<(), RuntimeError> {
        let inner = Arc::clone(&self.inner);
        let task = *task;
        let remove = async move {
            if let Ok(entry) = inner.tasks.running(task) {
                entry.kill(|signal| inner.signal(task, signal)).await?;
            }
            inner.pending.lock().remove(&task);
            blocking(move || {
                // A volume move would take a record without a table entry for an unknown container, and fail.
                let _retried_below = inner.provisioner.task_dir(task).remove_record();
                inner.tasks.remove(task);
                inner.provisioner.remove(task)
            })
            .await
        };
        self.inner.tasks.exclusive(task, remove).await
    }
}
