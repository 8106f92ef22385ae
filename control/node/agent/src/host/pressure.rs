//! Keeps one task from filling the node's disk, and names the owners that use up the disk or the process IDs.
//!
//! Ordinary file systems have no quota for a directory. Like the kubelet's node-pressure eviction, the monitor
//! therefore acts only when the disk is nearly full. Until then, it calls statvfs(2) and measures nothing else.

mod disk;

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_process::limits::Resource;
use mesh_runtime::Runtime;
use mesh_runtime::images::Images;
use mesh_runtime::task::{ExistingTask, RunState, TaskLaunch, default_pids_limit};
use mesh_runtime::volume::{Footprint, Volumes, footprint};
use procfs::{Current, LoadAverage};
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

pub use self::disk::Disk;
use crate::handle::Event;

const WRITABLE_LAYER: Resource = Resource {
    name: "writable-layer",
    finding: "was killed in the last 5 minutes because its writable layer was filling the node's disk: make it write \
              less, or mount a volume for its data",
};
const DISK: Resource = Resource {
    name: "disk",
    finding: "is the largest of its kind on a disk that has less than 10% of its space or inodes free: delete files \
              in it, remove it, move it to another node, or enlarge the disk",
};
const PROCESSES: Resource = Resource {
    name: "processes",
    finding: "is at the default limit of processes and threads, which is half of the node's: check it for a leak, or \
              set --limit-pids",
};

/// Interval at which the free space is read.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the owners for `meshctl doctor` are updated.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a nearly full disk is measured again if its free space does not shrink.
const MEASURE_INTERVAL: Duration = Duration::from_mins(2);
/// Maximum time to wait for the deletion of an evicted layer. No other task is evicted meanwhile.
const DELETION_TIMEOUT: Duration = Duration::from_secs(30);

/// The monitor of one node's disk and process IDs.
pub struct PressureMonitor {
    pub runtime: Arc<dyn Runtime>,
    /// The image store, whose file system also holds the writable layers.
    pub images: Arc<dyn Images>,
    pub volumes: Arc<dyn Volumes>,
    /// Sender for the agent's event queue.
    pub events: UnboundedSender<Event>,
}

impl PressureMonitor {
    /// Monitors the node. Never returns.
    pub async fn run(self) {
        let directory = loop {
            match self.images.directory().await {
                Ok(directory) => break directory,
                Err(error) => tracing::debug!(%error, "cannot find the disk of the writable layers"),
            }
            sleep(REPORT_INTERVAL).await;
        };
        // Measuring a large volume can take minutes, and must not delay an eviction.
        tokio::join!(
            self.keep_evicting(&directory),
            self.keep_reporting(&directory),
            self.watch_processes()
        );
    }

    async fn keep_evicting(&self, directory: &Path) {
        // `first` is the first measurement since the disk became nearly full.
        let (mut measured, mut first) = (None::<(Instant, Disk)>, None::<(Disk, HashMap<_, _>)>);
        loop {
            sleep(CHECK_INTERVAL).await;
            let Some(disk) = nearly_full(directory).await else {
                (measured, first) = (None, None);
                continue;
            };
            if measured.is_some_and(|(at, then)| at.elapsed() < MEASURE_INTERVAL && !disk.has_shrunk(then)) {
                continue;
            }
            let mut layers = self.layers(directory).await;
            let sizes = || {
                layers
                    .iter()
                    .map(|(task, layer)| (task.launch.id, *layer))
                    .collect()
            };
            let (then, sizes) = first.get_or_insert_with(|| (disk, sizes()));
            layers.retain(|(task, layer)| {
                let before = sizes.get(&task.launch.id).copied().unwrap_or_default();
                matches!(task.state, RunState::Running { .. }) && disk.is_filled_by(*layer, *then, before)
            });
            measured = Some((Instant::now(), disk));
            // Read the free space again, because it may have been freed during the measurement.
            let Some(disk) = nearly_full(directory).await else {
                continue;
            };
            if let Some((task, layer)) = disk.over_share(layers) {
                let path = self.runtime.writable_layer(&task.launch.id).await;
                self.evict(&task.launch, layer).await;
                (measured, first) = (None, None);
                let _elapsed = timeout(DELETION_TIMEOUT, deleted(path.unwrap_or_default())).await;
            }
        }
    }

    /// Kills a task. The agent then reports the failure and removes the task with its layer. A standalone container is
    /// unknown to the agent, so it keeps its layer until the user removes it.
    async fn evict(&self, launch: &TaskLaunch, Footprint { bytes, inodes }: Footprint) {
        let error = format!(
            "evicted: the node's disk is nearly full, and the task's writable layer held {} MB in {inodes} files; \
             write less, or mount a volume for the data",
            bytes / 1_000_000
        );
        // Ignore a send error, which means that the agent has stopped.
        let _ = self.events.send(Event::Evicted {
            task: launch.id,
            error,
        });
        match self.runtime.signal(&launch.id, nix::libc::SIGKILL).await {
            Ok(()) => {
                tracing::warn!(
                    task = launch.name,
                    bytes,
                    inodes,
                    "evicted a task that was filling the disk"
                );
                WRITABLE_LAYER.reached(owner(launch));
            }
            Err(error) => {
                tracing::warn!(task = launch.name, %error, "cannot evict a task that fills the disk");
            }
        }
    }

    /// Names the largest volume and the largest writable layer while the disk is nearly full.
    async fn keep_reporting(&self, directory: &Path) {
        let mut measured: Option<Instant> = None;
        loop {
            sleep(REPORT_INTERVAL).await;
            let Some(disk) = nearly_full(directory).await else {
                if measured.take().is_some() {
                    DISK.set_owners(None::<String>);
                }
                continue;
            };
            if measured.is_some_and(|at| at.elapsed() < MEASURE_INTERVAL) {
                continue;
            }
            let volumes = self.volumes.list().await.unwrap_or_default();
            let volumes = volumes.into_iter().filter(|volume| volume.spec.is_plain());
            let volumes = volumes
                .map(|volume| (volume.spec.name, volume.mountpoint))
                .collect();
            let volume = disk
                .largest(measure(directory, volumes).await)
                .map(|name| format!("volume {name}"));
            let layer = disk.largest(self.layers(directory).await);
            let layer = layer.map(|task| format!("the writable layer of {}", owner(&task.launch)));
            DISK.set_owners(volume.into_iter().chain(layer));
            measured = Some(Instant::now());
        }
    }

    /// Names the tasks that are within a tenth of the default process limit. Reads their cgroups only if the node has
    /// that many threads.
    async fn watch_processes(&self) {
        loop {
            sleep(REPORT_INTERVAL).await;
            let threshold = default_pids_limit().map(|limit| limit - limit / 10);
            let Some(threshold) = threshold.filter(|threshold| thread_count() >= Some(*threshold)) else {
                continue;
            };
            for ExistingTask { launch, .. } in self.runtime.list().await {
                if launch.resources.pids_limit == 0
                    && self
                        .runtime
                        .usage(&launch.id)
                        .await
                        .is_ok_and(|usage| usage.pids.current >= threshold)
                {
                    PROCESSES.reached(owner(&launch));
                }
            }
        }
    }

    async fn layers(&self, directory: &Path) -> Vec<(ExistingTask, Footprint)> {
        let mut layers = Vec::new();
        for task in self.runtime.list().await {
            let layer = self.runtime.writable_layer(&task.launch.id).await;
            layers.extend(layer.map(|layer| (task, layer)));
        }
        measure(directory, layers).await
    }
}

fn owner(launch: &TaskLaunch) -> String {
    format!(
        "{} {}",
        if launch.standalone.is_some() {
            "container"
        } else {
            "task"
        },
        launch.name
    )
}

/// Waits until `path` no longer exists.
async fn deleted(path: PathBuf) {
    while tokio::fs::try_exists(&path).await.unwrap_or(false) {
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the number of threads on the node.
fn thread_count() -> Option<u64> {
    LoadAverage::current().ok().map(|load| load.max.into())
}

/// Returns the usage of the file system of `directory`, if that file system is nearly full.
async fn nearly_full(directory: &Path) -> Option<Disk> {
    let directory = directory.to_owned();
    spawn_blocking(move || Disk::of(&directory))
        .await
        .ok()?
        .ok()
        .filter(Disk::is_nearly_full)
}

/// Measures those `trees` that are on the file system of `directory`.
async fn measure<T: Send + 'static>(directory: &Path, trees: Vec<(T, PathBuf)>) -> Vec<(T, Footprint)> {
    let directory = directory.to_owned();
    let measure = move || {
        let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
        let local = trees
            .into_iter()
            .filter(|(_, tree)| device(tree) == device(&directory));
        local.map(|(owner, tree)| (owner, footprint(&tree))).collect()
    };
    spawn_blocking(measure).await.unwrap_or_default()
}
