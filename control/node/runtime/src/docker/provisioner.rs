//! Creates and removes a task's files on the node, its container, and the mount of its network namespace.

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;

use mesh_model::id::TaskId;
use mesh_model::spec::LogDriver;
use nix::libc::SIGTERM;
use tokio::time::timeout;

use super::task_dir::{FORMAT, TaskDir, TaskRecord};
use super::{DockerVolumes, Inner, SAVE_LOG_TIMEOUT, create, logs, support};
use crate::blocking::blocking;
use crate::error::{Origin, RuntimeError, StartFailure};
use crate::health::HealthCheck;
use crate::live_mounts;
use crate::native::clock::now;
use crate::native::process::ProcessIdentity;
use crate::native::provisioner::{etc_files, validate};
use crate::netns;
use crate::task::{PreparedTask, TaskLaunch};
use crate::volume::{VolumeSpec, Volumes, record_first_fill};

/// Returns the error for a container that exited before its task's program was started.
pub fn early_exit_error() -> RuntimeError {
    let reason = "the container exited before its task was started".to_owned();
    RuntimeError::Start(StartFailure {
        origin: Origin::Node,
        reason,
    })
}

/// Makes `/etc/hosts` and `/etc/resolv.conf` writable in a container, by mounting copies over the read-only files. The
/// container's program must not have started yet. Skips read-only containers, and any file that the task's spec mounts.
///
/// The copies are on a small tmpfs that counts towards the container's memory. A failure to mount them is logged
/// instead of returned.
async fn mount_writable_etc(
    launch: &TaskLaunch,
    container_id: &str,
    pidfd: OwnedFd,
) -> Result<(), RuntimeError> {
    let [hosts, _, resolv_conf] = etc_files(launch, container_id);
    let files = [hosts, resolv_conf].map(|(name, text)| (format!("/etc/{name}"), text));
    let files = files
        .into_iter()
        .filter(|(path, _)| !launch.read_only && !launch.has_mount(path));
    let files: Vec<_> = files.collect();
    if files.is_empty() {
        return Ok(());
    }
    let task = launch.id;
    blocking(move || {
        if let Err(error) = live_mounts::add_files(files, &pidfd) {
            tracing::warn!(%task, %error, "failed to make the task's /etc/hosts and /etc/resolv.conf writable");
        }
        Ok(())
    })
    .await
}

impl Inner {
    /// Returns the state directory of a task.
    pub fn task_dir(&self, task: TaskId) -> TaskDir {
        TaskDir::new(&self.config.shared_dir, task)
    }

    /// Returns the path at which a task's network namespace is mounted.
    pub fn netns(&self, task: TaskId) -> PathBuf {
        self.config.run_dir.join("netns").join(task.to_string())
    }

    /// Creates and starts the task's container, then saves and returns a `TaskRecord` that describes it. The task's
    /// program does not run yet, because the container's first process waits for a signal from the daemon.
    pub async fn prepare(&self, launch: &TaskLaunch) -> Result<TaskRecord, RuntimeError> {
        validate(launch)?;
        support::check(&self.config, &launch.options).await?;
        let resolved = self.images.resolve(&launch.image).await?;
        if resolved.command_line(launch).is_empty() {
            let reason = "no command specified".to_owned();
            return Err(RuntimeError::Start(StartFailure {
                origin: Origin::Spec,
                reason,
            }));
        }
        let lasting = launch.with_lasting_volumes(&resolved.image.config.volumes, now());
        let (has_anonymous_volumes, launch) = (lasting.is_some(), lasting.as_ref().unwrap_or(launch));
        let (images, engine) = (Arc::clone(&self.images), self.engine.clone());
        let (dir, wanted) = (self.task_dir(launch.id), launch.clone());
        let bindings = blocking(move || {
            // Remove any files that an interrupted attempt to prepare this task left in its directory.
            dir.remove()?;
            dir.create(&wanted, &images.gate()?, &engine)
        })
        .await?;
        let log_driver = self.log_driver(launch).await?;
        let mut body = create::container(launch, &resolved, bindings, &self.config, log_driver);
        if let Some(target) = launch.debug_target() {
            create::join_namespaces(&mut body, self.tasks.running(target.task)?.container());
        }
        let container_id = match self.engine.create(&launch.name, body.clone()).await {
            // The container name is already in use. The existing container was left by an earlier daemon, or by a
            // create request that succeeded after it timed out. Remove that container and retry.
            Err(RuntimeError::Engine { status: 409, .. }) => {
                self.remove_containers(launch.id).await?;
                self.engine.create(&launch.name, body).await?
            }
            other => other?,
        };
        let volumes = self.volumes_of(launch).await?;
        self.task_dir(launch.id).write_etc(launch, &container_id)?;
        self.engine.start(&container_id).await?;
        let process = self.first_process(&container_id).await?;
        let netns = self.netns(launch.id);
        netns::mount_of_process(process.pid, &netns)?;
        // Check that the container's process is still alive. This proves that its PID was not reused, so the network
        // namespace mounted above is the container's.
        let pidfd = process.open().map_err(RuntimeError::io(
            "open a pidfd for the container that uses network namespace",
            &netns,
        ))?;
        mount_writable_etc(launch, &container_id, pidfd.ok_or_else(early_exit_error)?).await?;
        let health = HealthCheck::resolve(&launch.health, &resolved.image.health_config(launch));
        let stop_signal = launch
            .stop_signal
            .or(resolved.image.config.stop_signal)
            .unwrap_or(SIGTERM);
        let wanted = launch.clone();
        let local_data = blocking(move || wanted.local_data(has_anonymous_volumes, &volumes)).await?;
        let prepared = PreparedTask {
            netns,
            container_id,
            health,
            local_data,
        };
        // Drop the contents of secrets and configs, so that they are not written to disk with the task's record.
        let launch = TaskLaunch {
            files: Vec::new(),
            ..launch.clone()
        };
        let record = TaskRecord {
            format: FORMAT,
            launch,
            prepared,
            image: resolved.image,
            created: now(),
            stop_signal,
            process,
        };
        self.task_dir(record.launch.id).write_record(&record)?;
        Ok(record)
    }

    /// Returns the definitions of the volumes of a container that the engine has just created. Records that its new
    /// anonymous volumes have only the image's files.
    async fn volumes_of(&self, launch: &TaskLaunch) -> Result<Vec<VolumeSpec>, RuntimeError> {
        let names: Vec<_> = launch
            .options
            .mounts
            .iter()
            .filter_map(|it| it.source.volume_name())
            .collect();
        if launch.volume_creator.is_none() || names.iter().all(|name| launch.stamps.contains_key(*name)) {
            return Ok(Vec::new());
        }
        let mut volumes = DockerVolumes::new(&self.config).list().await?;
        volumes.retain(|volume| names.contains(&volume.spec.name.as_str()));
        for volume in volumes.iter().filter(|volume| volume.was_created_for(launch)) {
            record_first_fill(&volume.mountpoint);
        }
        Ok(volumes.into_iter().map(|volume| volume.spec).collect())
    }

    /// Returns the task's log driver, which is the engine's default driver unless the task names one.
    async fn log_driver(&self, launch: &TaskLaunch) -> Result<LogDriver, RuntimeError> {
        let own = launch.options.log_driver.clone();
        let (mut name, options) = own.map_or_default(|driver| (driver.name, driver.options));
        if name.is_empty() {
            name = self.engine.settings().await?.log_driver;
        }
        Ok(LogDriver { name, options })
    }

    async fn remove_containers(&self, task: TaskId) -> Result<(), RuntimeError> {
        for container in self.engine.own_containers(Some(task)).await? {
            self.engine.remove(&container.id).await?;
        }
        Ok(())
    }

    async fn first_process(&self, container: &str) -> Result<ProcessIdentity, RuntimeError> {
        let pid = self.engine.state(container).await?.and_then(|state| state.pid);
        let pid = pid
            .and_then(|pid| u32::try_from(pid).ok())
            .filter(|pid| *pid != 0)
            .ok_or_else(early_exit_error)?;
        ProcessIdentity::of(pid).map_err(RuntimeError::io("inspect process", pid.to_string()))
    }

    /// Removes the resources of a task, even if the task was only partly created. Keeps its named volumes and its most
    /// recent log records. Continues after an error, and returns all errors together.
    pub async fn remove(&self, task: TaskId) -> Result<(), RuntimeError> {
        let mut errors = Vec::new();
        match self.engine.own_containers(Some(task)).await {
            Ok(found) => {
                for container in found {
                    self.save_log(task, &container.id).await;
                    errors.extend(self.engine.remove(&container.id).await.err());
                }
            }
            Err(error) => errors.push(error),
        }
        let (dir, netns, kept) = (self.task_dir(task), self.netns(task), self.logs.clone());
        let removed = blocking(move || {
            let removed = [
                netns::remove(&netns).err(),
                dir.remove().err(),
                kept.prune(|_| false).err(),
            ];
            Ok(removed)
        });
        errors.extend(removed.await?.into_iter().flatten());
        if errors.is_empty() {
            Ok(())
        } else {
            Err(RuntimeError::Cleanup { task, errors })
        }
    }

    /// Saves a container's most recent log records, so that users can still see why a removed task failed.
    async fn save_log(&self, task: TaskId, container: &str) {
        let keeping = logs::keep(&self.engine, container, self.logs.of(task));
        let kept = timeout(SAVE_LOG_TIMEOUT, keeping)
            .await
            .map_err(|_| "timed out".to_owned());
        if let Err(reason) = kept.and_then(|kept| kept.map_err(|error| error.to_string())) {
            tracing::warn!(%task, reason, "failed to save the log of a removed task");
        }
        if let Ok(entry) = self.tasks.get(task) {
            self.logs.set_owner(&entry.record.launch);
        }
    }
}
