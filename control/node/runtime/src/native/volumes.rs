//! The volumes of the native runtime.
//!
//! Each volume is a directory `volumes/NAME` below the data directory. `_data` holds its contents. `volume.json` holds
//! its metadata and is written last. The task records show which tasks use a volume, so there is no reference count to
//! maintain.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use mesh_model::time::Timestamp;
use mesh_process::quarantine::move_aside;
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use super::clock::now;
use super::mounts::{Device, TaskSource, TaskVolume, check_driver, create_data_dir};
use super::task_dir::TaskDir;
use super::{NativeConfig, blocking};
use crate::error::RuntimeError;
use crate::files::{create_private_dir, disk_usage, remove_dir_all};
use crate::state_file::{missing_if_corrupt, read, write_durable};
use crate::task::TaskLaunch;
use crate::volume::{CORRUPT_LABEL, Marks, Volume, VolumeSpec, Volumes, read_stamp};

/// The native runtime's store of named volumes.
#[derive(Debug, Clone)]
pub struct VolumeStore {
    volumes: PathBuf,
    /// Directory to which a volume is moved before its files are deleted. This keeps a slow deletion from blocking
    /// tasks that need volumes.
    removed: PathBuf,
    tasks: PathBuf,
    marks: Marks,
}

/// The contents of a volume's `volume.json`.
#[derive(Debug, Serialize, Deserialize)]
struct VolumeRecord {
    spec: VolumeSpec,
    created_at: Timestamp,
}

/// An exclusive lock on all volumes. While the lock is held, no other thread or process can create, remove or start
/// using a volume.
#[derive(Debug)]
pub struct VolumesLock(
    #[expect(dead_code, reason = "the field is held only to release the lock on drop")] Flock<File>,
);

impl VolumeStore {
    /// Creates a handle for the native runtime's volumes. `config` specifies the directories to use.
    pub fn new(config: &NativeConfig) -> Self {
        Self {
            volumes: config.data_dir.join("volumes"),
            removed: config.data_dir.join("volumes").join(".removed"),
            tasks: config.run_dir.join("tasks"),
            marks: Marks::new(&config.data_dir),
        }
    }

    /// Returns the directory that contains each named volume as `NAME/_data`.
    pub(super) fn dir(&self) -> &Path {
        &self.volumes
    }

    /// Acquires the exclusive lock on all volumes. Blocking.
    pub fn lock(&self) -> Result<VolumesLock, RuntimeError> {
        lock(&self.volumes).map(VolumesLock)
    }

    /// Returns the volume that `spec` describes, so that a task can mount it. Creates the volume if it does not exist.
    /// The caller must hold [`Self::lock`] until the task's record is written.
    pub fn use_volume(&self, spec: &VolumeSpec) -> Result<TaskVolume, RuntimeError> {
        let volume = self.get_or_create(spec)?;
        let device = Device::of_options(&volume.spec.driver_options, true)?;
        Ok(TaskVolume {
            dir: self.volumes.join(&spec.name),
            fill: true,
            device,
            subpath: None,
        })
    }

    /// Returns the definitions of the existing volumes that `launch` mounts.
    pub(super) fn specs_for(&self, launch: &TaskLaunch) -> Vec<VolumeSpec> {
        let names = launch
            .options
            .mounts
            .iter()
            .filter_map(|mount| mount.source.volume_name());
        names
            .filter_map(|name| Some(self.record(name).ok()??.spec))
            .collect()
    }

    /// Creates a volume at a user's request. If the volume exists but its `volume.json` is corrupt, replaces that file
    /// and keeps the data.
    fn create_or_repair(&self, spec: &VolumeSpec) -> Result<Volume, RuntimeError> {
        match self.get_or_create(spec) {
            Err(RuntimeError::CorruptVolume { path, reason, .. }) => {
                move_aside(&path, &reason).map_err(RuntimeError::io("rename", &path))?;
                self.get_or_create(spec)
            }
            created => created,
        }
    }

    fn get_or_create(&self, spec: &VolumeSpec) -> Result<Volume, RuntimeError> {
        check_name(&spec.name)?;
        check_driver(&spec.driver)?;
        Device::of_options(&spec.driver_options, true)?;
        // A full disk has no space for this directory when a removal needs it. A task must still start on such a disk.
        drop(create_private_dir(&self.removed));
        let dir = self.volumes.join(&spec.name);
        if self.record(&spec.name)?.is_none() {
            create_data_dir(&dir)?;
            write_durable(
                &dir.join("volume.json"),
                &VolumeRecord {
                    spec: spec.clone(),
                    created_at: now(),
                },
            )?;
        }
        self.find(&spec.name)
    }

    /// Returns all volumes, sorted by name.
    fn all(&self) -> Result<Vec<Volume>, RuntimeError> {
        let entries = match fs::read_dir(&self.volumes) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(RuntimeError::io("list", &self.volumes)(error)),
        };
        let directories = entries.flatten().filter(|entry| entry.path().is_dir());
        let mut names: Vec<_> = directories
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect();
        names.sort_unstable();
        let users = self.users()?;
        let volume = |name: String| {
            Ok(self
                .listed_record(&name)?
                .map(|record| self.volume(record, &users)))
        };
        names
            .into_iter()
            .filter_map(|name| volume(name).transpose())
            .collect()
    }

    fn find(&self, name: &str) -> Result<Volume, RuntimeError> {
        check_name(name)?;
        let record = self
            .listed_record(name)?
            .ok_or_else(|| RuntimeError::NoSuchVolume {
                name: name.to_owned(),
            })?;
        Ok(self.volume(record, &self.users()?))
    }

    fn remove(&self, name: &str) -> Result<u64, RuntimeError> {
        let _one_at_a_time = lock(&self.removed)?;
        let aside = self.unused_removal_path();
        let volume = self.move_if_unused(name, &aside)?;
        let freed = disk_usage(&aside);
        remove_dir_all(&aside)?;
        // Record the removal last, because the disk may have been full.
        let _held = self.lock()?;
        if self.listed_record(name)?.is_none() {
            self.marks.forget(&volume)?;
        }
        Ok(freed)
    }

    /// Returns an unused path in the `removed` directory, to which a volume can be moved for deletion. First deletes
    /// anything that earlier removals left in that directory. Leftovers that cannot be deleted are logged and skipped.
    fn unused_removal_path(&self) -> PathBuf {
        for left in fs::read_dir(&self.removed).into_iter().flatten().flatten() {
            if let Err(error) = remove_dir_all(&left.path()) {
                tracing::warn!(%error, "failed to delete the files of a removed volume");
            }
        }
        let mut paths = (0..u32::MAX).map(|number| self.removed.join(number.to_string()));
        paths.find(|path| !path.exists()).unwrap_or_default()
    }

    fn move_if_unused(&self, name: &str, to: &Path) -> Result<Volume, RuntimeError> {
        let _held = self.lock()?;
        let volume = self.find(name)?;
        // Refuse the removal if any task's record is corrupt, because that task might be using the volume.
        self.task_dirs().try_for_each(|task| task.record().map(drop))?;
        if !volume.users.is_empty() {
            return Err(RuntimeError::VolumeInUse {
                name: name.to_owned(),
                users: volume.users,
            });
        }
        let dir = self.volumes.join(name);
        fs::rename(&dir, to).map_err(RuntimeError::io("remove", &dir))?;
        self.marks.clear(name).map(|()| volume)
    }

    fn record(&self, name: &str) -> Result<Option<VolumeRecord>, RuntimeError> {
        let path = self.volumes.join(name).join("volume.json");
        let reason = match read::<VolumeRecord>(&path) {
            Ok(Some(record)) if record.spec.name != name => {
                "it contains the name of another volume".to_owned()
            }
            Err(RuntimeError::Corrupt { reason, .. }) => reason,
            record => return record,
        };
        Err(RuntimeError::CorruptVolume {
            name: name.to_owned(),
            path,
            reason,
        })
    }

    /// Returns a volume's record. For a corrupt record, returns a substitute that has only the name and
    /// [`CORRUPT_LABEL`], so that the volume can still be listed, inspected and removed.
    fn listed_record(&self, name: &str) -> Result<Option<VolumeRecord>, RuntimeError> {
        match self.record(name) {
            Err(error @ RuntimeError::CorruptVolume { .. }) => {
                tracing::error!(%error, "a volume's record is corrupt");
                let labels = [(CORRUPT_LABEL.to_owned(), error.to_string())]
                    .into_iter()
                    .collect();
                let spec = VolumeSpec {
                    name: name.to_owned(),
                    labels,
                    ..VolumeSpec::default()
                };
                Ok(Some(VolumeRecord {
                    spec,
                    created_at: Timestamp::ZERO,
                }))
            }
            record => record,
        }
    }

    fn task_dirs(&self) -> impl Iterator<Item = TaskDir> {
        fs::read_dir(&self.tasks)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| TaskDir::new(entry.path()))
    }

    fn volume(&self, record: VolumeRecord, users: &[(PathBuf, String)]) -> Volume {
        let dir = self.volumes.join(&record.spec.name);
        let own = users.iter().filter(|(used, _)| *used == dir);
        Volume {
            stamp: read_stamp(&dir.join("_data")),
            mountpoint: dir.join("_data"),
            users: own.map(|(_, container)| container.clone()).collect(),
            spec: VolumeSpec {
                labels: self.marks.label(&record.spec.name, record.spec.labels),
                ..record.spec
            },
            created_at: record.created_at,
        }
    }

    /// Returns the directory of each volume that a task mounts, paired with the task's container ID.
    fn users(&self) -> Result<Vec<(PathBuf, String)>, RuntimeError> {
        let mut users = Vec::new();
        for task in self.task_dirs() {
            let record = missing_if_corrupt(task.record(), "the task's volumes are unknown")?;
            let Some(record) = record else { continue };
            for mount in &record.mounts {
                if let TaskSource::Volume(volume) = &mount.source {
                    users.push((volume.dir.clone(), record.prepared.container_id.clone()));
                }
            }
        }
        Ok(users)
    }
}

/// Creates a directory if it is missing, and takes an exclusive flock(2) on it. Blocking.
fn lock(path: &Path) -> Result<Flock<File>, RuntimeError> {
    create_private_dir(path)?;
    let dir = File::open(path).map_err(RuntimeError::io("open", path))?;
    Flock::lock(dir, FlockArg::LockExclusive).map_err(|(_, error)| RuntimeError::io("lock", path)(error))
}

/// Checks a name against Docker's rule for the names of local volumes.
fn check_name(name: &str) -> Result<(), RuntimeError> {
    if mesh_model::object::Volume::is_valid_name(name) {
        return Ok(());
    }
    let begins = name
        .bytes()
        .next()
        .is_some_and(|byte| byte.is_ascii_alphanumeric());
    if begins && name.len() == 1 {
        let reason =
            "volume name is too short, names should be at least two alphanumeric characters".to_owned();
        return Err(RuntimeError::Invalid {
            field: "volume name",
            reason,
        });
    }
    let name: String = name.chars().take(64).collect();
    Err(RuntimeError::Invalid {
        field: "volume name",
        reason: format!(
            "{name:?} includes invalid characters for a local volume name, only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are \
             allowed. If you intended to pass a host directory, use absolute path"
        ),
    })
}

#[async_trait]
impl Volumes for VolumeStore {
    fn marks(&self) -> &Marks {
        &self.marks
    }

    async fn list(&self) -> Result<Vec<Volume>, RuntimeError> {
        let store = self.clone();
        blocking(move || store.all()).await
    }

    async fn create(&self, spec: VolumeSpec) -> Result<Volume, RuntimeError> {
        let store = self.clone();
        blocking(move || {
            let _held = store.lock()?;
            store.create_or_repair(&spec)
        })
        .await
    }

    async fn remove(&self, name: &str) -> Result<u64, RuntimeError> {
        let (store, name) = (self.clone(), name.to_owned());
        blocking(move || VolumeStore::remove(&store, &name)).await
    }
}
