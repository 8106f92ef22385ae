//! Backs up volumes. If containers are using them, the archives are made from a crash-consistent snapshot.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use mesh_archive::volume::{Baseline, Snapshot, write_tar};
use mesh_core::id::TaskId;
use mesh_core::object::CopyState;
use tokio::runtime::Handle;

use super::NamedVolume;
use super::restore::STAGING;
use super::space::{MarginWatch, Space};
use crate::blocking::blocking;
use crate::error::RuntimeError;
use crate::files::{create_private_dir, random_id, remove_dir_all};
use crate::freezer::{Freeze, Freezer};
use crate::images::transfer::Sender;
use crate::task::RunState;
use crate::volume::{Volume, disk_usage};

/// Prefix of the names of snapshot directories, which lie next to the volume's data directory.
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
    /// Creates a snapshot directory next to `data`. The caller must hold the volume's lock.
    fn create(data: &Path) -> Result<Self, RuntimeError> {
        let path = data.with_file_name(format!("{SNAPSHOT_PREFIX}{:.12}", random_id()?));
        // The snapshot is in a subdirectory, because its top directory gets the volume's owner and mode.
        create_private_dir(&path.join("data"))?;
        let lock = File::open(&path).and_then(|dir| dir.lock().map(|()| dir));
        Ok(Self { _lock: lock.map_err(RuntimeError::io("lock", &path))?, path })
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

/// Deletes the snapshots that a killed daemon left next to the data directory `data`. Blocking.
fn remove_abandoned_snapshots(data: &Path) {
    for entry in fs::read_dir(data.with_file_name("")).into_iter().flatten().flatten() {
        let is_snapshot = entry.file_name().to_string_lossy().starts_with(SNAPSHOT_PREFIX);
        if is_snapshot && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok()) {
            remove_snapshot(&entry.path());
        }
    }
}

/// Deletes the snapshots and the partly restored contents that a killed daemon left next to `volume`.
pub async fn remove_leftovers(volume: Volume) -> Result<(), RuntimeError> {
    if !volume.spec.is_plain() {
        return Ok(());
    }
    let lock = NamedVolume::lock(&volume).await?;
    blocking(move || {
        let _lock = lock;
        remove_abandoned_snapshots(&volume.mountpoint);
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
        let found = volume.get().await?;
        if requires_current && found.copy().state != CopyState::Current {
            return Err(volume.refuse("it is stale or is being moved"));
        }
        let lock = NamedVolume::lock(&found).await?;
        let prepare = move |this: &NamedVolume| {
            let (data, _lock) = (found.mountpoint, lock);
            remove_abandoned_snapshots(&data);
            let snapshot = is_used.then(|| SnapshotDir::create(&data)).transpose()?;
            Ok(Part { volume: this.clone(), data, snapshot, archive })
        };
        parts.push(volume.run(prepare).await?);
    }
    let Some(first) = all.first().cloned() else { return Ok(()) };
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
        let Self { volume, data, snapshot, mut archive } = self;
        let written = match &snapshot {
            Some(snapshot) => {
                let margin = MarginWatch::new(&data);
                write_tar(&snapshot.data(), WatchedWriter { to: &mut archive, margin })
            }
            // `write_tar` fails if a task starts meanwhile and changes the volume.
            None => write_tar(&data, &mut archive),
        };
        drop(snapshot);
        written.and_then(|()| archive.finish()).map_err(volume.failed())
    }
}

/// A writer that fails when the disk becomes too full, so that the snapshot is deleted before a task runs out of space.
struct WatchedWriter<'a> {
    to: &'a mut Sender,
    margin: MarginWatch,
}

impl Write for WatchedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.margin.check()?;
        self.to.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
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
    for part in parts {
        if let Some(shortage) = Space::of(&part.data)?.shortage(size, true) {
            return Err(io::Error::other(format!(
                "there is no space for a snapshot: {shortage}; free some space, or stop the volume's tasks first"
            )));
        }
    }
    let mut snapshots = Vec::new();
    for Part { data, snapshot, archive, .. } in parts {
        let Some(copy) = snapshot.as_ref().map(SnapshotDir::data) else { continue };
        let margin = MarginWatch::new(data);
        let check = move || {
            if archive.is_closed() {
                Err(io::Error::other("the backup was cancelled"))
            } else {
                margin.check()
            }
        };
        snapshots
            .push((Snapshot::new(data, &copy).update(Baseline::establish(data).as_ref(), &check)?, check));
    }

    let running = || Handle::current().block_on(running(volumes)).map_err(io::Error::other);
    let frozen = running()?;
    let freezers = frozen.iter().map(|(container, (pid, _))| Freezer::of(container, *pid));
    let tasks = frozen.values().filter_map(|(_, task)| *task).collect();
    let freeze = Freeze::start(freezers.collect::<io::Result<_>>()?, tasks)?;
    for (snapshot, check) in snapshots {
        snapshot.update(None, &|| check().and_then(|()| freeze.check_deadline()))?;
    }
    if running()?.iter().any(|(container, process)| frozen.get(container) != Some(process)) {
        return Err(io::Error::other("a container started during the backup; try again"));
    }
    freeze.finish()
}

impl NamedVolume {
    async fn running(&self) -> Result<Running, RuntimeError> {
        let (users, tasks, mut running) =
            (self.get().await?.users, self.runtime.list().await, Running::new());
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
    use mesh_core::time::Timestamp;

    use super::*;
    use crate::volume::VolumeSpec;

    #[tokio::test]
    async fn leftovers_are_removed_but_not_a_snapshot_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["_data", "_snapshot-old", STAGING].map(|name| dir.path().join(name));
        for path in &paths {
            fs::create_dir_all(path.join("files")).unwrap();
        }
        let (mountpoint, in_use) = (paths[0].clone(), SnapshotDir::create(&paths[0]).unwrap());
        let (spec, created_at) = (VolumeSpec::default(), Timestamp::ZERO);
        remove_leftovers(Volume { spec, created_at, mountpoint, users: Vec::new(), stamp: None })
            .await
            .unwrap();
        assert_eq!(paths.map(|path| path.exists()), [true, false, false]);
        assert!(in_use.data().exists());
    }
}
