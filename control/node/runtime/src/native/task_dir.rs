//! The state files of a task in the native (non-Docker) runtime.
//!
//! Each task has a shim, a process that starts and supervises it. The daemon writes the [`TaskRecord`] before it starts
//! the shim. The shim then records its own process identity, the task's main process and the exit status. A restarted
//! daemon recovers the task from these files, which are all written atomically.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use mesh_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::cgroup::TaskCgroup;
use super::image::Image;
use super::mounts::TaskMount;
use super::process::ProcessIdentity;
use crate::error::{RuntimeError, StartFailure};
use crate::files::{modified_time, remove_file};
use crate::state_file::{overwrite, read, read_versioned, write, write_via};
use crate::task::{PreparedTask, RunTimes, TaskLaunch};
use crate::task_table::Record;

/// Format version of [`TaskRecord`].
pub const FORMAT: u32 = 1;
/// Name of the temporary file to which a task's exit status is written. The file is preallocated, and is renamed to
/// `exit.json` after the write.
const EXIT_TEMP_FILE: &str = "exit.new";
/// Number of bytes to preallocate for the exit status file.
const EXIT_BYTES: usize = 64;

/// The persisted settings from which the shim, the task's supervisor process, starts a task. A task counts as prepared
/// once its record exists.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TaskRecord {
    /// Always [`FORMAT`].
    pub format: u32,
    /// The task's definition, as the node's agent passed it to the runtime.
    pub launch: TaskLaunch,
    /// The result of [`crate::Runtime::prepare`].
    pub prepared: PreparedTask,
    /// The time at which the task was prepared.
    pub created: Timestamp,
    /// The task's resolved image.
    pub image: Image,
    /// The cgroup of the task's container.
    pub cgroup: TaskCgroup,
    pub oci: OciSettings,
    /// The task's mounts, with parents before their children.
    pub mounts: Vec<TaskMount>,
    /// Directory that contains the `upper`, `work` and `root` directories of the task's overlay file system.
    pub overlay: PathBuf,
    /// Directory of the task's log files.
    pub logs: PathBuf,
}

/// The settings with which a task's shim calls the OCI runtime.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OciSettings {
    /// Absolute path of the runtime's executable.
    pub runtime: PathBuf,
    /// Path of the container's cgroup, relative to the root of each cgroup hierarchy.
    pub cgroups_path: PathBuf,
    /// The cgroup in which this task's helper processes (shims) and the OCI runtime run.
    pub shim_cgroup: TaskCgroup,
    /// Whether the kernel supports a swap limit.
    pub can_limit_swap: bool,
}

impl Record for TaskRecord {
    fn parts(&self) -> (&TaskLaunch, &PreparedTask, &Image, Timestamp) {
        (&self.launch, &self.prepared, &self.image, self.created)
    }
}

impl TaskRecord {
    /// Returns the mount point of the task's root file system, in the shim's mount namespace.
    pub fn root(&self) -> PathBuf {
        self.overlay.join("root")
    }

    /// Returns the number of the task's stop signal. The task's setting overrides the image's, and the default is
    /// SIGTERM.
    pub fn stop_signal(&self) -> i32 {
        self.launch
            .stop_signal
            .or(self.image.config.stop_signal)
            .unwrap_or(nix::libc::SIGTERM)
    }

    /// Returns the task's hostname.
    pub fn hostname(&self) -> &str {
        self.launch.hostname_in(&self.prepared.container_id)
    }
}

/// The contents of `exit.json`, which records how a task exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// Exit status, or 128 plus the number of the signal that killed the process.
    pub code: i32,
}

/// The result of starting a task, which the shim writes to its standard output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartReport {
    /// The task's program is running.
    Started {
        /// The task's main process.
        init: ProcessIdentity,
        shim: ProcessIdentity,
    },
    /// The task could not be started.
    Failed(StartFailure),
}

/// The directory that holds the state files of one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskDir(PathBuf);

impl TaskDir {
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the path of a file in the directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Reads the task's record, `launch.json`. Returns `None` if the file is missing, as for a task that is only partly
    /// prepared or partly removed. Fails if the record is corrupt or has another format version.
    pub fn record(&self) -> Result<Option<TaskRecord>, RuntimeError> {
        read_versioned(&self.file("launch.json"), FORMAT)
    }

    /// Writes the record, which marks the task as prepared.
    pub fn write_record(&self, record: &TaskRecord) -> Result<(), RuntimeError> {
        write(&self.file("launch.json"), record)
    }

    /// Removes the task's record file, so that the task no longer counts as prepared. This must be the first step of
    /// removing a task.
    pub fn remove_record(&self) -> Result<(), RuntimeError> {
        remove_file(&self.file("launch.json"))
    }

    /// Returns the shim that has registered as the task's supervisor, if any. The shim may have exited.
    pub fn shim(&self) -> Result<Option<ProcessIdentity>, RuntimeError> {
        read(&self.file("shim.json"))
    }

    /// Registers `shim` as the task's only shim. Fails with `AlreadyExists` if a shim has already claimed the task.
    pub fn claim(&self, shim: ProcessIdentity) -> io::Result<()> {
        let (path, temp_path) = (self.file("shim.json"), self.file(&format!("shim.{}", shim.pid)));
        overwrite(&temp_path, &serde_json::to_vec(&shim)?)?;
        let linked = fs::hard_link(&temp_path, &path);
        fs::remove_file(&temp_path)?;
        linked
    }

    /// Returns the task's main process, or `None` if the task has not started.
    pub fn init(&self) -> Result<Option<ProcessIdentity>, RuntimeError> {
        read(&self.file("init.json"))
    }

    /// Records the task's main process.
    pub fn write_init(&self, init: ProcessIdentity) -> Result<(), RuntimeError> {
        write(&self.file("init.json"), &init)
    }

    /// Returns the task's exit status, or `None` if none has been recorded.
    pub fn exit(&self) -> Result<Option<Exit>, RuntimeError> {
        read(&self.file("exit.json"))
    }

    /// Returns the task's start and exit times, which are the modification times of its state files.
    pub fn times(&self) -> RunTimes {
        RunTimes {
            started: modified_time(&self.file("init.json")),
            ended: modified_time(&self.file("exit.json")),
        }
    }

    /// Preallocates the space that [`Self::write_exit`] needs, because the file system may be full when the task exits.
    pub fn reserve_exit(&self) -> Result<(), RuntimeError> {
        let temp_path = self.file(EXIT_TEMP_FILE);
        overwrite(&temp_path, &[b' '; EXIT_BYTES]).map_err(RuntimeError::io("write", temp_path))
    }

    /// Records the task's exit status. The task's supervisor process (shim) calls this. The daemon may call it only
    /// after the shim has died.
    pub fn write_exit(&self, exit: Exit) -> Result<(), RuntimeError> {
        write_via(&self.file(EXIT_TEMP_FILE), &self.file("exit.json"), &exit)
    }

    /// Removes the state files of a failed start, so that the start can be retried.
    pub fn clear_failed_start(&self) -> Result<(), RuntimeError> {
        remove_file(&self.file("init.json"))?;
        remove_file(&self.file("shim.json"))
    }
}
