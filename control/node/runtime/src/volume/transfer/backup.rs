//! Backs up volumes and directories. If containers are using them, the archives are made from a crash-consistent snapshot.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use mesh_archive::space::{Guard, Guarded, Space};
use mesh_archive::volume::{Baseline, Snapshot, write_tar};
use mesh_model::id::TaskId;
use mesh_model::object::CopyState;
use tokio::runtime::Handle;

use super::NamedVolume;
use super::restore::STAGING;
use crate::blocking::blocking;
use crate::error::RuntimeError;
use crate::files::{create_private_dir, random_id, remove_dir_all};
use crate::freezer::{Freeze, Freezer};
use crate::images::transfer::Sender;
use crate::task::RunState;
use crate::volume::marks::mark_name;
use crate::volume::{Marks, Volume, disk_usage};

/// Prefix of the names of snapshot directories. They lie in a *home*, which is the parent of a volume's data directory, or
/// the runtime's workspace for a directory of the node.
const SNAPSHOT_PREFIX: &str = "_snapshot-";

/// The running containers that use a volume. Each container ID maps to the main process, and to the task if the
/// container is one.
type Running = BTreeMap<String, (u32, Option<TaskId>)>;

/// The directory of a snapshot. It is locked while it is in use, and removed on drop.
struct SnapshotDir {
    path: PathBuf,
    _lock: File,
}

impl SnapshotDir {
    /// Creates a snapshot directory in `home`, whose lock the caller must hold.
    fn create(home: &Path) -> Result<Self, RuntimeError> {
        let path = home.join(format!("{SNAPSHOT_PREFIX}{:.12}", random_id()?));
        // The snapshot is in a subdirectory, because its top directory gets the volume's owner and mode.
        create_private_dir(&path.join("data"))?;
        let lock = File::open(&path).and_then(|dir| dir.lock().map(|()| dir));
        Ok(Self {
            _lock: lock.map_err(RuntimeError::io("lock", &path))?,
            path,
        })
    }

    fn data(&self) -> PathBuf {
        self.path.join("data")
    }
}

impl Drop for SnapshotDir {
    fn drop(&mut self) {
        remove_snapshot(&self.path);
    }
}

fn remove_snapshot(path: &Path) {
    if let Err(error) = remove_dir_all(path) {
        tracing::warn!(%error, "failed to delete the snapshot of a volume");
    }
}

/// Locks `home` until the returned file is closed, and deletes the snapshots that a killed daemon left there. Blocking.
fn enter(home: &Path) -> Result<File, RuntimeError> {
    let lock = File::open(home)
        .and_then(|dir| dir.lock().map(|()| dir))
        .map_err(RuntimeError::io("lock", home))?;
    for entry in fs::read_dir(home).into_iter().flatten().flatten() {
        let is_snapshot = entry.file_name().to_string_lossy().starts_with(SNAPSHOT_PREFIX);
        if is_snapshot && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok()) {
            remove_snapshot(&entry.path());
        }
    }
    Ok(lock)
}

/// Deletes the snapshots of directories that a killed daemon left.
pub async fn remove_leftover_snapshots(marks: &Marks) -> Result<(), RuntimeError> {
    let home = marks.workspace();
    blocking(move || {
        if home.exists() {
            enter(&home).map(drop)
        } else {
            Ok(())
        }
    })
    .await
}

/// Deletes the snapshots and the partly restored contents that a killed daemon left next to `volume`.
pub async fn remove_leftovers(volume: Volume) -> Result<(), RuntimeError> {
    if !volume.spec.is_plain() {
        return Ok(());
    }
    blocking(move || {
        let _lock = enter(&volume.mountpoint.with_file_name(""))?;
        remove_dir_all(&volume.mountpoint.with_file_name(STAGING))
    })
    .await
}

/// A volume whose backup is in progress.
struct Part {
    volume: NamedVolume,
    data: PathBuf,
    snapshot: Option<SnapshotDir>,
    archive: Sender,
}

/// Writes each volume as a tar archive, one after the other. All archives show the same moment. With `requires_current`,
/// refuses a copy that is stale or is being moved.
///
/// Fails if containers use a volume and the disk has no space for the snapshots, or if their freeze times out.
pub async fn backup(volumes: Vec<(NamedVolume, Sender)>, requires_current: bool) -> Result<(), RuntimeError> {
    let all: Vec<_> = volumes.iter().map(|(volume, _)| volume.clone()).collect();
    let (is_used, mut parts) = (!running(&all).await?.is_empty(), Vec::new());
    for (volume, archive) in volumes {
        let (data, home) = volume.locate(requires_current).await?;
        let prepare = move |this: &NamedVolume| {
            let _lock = enter(&home)?;
            let snapshot = is_used.then(|| SnapshotDir::create(&home)).transpose()?;
            Ok(Part {
                volume: this.clone(),
                data,
                snapshot,
                archive,
            })
        };
        parts.push(volume.run(prepare).await?);
    }
    let Some(first) = all.first().cloned() else {
        return Ok(());
    };
    first
        .run(move |first| {
            if is_used {
                take_snapshots(&parts, &all).map_err(first.failed())?;
            }
            parts.into_iter().try_for_each(Part::write)
        })
        .await
}

impl Part {
    fn write(self) -> Result<(), RuntimeError> {
        let Self {
            volume,
            data,
            snapshot,
            mut archive,
        } = self;
        let written = match &snapshot {
            // The guard ends the backup when the disk becomes too full, so that the snapshot makes room for the tasks.
            Some(snapshot) => Guard::at(&snapshot.path)
                .and_then(|guard| write_tar(&snapshot.data(), Guarded(&mut archive, &guard))),
            // `write_tar` fails if a task starts meanwhile and changes the volume.
            None => write_tar(&data, &mut archive),
        };
        drop(snapshot);
        written.and_then(|()| archive.finish()).map_err(volume.failed())
    }
}

async fn running(volumes: &[NamedVolume]) -> Result<Running, RuntimeError> {
    let mut all = Running::new();
    for volume in volumes {
        all.extend(volume.running().await?);
    }
    Ok(all)
}

/// Copies the volumes, freezes their containers, and copies the changes. Stops if the receiver of an archive is dropped.
/// Blocking.
fn take_snapshots(parts: &[Part], volumes: &[NamedVolume]) -> io::Result<()> {
    let size = parts.iter().map(|part| disk_usage(&part.data)).sum();
    for snapshot in parts.iter().filter_map(|part| part.snapshot.as_ref()) {
        if let Err(shortage) = Space::of(&snapshot.path)?.check(size) {
            return Err(io::Error::other(format!(
                "there is no space for a snapshot: {shortage}; free some space, or stop the volume's tasks first"
            )));
        }
    }
    let mut snapshots = Vec::new();
    for Part {
        data,
        snapshot,
        archive,
        ..
    } in parts
    {
        let Some(copy) = snapshot.as_ref().map(SnapshotDir::data) else {
            continue;
        };
        let guard = Guard::at(&copy)?;
        let check = move || {
            if archive.is_closed() {
                Err(io::Error::other("the backup was cancelled"))
            } else {
                guard.take(0)
            }
        };
        snapshots.push((
            Snapshot::new(data, &copy).update(Baseline::establish(data).as_ref(), &check)?,
            check,
        ));
    }

    let running = || {
        Handle::current()
            .block_on(running(volumes))
            .map_err(io::Error::other)
    };
    let frozen = running()?;
    let freezers = frozen
        .iter()
        .map(|(container, (pid, _))| Freezer::of(container, *pid));
    let tasks = frozen.values().filter_map(|(_, task)| *task).collect();
    let freeze = Freeze::start(freezers.collect::<io::Result<_>>()?, tasks)?;
    for (snapshot, check) in snapshots {
        snapshot.update(None, &|| check().and_then(|()| freeze.check_deadline()))?;
    }
    if running()?
        .iter()
        .any(|(container, process)| frozen.get(container) != Some(process))
    {
        return Err(io::Error::other(
            "a container started during the backup; try again",
        ));
    }
    freeze.finish()
}

impl NamedVolume {
    /// Returns the directory with the data, and the home of its snapshots. Fails if there is no data to save.
    pub async fn locate(&self, requires_current: bool) -> Result<(PathBuf, PathBuf), RuntimeError> {
        let Some(directory) = self.directory().await? else {
            let volume = self.get().await?;
            if requires_current && volume.copy().state != CopyState::Current {
                return Err(self.refuse("it is stale or is being moved"));
            }
            return Ok((volume.mountpoint.clone(), volume.mountpoint.with_file_name("")));
        };
        self.run(move |this| {
            let marks = this.volumes.marks();
            if marks.get(&mark_name(&this.name)).is_some() {
                return Err(this.refuse("its restore has not finished"));
            }
            create_private_dir(&marks.workspace())?;
            let data = directory.canonicalize().map_err(this.failed())?;
            let home = marks.workspace().canonicalize().map_err(this.failed())?;
            if home.starts_with(&data) {
                return Err(this.refuse("it contains mesh's own data; set the service label mesh.backup=off"));
            }
            Ok((data, home))
        })
        .await
    }

    async fn running(&self) -> Result<Running, RuntimeError> {
        let users = match self.directory().await? {
            Some(path) => self
                .directory_users(&path)
                .await
                .into_iter()
                .map(|it| it.prepared.container_id)
                .collect(),
            None => self.get().await?.users,
        };
        let tasks = self.runtime.list().await;
        let mut running = Running::new();
        for container in users {
            let task = tasks.iter().find(|task| task.prepared.container_id == container);
            let pid = match task.map(|task| &task.state) {
                Some(RunState::Running { pid }) => Some(*pid),
                Some(_) => None,
                None => self.volumes.foreign_process(&container).await?,
            };
            running.extend(pid.map(|pid| (container, (pid, task.map(|task| task.launch.id)))));
        }
        Ok(running)
    }
}

#[cfg(test)]
mod tests {
    use mesh_model::time::Timestamp;

    use super::*;
    use crate::volume::VolumeSpec;

    #[tokio::test]
    async fn leftovers_are_removed_but_not_a_snapshot_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["_data", "_snapshot-old", STAGING].map(|name| dir.path().join(name));
        for path in &paths {
            fs::create_dir_all(path.join("files")).unwrap();
        }
        let mountpoint = paths[0].clone();
        let in_use = SnapshotDir::create(dir.path()).unwrap();
        let (spec, created_at) = (VolumeSpec::default(), Timestamp::ZERO);
        remove_leftovers(Volume {
            spec,
            created_at,
            mountpoint,
            users: Vec::new(),
            stamp: None,
        })
        .await
        .unwrap();
        assert_eq!(paths.map(|path| path.exists()), [true, false, false]);
        assert!(in_use.data().exists());
    }
}
