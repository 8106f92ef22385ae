//! The names of anonymous volumes, and the tasks that mount them.

use std::path::Path;

use sha2::{Digest, Sha256};

use crate::id::TaskId;
use crate::object::{AnonymousVolumes, KeptVolumes, Service, Task};
use crate::spec::{MountSource, ServiceMode, ServiceSpec};
use crate::template;

/// Returns the name of the anonymous volume that the task `creator` has created at the path `target`.
pub fn anonymous_name(creator: TaskId, target: &str) -> String {
    let digest = Sha256::digest(format!("{creator}{target}"));
    digest
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect::<Vec<_>>()
        .concat()
}

impl KeptVolumes {
    /// Returns the name and the target of each volume.
    pub fn volumes(&self) -> impl Iterator<Item = (String, &str)> {
        self.targets
            .iter()
            .map(|target| (anonymous_name(self.creator, target), target.as_str()))
    }
}

impl ServiceSpec {
    /// Returns whether the anonymous volumes count as data. Otherwise, they are disposable or have Swarm's meaning.
    pub fn values_anonymous_volumes(&self) -> bool {
        let labels = self.labels.parsed();
        labels.reuse_anonymous_volumes
            && !labels.move_without_data
            && matches!(self.mode, ServiceMode::Replicated { .. })
    }
}

impl Service {
    /// Returns the names of the volumes that all tasks mount, and of the kept anonymous volumes.
    pub fn volume_names(&self) -> impl Iterator<Item = String> {
        let kept = self
            .kept_volumes
            .iter()
            .flat_map(KeptVolumes::volumes)
            .map(|(name, _)| name);
        self.common_volumes()
            .into_iter()
            .map(|(name, _)| name)
            .chain(kept)
    }

    /// Returns the value for [`Task::volumes`]: the spec's named volumes, and then the kept ones that no other mount has
    /// displaced.
    pub fn volumes_for(&self, task: &Task) -> Vec<String> {
        let is_displaced = |target: &str| {
            task.spec.container.options.mounts.iter().any(|mount| {
                Path::new(&mount.target) == Path::new(target)
                    && !matches!(mount.source, MountSource::Volume { name: None, .. })
            })
        };
        let kept = self
            .kept_volumes
            .iter()
            .filter(|_| task.slot == 1)
            .flat_map(KeptVolumes::volumes);
        let kept = kept
            .filter(|(_, target)| !is_displaced(target))
            .map(|(name, _)| name);
        template::volume_names(task).into_iter().chain(kept).collect()
    }

    /// Returns whether a task has written to the service's kept volumes, so that two tasks must not overlap.
    pub fn has_anonymous_data(&self) -> bool {
        self.kept_volumes.as_ref().is_some_and(|kept| kept.is_written)
    }
}

impl Task {
    /// Returns the anonymous volumes for the task that replaces this one. A task that never started passes on what it
    /// has inherited.
    pub fn bequest(&self) -> Option<AnonymousVolumes> {
        let node = self.node.filter(|_| self.local_data().has_anonymous_volumes);
        let own = node.map(|node| AnonymousVolumes {
            node,
            creator: self.anonymous_volume_creator(),
        });
        own.or(self.inherited)
    }
}
