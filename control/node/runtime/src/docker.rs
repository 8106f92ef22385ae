//! The Docker runtime, which runs each task as a container of the node's Docker Engine. A task passes through these
//! modules:
//!
//! 1. `create` converts the task's launch parameters into a container creation request. The container gets no Docker
//!    network (`--network none`) unless it uses the host network. The engine publishes no ports.
//! 2. `provisioner` starts the container and writes the task's record to disk (`task_dir`). The container's first
//!    process is a helper, the `gate`. The gate waits while the dataplane adds interfaces to the container's network
//!    namespace.
//! 3. `release` makes the gate execute the task's program.
//! 4. `exit_watcher` waits for the first process with a pidfd, then queries the engine for the exit status. It does not
//!    depend on the engine's events.
//!
//! The runtime manages only the containers that have its [`LABEL_OWNER`] label. If Docker's `live-restore` option is
//! off, restarting the engine kills these containers.

mod adopt;
mod config;
mod copy;
mod create;
mod engine;
mod exec;
mod exit_watcher;
pub(crate) mod gate;
mod image_pull;
mod image_records;
mod image_store;
mod image_summary;
mod images;
mod logs;
mod memory_files;
mod provisioner;
mod release;
pub(crate) mod support;
mod task_dir;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bollard::Docker;
use bollard::query_parameters::TopOptions;
use mesh_model::id::TaskId;
use procfs::process::MountInfo;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

pub use self::config::{DockerConfig, LABEL_OWNER};
use self::engine::Engine;
pub use self::image_store::DockerImages;
use self::images::TaskImages;
use self::task_dir::TaskRecord;
pub use self::volumes::DockerVolumes;
use crate::blocking::blocking;
use crate::container_events::ContainerEvents;
use crate::copy::{CopyTarget, FileInfo};
use crate::error::{Origin, RuntimeError};
use crate::exec::{ExecCommand, ExecSession};
use crate::files::{create_private_dir, remove_dir_all};
use crate::health::{Probe, ProbeOutcome, http};
use crate::images::transfer::Receiver;
use crate::limiter::Limiter;
use crate::logs::{LogQuery, LogStream, TaskLog};
use crate::native::cgroup::{Hierarchies, TaskCgroup};
use crate::native::health_checks::{collect, outcome_of, supervised_command};
use crate::native::image::ImageStore;
use crate::native::log_store::LogStore;
use crate::native::usage;
use crate::runtime::Runtime;
use crate::sockets::Connections;
use crate::starvation::TaskCounters;
use crate::task::{ExistingTask, PreparedTask, RuntimeEvent, TaskLaunch};
use crate::task_table::TaskTable;
use crate::usage::{ProcessTable, Usage};
use crate::volume::Marks;
use crate::volume::{Stage, check_stamps};

/// Extra time, on top of a health check's timeout, for the engine to run the check.
const EXEC_GRACE: Duration = Duration::from_secs(10);
/// Number of processes and threads that the engine may need inside a task to start a command.
const EXEC_PIDS: u64 = 8;
/// Prefix of the output that the engine returns for a command that it could not start.
const EXEC_FAILED_PREFIX: &str = "OCI runtime exec failed";
/// Maximum time to save a container's log before the container is removed.
const SAVE_LOG_TIMEOUT: Duration = Duration::from_secs(5);

/// The Docker runtime of one node. Clones share the same state. Dropping the last clone leaves the tasks running.
#[derive(Debug, Clone)]
pub struct DockerRuntime {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    config: DockerConfig,
    engine: Engine,
    images: Arc<TaskImages>,
    tasks: TaskTable<TaskRecord>,
    /// Saved logs of removed tasks.
    logs: LogStore,
    starts: Limiter,
    /// Removals have their own limit, so that they do not wait for the queued starts.
    removals: Limiter,
    /// Requests a sweep of orphaned containers. Requests are merged, so that they do not overload a slow engine.
    sweeps: watch::Sender<()>,
}

type TaskEntry = crate::task_table::TaskEntry<TaskRecord>;

impl TaskEntry {
    fn container(&self) -> &str {
        &self.record.prepared.container_id
    }

    /// Sends a signal to the task's main process, if that is still running.
    fn signal(&self, signal: i32) -> Result<(), RuntimeError> {
        let task = self.record.launch.id;
        self.record
            .process
            .signal(signal)
            .map_err(RuntimeError::io("signal", format!("task {task}")))
    }
}

impl DockerRuntime {
    /// Opens the runtime, adopts existing tasks and removes the tasks that an earlier daemon left incomplete.
    ///
    /// Succeeds even if the engine is unreachable. Fails if the runtime's directories or state files cannot be
    /// accessed.
    pub async fn open(config: DockerConfig) -> Result<Self, RuntimeError> {
        for dir in [
            &config.shared_dir,
            &config.data_dir,
            &config.run_dir.join("netns"),
        ] {
            create_private_dir(dir)?;
        }
        remove_dir_all(&config.received())?;
        let store = ImageStore::open(&config.data_dir, &config.exe)?;
        if let Err(error) = store.prune(&BTreeSet::new()) {
            tracing::warn!(%error, "failed to remove unused copies of the helper binary, which is used to start containers");
        }
        let engine = Engine::new(&config);
        let inner = Arc::new(Inner {
            images: Arc::new(TaskImages::new(engine.clone(), store)),
            engine,
            tasks: TaskTable::new(),
            logs: LogStore::open(config.data_dir.join("logs"))?,
            starts: Limiter::new(),
            removals: Limiter::new(),
            sweeps: watch::Sender::default(),
            config,
        });
        adopt::adopt_tasks(&inner).await?;
        adopt::start_sweeper(&inner);
        Ok(Self { inner })
    }

    /// Runs a health check command in the container. A wrapper process (`gate probe`) kills the command and its
    /// descendants if the command runs longer than `limit`.
    async fn probe_by_command(
        &self,
        entry: &TaskEntry,
        probe: &Probe,
        limit: Duration,
    ) -> Result<ProbeOutcome, RuntimeError> {
        let argv = supervised_command(probe, limit);
        let begun = Instant::now();
        let Ok(done) = timeout(
            limit + EXEC_GRACE,
            run(&self.inner.engine, entry.container(), argv),
        )
        .await
        else {
            let reason = "the Docker Engine did not finish the health check in time".to_owned();
            return Err(RuntimeError::Engine {
                status: 504,
                reason,
                origin: Origin::Node,
            });
        };
        // Attribute any error from the Docker Engine to the node, not to the task. If the task is at fault, the health
        // check command reports that in its exit status and output. Both are checked below.
        let node_error = |reason| RuntimeError::Engine {
            status: 500,
            reason,
            origin: Origin::Node,
        };
        let (code, output) = done.map_err(|error| match error {
            RuntimeError::Engine { reason, .. } => node_error(reason),
            other => other,
        })?;
        if output.starts_with(EXEC_FAILED_PREFIX) {
            let pid = entry.record.process.pid;
            let exhausted = move || Ok(usage::pids_exhausted(&TaskCgroup::of_process(pid)?, EXEC_PIDS));
            let is_unhealthy = blocking(exhausted).await?;
            return if is_unhealthy {
                Ok(ProbeOutcome::unhealthy(output))
            } else {
                Err(node_error(output))
            };
        }
        if code == i32::from(gate::TIMED_OUT) && begun.elapsed() >= limit {
            return Ok(ProbeOutcome::timed_out(limit));
        }
        outcome_of(probe, code, output)
    }
}

/// Kills and removes all containers of this node. Returns an error for each container that remains, and fails if the
/// containers cannot be listed.
pub(crate) async fn destroy_tasks(config: &DockerConfig) -> Result<Vec<RuntimeError>, RuntimeError> {
    let engine = Engine::new(config);
    let mut errors = Vec::new();
    for container in engine.own_containers(None).await? {
        errors.extend(engine.remove(&container.id).await.err());
    }
    Ok(errors)
}

/// Runs a command in a container and returns its exit status and the first part of its output.
async fn run(engine: &Engine, container: &str, argv: Vec<String>) -> Result<(i32, String), RuntimeError> {
    let command = ExecCommand {
        argv,
        ..ExecCommand::default()
    };
    collect(exec::start(engine, container, &command).await?).await
}

/// Starts a prepared task by signalling its container's first process (the gate) to execute the task's program. Returns
/// the process ID.
async fn start(inner: Arc<Inner>, task: TaskId) -> Result<u32, RuntimeError> {
    let entry = inner.tasks.prepared(task)?;
    let (process, dir) = (entry.record.process, inner.task_dir(task));
    if process
        .open()
        .map_err(RuntimeError::io("open a pidfd for task", dir.path()))?
        .is_none()
    {
        return Err(provisioner::early_exit_error());
    }
    Marks::new(&inner.config.data_dir).check(&entry.record.launch)?;
    check_stamps(
        &DockerVolumes::new(&inner.config),
        &entry.record.launch,
        Stage::Start,
    )
    .await?;
    dir.write_started()?;
    release::release(dir.path()).await?;
    inner.tasks.set_running(&entry, process.pid);
    exit_watcher::start(&inner, task, &entry);
    Ok(process.pid)
}

#[async_trait]
impl Runtime for DockerRuntime {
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
        let (inner, task, launch) = (Arc::clone(&self.inner), launch.id, launch.clone());
        let prepare = async move {
            if let Ok(entry) = inner.tasks.get(task) {
                return Ok(entry.record.prepared.clone());
            }
            check_stamps(&DockerVolumes::new(&inner.config), &launch, Stage::Prepare).await?;
            let record = inner.prepare(&launch).await;
            if record.is_err()
                && let Err(error) = inner.remove(task).await
            {
                tracing::warn!(%task, %error, "failed to clean up a task that could not be prepared");
                inner.sweeps.send_replace(());
            }
            Ok(inner.tasks.add(record?).record.prepared.clone())
        };
        self.inner
            .tasks
            .exclusive(task, self.inner.starts.clone().run(Box::pin(prepare)))
            .await
    }

    async fn start(&self, task: &TaskId) -> Result<u32, RuntimeError> {
        self.inner
            .tasks
            .exclusive(*task, start(Arc::clone(&self.inner), *task))
            .await
    }

    async fn probe(
        &self,
        task: &TaskId,
        probe: &Probe,
        limit: Duration,
    ) -> Result<ProbeOutcome, RuntimeError> {
        let entry = self.inner.tasks.running(*task)?;
        match probe {
            Probe::Http { port, path } => http::probe(&entry.record.prepared.netns, *port, path, limit).await,
            Probe::Exec(_) | Probe::Shell(_) => self.probe_by_command(&entry, probe, limit).await,
        }
    }

    async fn connections(&self, task: &TaskId) -> Result<Connections, RuntimeError> {
        self.inner.tasks.connections(*task).await
    }

    async fn processes(&self, task: &TaskId, options: &str) -> Result<ProcessTable, RuntimeError> {
        let entry = self.inner.tasks.running(*task)?;
        let options = TopOptions {
            ps_args: options.to_owned(),
        };
        let request = async |docker: Docker| docker.top_processes(entry.container(), Some(options)).await;
        let found = self.inner.engine.call(request).await?;
        Ok(ProcessTable {
            titles: found.titles.unwrap_or_default(),
            rows: found.processes.unwrap_or_default(),
        })
    }

    async fn usage(&self, task: &TaskId) -> Result<Usage, RuntimeError> {
        let entry = self.inner.tasks.running(*task)?;
        let pid = entry.record.process.pid;
        usage::read(&entry.record.prepared.netns, move || TaskCgroup::of_process(pid)).await
    }

    async fn counters(&self) -> BTreeMap<TaskId, TaskCounters> {
        let running = self.inner.tasks.all_running();
        let read = move || {
            let hierarchies = Hierarchies::read()?;
            let of_task = |entry: &Arc<TaskEntry>| {
                let cgroup = hierarchies.of_process(entry.record.process.pid).ok()?;
                Some((
                    entry.record.launch.id,
                    usage::counters(&entry.record.launch, &cgroup),
                ))
            };
            Ok(running.iter().filter_map(of_task).collect())
        };
        blocking(read).await.unwrap_or_default()
    }

    async fn writable_layer(&self, task: &TaskId) -> Option<PathBuf> {
        // Read the container's mount table, because the engine reports no directory with the containerd image store.
        let pid = self.inner.tasks.running(*task).ok()?.record.process.pid;
        let mounts = tokio::fs::read(format!("/proc/{pid}/mountinfo")).await.ok()?;
        let mounts = String::from_utf8_lossy(&mounts);
        let root = mounts
            .lines()
            .filter_map(|line| MountInfo::from_line(line).ok())
            .find(|mount| mount.mount_point == Path::new("/"))?;
        let upper = mesh_archive::tree::unescape_mount_point(root.super_options.get("upperdir")?.as_deref()?);
        if upper.is_absolute() {
            return Some(upper);
        }
        // The `overlay2` driver uses relative paths for an image with many layers.
        Some(
            self.inner
                .engine
                .settings()
                .await
                .ok()?
                .root_dir
                .join("overlay2")
                .join(upper),
        )
    }

    async fn stat(&self, task: &TaskId, path: &str) -> Result<FileInfo, RuntimeError> {
        copy::stat(&self.inner.engine, &self.inner.tasks.running(*task)?.record, path).await
    }

    async fn copy_from(&self, task: &TaskId, path: &str) -> Result<(FileInfo, Receiver), RuntimeError> {
        copy::read(&self.inner.engine, &self.inner.tasks.running(*task)?.record, path).await
    }

    async fn copy_to(
        &self,
        task: &TaskId,
        target: &CopyTarget,
        archive: Receiver,
    ) -> Result<(), RuntimeError> {
        copy::write(
            &self.inner.engine,
            self.inner.tasks.running(*task)?.container(),
            target,
            archive,
        )
        .await
    }

    async fn exec(&self, task: &TaskId, command: &ExecCommand) -> Result<ExecSession, RuntimeError> {
        exec::start(
            &self.inner.engine,
            self.inner.tasks.running(*task)?.container(),
            command,
        )
        .await
    }

    async fn logs(&self, task: &TaskId, query: LogQuery) -> Result<LogStream, RuntimeError> {
        let dir = self.inner.logs.of(*task);
        if let Ok(entry) = self.inner.tasks.get(*task) {
            return Ok(logs::read(
                self.inner.engine.clone(),
                entry.container().to_owned(),
                Some(dir),
                query,
            ));
        }
        if !dir.exists() {
            return Err(RuntimeError::NoSuchTask { task: *task });
        }
        Ok(crate::logs::read(dir, query, std::future::ready(())))
    }

    async fn list_logs(&self) -> Result<Vec<TaskLog>, RuntimeError> {
        self.inner.logs.list().await
    }

    async fn signal(&self, task: &TaskId, signal: i32) -> Result<(), RuntimeError> {
        self.inner.tasks.running(*task)?.signal(signal)
    }

    async fn stop(&self, task: &TaskId) -> Result<Option<i32>, RuntimeError> {
        let (entry, dir) = (self.inner.tasks.get(*task)?, self.inner.task_dir(*task));
        entry
            .stop(dir.path(), entry.record.stop_signal, |signal| {
                entry.signal(signal)
            })
            .await
    }

    async fn announce_interruption(&self, task: &TaskId) {
        if let Ok(entry) = self.inner.tasks.running(*task) {
            self.inner.tasks.set_interrupted(&entry).await;
        }
    }

    async fn remove(&self, task: &TaskId) -> Result<(), RuntimeError> {
        let (inner, task) = (Arc::clone(&self.inner), *task);
        let remove = async move { inner.remove(task).await.map(|()| inner.tasks.remove(task)) };
        self.inner
            .tasks
            .exclusive(task, self.inner.removals.clone().run(Box::pin(remove)))
            .await
    }
}
