//! The anonymous volumes of services' tasks, which outlive their containers.
//!
//! Each is an ordinary volume of the node. Its name derives from the task that created it and from its mount target, so
//! a task inherits volumes by using the same creator. Its labels tell [`Pruner`] which replica it belongs to.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, Instant};

use mesh_model::data::anonymous_name;
use mesh_model::id::ServiceId;
use mesh_model::object::CopyState;
use mesh_model::spec::{Labels, Mount, MountSource};
use mesh_model::time::Timestamp;

use super::{Volume, Volumes, disk_usage};
use crate::blocking::blocking;
use crate::error::RuntimeError;
use crate::native::mounts::{IMAGE_VOLUMES_MAX, is_system_path};
use crate::task::TaskLaunch;

const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";
const SERVICE_LABEL: &str = "com.docker.swarm.service.id";
const TASK_LABEL: &str = "com.docker.swarm.task.name";
const TARGET_LABEL: &str = "com.docker.swarm.task.mount";
/// The label with the volume's creation [`Timestamp`]. Docker reports whole seconds, which cannot order a crash loop.
const CREATED_LABEL: &str = "com.docker.swarm.task.created";

/// Time for which the volumes of an unknown service are kept. A restored cluster backup lacks the newer services, and
/// their data must not be deleted before a user notices.
const ORPHAN_LIFETIME: Duration = Duration::from_hours(24);
/// The same time for a volume that its service has kept, because a rollback brings a removed stack back for that long.
const KEPT_ORPHAN_LIFETIME: Duration = Duration::from_hours(7 * 24);

impl TaskLaunch {
    /// Returns the launch with a named volume in place of each anonymous one, including those at `image_volumes`.
    /// Returns `None` if it has none, or if they are removed with the container.
    pub(crate) fn with_lasting_volumes(&self, image_volumes: &[String], now: Timestamp) -> Option<Self> {
        let creator = self.volume_creator.filter(|_| !self.is_one_off())?;
        let mut launch = self.clone();
        // The runtimes decide what to do with the remaining paths.
        let is_ordinary = |path: &Path| {
            let is_plain = path.components().all(|part| part != Component::ParentDir);
            path.is_absolute() && is_plain && !is_system_path(path)
        };
        for target in image_volumes.iter().take(IMAGE_VOLUMES_MAX) {
            if is_ordinary(Path::new(target)) && !launch.has_mount(target) {
                let source = MountSource::Volume {
                    name: None,
                    driver: String::new(),
                    driver_options: BTreeMap::new(),
                    labels: Labels::new().into(),
                    no_copy: false,
                    subpath: None,
                };
                launch.options.mounts.push(Mount {
                    target: target.clone(),
                    read_only: false,
                    source,
                });
            }
        }
        let mut own = self.container_labels();
        own.retain(|key, _| key == SERVICE_LABEL || key == TASK_LABEL);
        own.insert(CREATED_LABEL.to_owned(), now.0.to_string());
        for mount in &mut launch.options.mounts {
            // A tmpfs has no data to keep.
            if let MountSource::Volume {
                name: name @ None,
                labels,
                driver_options,
                ..
            } = &mut mount.source
                && driver_options.get("type").is_none_or(|kind| kind != "tmpfs")
            {
                let target = Path::new(&mount.target)
                    .components()
                    .collect::<PathBuf>()
                    .display()
                    .to_string();
                *name = Some(anonymous_name(creator, &target));
                labels.extend(own.clone());
                labels.extend([
                    (ANONYMOUS_LABEL.to_owned(), String::new()),
                    (TARGET_LABEL.to_owned(), target),
                ]);
            }
        }
        (launch.options.mounts != self.options.mounts).then_some(launch)
    }
}

impl Volume {
    /// Returns the service, the replica's name and the mount target, if this is the anonymous volume of a task.
    fn replica(&self) -> Option<(ServiceId, &str, &str)> {
        let label = |key| self.spec.labels.get(key);
        let (replica, _) = label(TASK_LABEL)?.rsplit_once('.')?;
        let target = label(ANONYMOUS_LABEL).and(label(TARGET_LABEL))?;
        Some((label(SERVICE_LABEL)?.parse().ok()?, replica, target))
    }

    /// Returns the mount target of an anonymous volume that a service may keep. That is one of a first replica, while it
    /// is in use or has a stamp.
    pub(super) fn keepable_target(&self) -> Option<&str> {
        let (_, replica, target) = self.replica()?;
        let is_wanted = self.stamp.is_some() || !self.users.is_empty();
        let is_first = replica.rsplit('.').next() == Some("1");
        (is_first && is_wanted && self.spec.is_plain()).then_some(target)
    }

    /// Returns whether this is an anonymous volume that `launch` has not inherited.
    pub(crate) fn was_created_for(&self, launch: &TaskLaunch) -> bool {
        self.replica().is_some() && self.spec.labels.get(TASK_LABEL) == Some(&launch.name)
    }

    /// Returns whether this is the current copy of a volume that the managers have stamped.
    pub fn is_kept(&self) -> bool {
        self.stamp.is_some() && self.copy().state != CopyState::Stale
    }
}

/// Removes the anonymous volumes whose tasks have left their replica's history.
#[derive(Debug, Default)]
pub struct Pruner {
    /// The sizes of the unused volumes that have been measured, in bytes.
    sizes: HashMap<String, u64>,
    /// The time since which each service with volumes has been unknown.
    orphans: HashMap<ServiceId, Instant>,
}

/// The anonymous volumes of a node, newest first, by service, replica and mount target.
#[derive(Debug)]
pub struct Histories(BTreeMap<(ServiceId, String, String), Vec<Volume>>);

impl Histories {
    /// Selects the anonymous volumes of tasks from `volumes`. Returns `None` if all of them are in use.
    pub fn of(volumes: Vec<Volume>) -> Option<Self> {
        let key = |volume: &Volume| {
            let (service, replica, target) = volume.replica()?;
            Some((service, replica.to_owned(), target.to_owned()))
        };
        let mut histories = BTreeMap::<_, Vec<_>>::new();
        for (key, volume) in volumes
            .into_iter()
            .filter_map(|volume| Some((key(&volume)?, volume)))
        {
            histories.entry(key).or_default().push(volume);
        }
        for history in histories.values_mut() {
            history.sort_by_key(|volume| {
                let precise = volume
                    .spec
                    .labels
                    .get(CREATED_LABEL)
                    .and_then(|it| it.parse().ok());
                Reverse(precise.map_or(volume.created_at, Timestamp))
            });
        }
        histories
            .values()
            .flatten()
            .any(|volume| volume.users.is_empty())
            .then_some(Self(histories))
    }
}

impl Pruner {
    /// Removes the unused volumes of long-removed services, and those that exceed a history of `limit` tasks. A volume that
    /// cannot be removed is logged and left for the next call.
    pub async fn prune(
        &mut self,
        volumes: &dyn Volumes,
        histories: Histories,
        limit: usize,
        exists: impl Fn(ServiceId) -> bool,
    ) -> Result<(), RuntimeError> {
        let (known, limit) = (std::mem::take(&mut self.sizes), limit.max(1));
        let orphans = std::mem::take(&mut self.orphans);
        for ((service, ..), history) in histories.0 {
            let since =
                (!exists(service)).then(|| orphans.get(&service).copied().unwrap_or_else(Instant::now));
            self.orphans.extend(since.map(|since| (service, since)));
            let mut expired: Vec<_> = (0..history.len()).collect();
            let lifetime = if history.iter().any(Volume::is_kept) {
                KEPT_ORPHAN_LIFETIME
            } else {
                ORPHAN_LIFETIME
            };
            if since.is_none_or(|since| since.elapsed() < lifetime) {
                let mut sizes = Vec::new();
                for volume in history.iter().filter(|_| history.len() > limit) {
                    sizes.push(self.size(volume, &known).await?);
                }
                expired = surplus(&sizes, limit);
                expired.retain(|index| !history[*index].is_kept());
            }
            for volume in expired
                .into_iter()
                .map(|index| &history[index])
                .filter(|it| it.users.is_empty())
            {
                if let Err(error) = volumes.remove(&volume.spec.name).await {
                    tracing::warn!(volume = volume.spec.name, %error, "cannot remove an old anonymous volume");
                }
            }
        }
        Ok(())
    }

    /// Returns the size of a volume, or 0 if it is in use and its size can still change.
    async fn size(&mut self, volume: &Volume, known: &HashMap<String, u64>) -> Result<u64, RuntimeError> {
        let (name, dir) = (&volume.spec.name, volume.mountpoint.clone());
        let size = match known.get(name) {
            _ if !volume.users.is_empty() => return Ok(0),
            Some(size) => *size,
            None => blocking(move || Ok(disk_usage(&dir))).await?,
        };
        self.sizes.insert(name.clone(), size);
        Ok(size)
    }
}

/// Returns the indexes of the volumes to remove, given their `sizes` from the newest to the oldest.
///
/// The newest `limit` volumes stay. An older volume stays if it is larger than all newer ones, because the volumes of a
/// crash loop must not displace the one with the data. At most `limit` volumes stay for that reason.
fn surplus(sizes: &[u64], limit: usize) -> Vec<usize> {
    let is_largest = |index: &usize| sizes[..*index].iter().all(|newer| *newer < sizes[*index]);
    let kept: Vec<_> = (limit..sizes.len())
        .rev()
        .filter(is_largest)
        .take(limit)
        .collect();
    (limit..sizes.len())
        .filter(|index| !kept.contains(index))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::surplus;

    #[test]
    fn crash_loop_does_not_displace_volume_with_data() {
        assert_eq!(surplus(&[0, 4, 4, 8, 4, 900, 4], 2), [2, 4, 6]);
        assert_eq!(surplus(&[0, 900, 800, 700], 2), [2, 3]);
        assert_eq!(surplus(&[1, 2, 3, 4], 1), [1, 2]);
    }
}
