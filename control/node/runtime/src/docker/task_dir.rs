//! The directory of one task on the node. It holds the task's persisted state and the files that are mounted into its
//! container.

use std::fs;
use std::path::{Path, PathBuf};

use mesh_model::id::TaskId;
use mesh_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::create::Binding;
use super::engine::Engine;
use super::{gate, memory_files, release};
use crate::error::RuntimeError;
use crate::files::{create_owned, create_private_dir, modified_time, remove_dir_all, remove_file};
use crate::native::process::ProcessIdentity;
use crate::native::provisioner::etc_files;
use crate::state_file::{read_versioned, write};
use crate::task::{Image, PreparedTask, RunTimes, TaskLaunch};
use crate::task_table::Record;

/// Format version of [`TaskRecord`].
pub const FORMAT: u32 = 1;

/// The persisted record of a task. The record is written after the task has been prepared. At that point, the task's
/// Docker container has already been started.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TaskRecord {
    /// Always [`FORMAT`].
    pub format: u32,
    /// The task's definition from the agent.
    pub launch: TaskLaunch,
    /// The result of [`crate::Runtime::prepare`].
    pub prepared: PreparedTask,
    /// The ID and configuration of the task's image. The image's layers are stored by the Docker Engine.
    pub image: Image,
    /// The time at which the task was prepared.
    pub created: Timestamp,
    /// Number of the task's stop signal.
    pub stop_signal: i32,
    /// The container's first process. If the Docker Engine reports a different process, something other than meshd has
    /// restarted the container.
    pub process: ProcessIdentity,
}

impl Record for TaskRecord {
    fn parts(&self) -> (&TaskLaunch, &PreparedTask, &Image, Timestamp) {
        (&self.launch, &self.prepared, &self.image, self.created)
    }
}

/// The state directory of one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskDir(PathBuf);

impl TaskDir {
    /// Returns the directory of `task` below `parent`, without creating it.
    pub fn new(parent: &Path, task: TaskId) -> Self {
        Self(parent.join(task.to_string()))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Reads the task's record from `task.json`. Returns `None` if the file does not exist, which means that the task
    /// is not prepared or is partly removed. Fails if the record is corrupt or has another format version.
    pub fn record(&self) -> Result<Option<TaskRecord>, RuntimeError> {
        read_versioned(&self.0.join("task.json"), FORMAT)
    }

    /// Writes the record, which marks the task as prepared.
    pub fn write_record(&self, record: &TaskRecord) -> Result<(), RuntimeError> {
        write(&self.0.join("task.json"), record)
    }

    /// Returns whether the daemon has tried to start the task's program.
    pub fn is_started(&self) -> bool {
        self.0.join("started.json").exists()
    }

    /// Returns the task's start time. The end time in the result is always `None`, because it is not persisted.
    pub fn times(&self) -> RunTimes {
        RunTimes {
            started: modified_time(&self.0.join("started.json")),
            ended: None,
        }
    }

    /// Records that the daemon is about to start the task's program.
    pub fn write_started(&self) -> Result<(), RuntimeError> {
        write(&self.0.join("started.json"), &())
    }

    /// Creates the task's directory and returns the container's read-only mounts.
    ///
    /// `gate` is the path of the gate binary. The gate is the container's first process, and waits for the daemon
    /// before it executes the task's program.
    ///
    /// The directory holds the `/etc` files, secrets, configs, and the FIFOs that connect the daemon to the gate. An
    /// `/etc` file is not mounted if the task's spec has a mount at the same path.
    pub fn create(
        &self,
        launch: &TaskLaunch,
        gate: &Path,
        engine: &Engine,
    ) -> Result<Vec<Binding>, RuntimeError> {
        create_private_dir(&self.0)?;
        release::create_fifos(&self.0)?;
        let mut bindings = vec![
            Binding::new(gate, gate::PROGRAM),
            Binding::new(&self.0.join(release::GO), gate::GO),
            Binding::new(&self.0.join(release::REPORT), gate::REPORT),
        ];
        // Create the container's `/etc` files empty. `write_etc` fills them later, once the container ID is known.
        for name in ["hostname", "hosts", "resolv.conf"] {
            let path = self.0.join(name);
            create_owned(&path, b"", (0, 0), 0o644).map_err(RuntimeError::io("write", &path))?;
            let target = format!("/etc/{name}");
            if !launch.has_mount(&target) {
                bindings.push(Binding::new(&path, &target));
            }
        }
        if !launch.files.is_empty() {
            bindings.extend(memory_files::create(&self.0, &launch.files, engine)?);
        }
        Ok(bindings)
    }

    /// Fills the container's `/etc` files, which [`TaskDir::create`] has created empty.
    pub fn write_etc(&self, launch: &TaskLaunch, container_id: &str) -> Result<(), RuntimeError> {
        for (name, text) in etc_files(launch, container_id) {
            let path = self.0.join(name);
            fs::write(&path, text).map_err(RuntimeError::io("write", path))?;
        }
        Ok(())
    }

    /// Removes the directory, if it exists.
    pub fn remove(&self) -> Result<(), RuntimeError> {
        // Remove `task.json` first. If the removal is interrupted, the next daemon then deletes the remaining files
        // instead of adopting the task.
        remove_file(&self.0.join("task.json"))?;
        memory_files::remove(&self.0)?;
        remove_dir_all(&self.0)
    }
}
