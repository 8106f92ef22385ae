//! Backs up a volume. If containers are using the volume, the archive is made from a crash-consistent snapshot.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use mesh_archive::volume::{Baseline, Snapshot, write_tar};
use mesh_core::id::TaskId;
use tokio::runtime::Handle;

use super::NamedVolume;
use super::space::Space;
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

impl NamedVolume {
    /// Writes the contents of `volume` as a tar archive.
    ///
    /// Fails if containers use the volume and the disk has no space for a snapshot, or if their freeze times out.
    pub async fn backup(self, volume: Volume, mut archive: Sender) -> Result<(), RuntimeError> {
        let is_used = !self.running().await?.is_empty();
        let lock = Self::lock(&volume).await?;
        self.run(move |this| {
            let mut top = volume.mountpoint;
            remove_abandoned_snapshots(&top);
            let snapshot = is_used.then(|| SnapshotDir::create(&top)).transpose()?;
            drop(lock);
            if let Some(snapshot) = &snapshot {
                let source = std::mem::replace(&mut top, snapshot.path.join("data"));
                this.take_snapshot(&source, &top, &archive).map_err(this.failed())?;
            }
            // `write_tar` fails if a task starts meanwhile and changes a volume that was unused.
            write_tar(&top, &mut archive).map_err(this.failed())?;
            drop(snapshot);
            archive.finish().map_err(this.failed())
        })
        .await
    }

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

    /// Copies `source` to `copy`, freezes the volume's containers, and copies the changes. Stops if the receiver of
    /// `archive` is dropped. Blocking.
    fn take_snapshot(&self, source: &Path, copy: &Path, archive: &Sender) -> io::Result<()> {
        if let Some(shortage) = Space::of(copy)?.shortage(disk_usage(source), true) {
            return Err(io::Error::other(format!(
                "there is no space for a snapshot: {shortage}; free some space, or stop the volume's tasks first"
            )));
        }
        let check_client =
            || if archive.is_closed() { Err(io::Error::other("the backup was cancelled")) } else { Ok(()) };
        let snapshot =
            Snapshot::new(source, copy).update(Baseline::establish(source).as_ref(), &check_client)?;

        let running = || Handle::current().block_on(self.running()).map_err(io::Error::other);
        let frozen = running()?;
        let freezers = frozen.iter().map(|(container, (pid, _))| Freezer::of(container, *pid));
        let tasks = frozen.values().filter_map(|(_, task)| *task).collect();
        let freeze = Freeze::start(freezers.collect::<io::Result<_>>()?, tasks)?;
        snapshot.update(None, &|| check_client().and_then(|()| freeze.check_deadline()))?;
        if running()?.iter().any(|(container, process)| frozen.get(container) != Some(process)) {
            return Err(io::Error::other("a container started during the backup; try again"));
        }
        freeze.finish()
    }
}
