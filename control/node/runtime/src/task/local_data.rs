//! Finds the mounts of a task whose files no other node has, and that mesh cannot move.

use std::path::{Path, PathBuf};

use mesh_model::data::Backing;
use mesh_model::object::{Finding, LocalData};
use mesh_model::spec::{Mount, MountSource};

use super::TaskLaunch;
use crate::error::RuntimeError;
use crate::volume::VolumeSpec;
use crate::volume::places::{inspect_all, is_local_directory};

impl TaskLaunch {
    /// Classifies the task's mounts. `existing` has the definitions of its named volumes, whose options outrank those in
    /// the spec. Call it after the sources of the bind mounts have been created. Blocking.
    ///
    /// Fails if a service's mount names another directory or disk than its volume has. The managers would pin and save
    /// the wrong place.
    pub(crate) fn local_data(
        &self,
        has_anonymous_volumes: bool,
        existing: &[VolumeSpec],
    ) -> Result<LocalData, RuntimeError> {
        for source in self
            .options
            .mounts
            .iter()
            .map(|it| &it.source)
            .filter(|_| self.volume_creator.is_some())
        {
            if let Some(wanted @ (Backing::Directory(_) | Backing::Device)) = source.backing()
                && let Some(volume) = existing.iter().find(|it| source.volume_name() == Some(&it.name))
                && volume.backing() != wanted
            {
                let reason = "it exists on this node with other driver options; change them back, or give the volume \
                    another name";
                return Err(RuntimeError::VolumeTransfer {
                    name: volume.name.clone(),
                    reason: reason.to_owned(),
                });
            }
        }
        let is_local = |mount: &Mount| {
            let volume = existing
                .iter()
                .find(|it| mount.source.volume_name() == Some(&it.name));
            match (
                &mount.source,
                volume.map(VolumeSpec::backing).or(mount.source.backing()),
            ) {
                (MountSource::Bind { path, .. }, _) => is_local_directory(Path::new(path)),
                (_, Some(Backing::Directory(path))) => is_local_directory(Path::new(path)),
                (_, backing) => backing == Some(Backing::Device),
            }
        };
        Ok(LocalData {
            directories: self.writable_bits(is_local),
            has_anonymous_volumes,
        })
    }

    /// Adds the volumes whose options name a local disk to `data`. A record of release 0.4.0 has only the bind mounts.
    /// Blocks for at most a second.
    pub(crate) fn complete(&self, data: &mut LocalData) {
        let path = |mount: &Mount| match mount.source.backing()? {
            Backing::Directory(path) => Some(PathBuf::from(path)),
            _ => None,
        };
        let found = inspect_all(self.options.mounts.iter().filter_map(path));
        data.directories |= self.writable_bits(|mount| {
            let finding = path(mount).and_then(|path| found.get(&path));
            matches!(finding, Some(Finding::Empty | Finding::Contents))
                || mount.source.backing() == Some(Backing::Device)
        });
    }

    /// Returns the bits of the writable mounts of a service's task that pass `test`.
    fn writable_bits(&self, test: impl Fn(&Mount) -> bool) -> u64 {
        let mounts = self
            .options
            .mounts
            .iter()
            .enumerate()
            .filter(|_| self.volume_creator.is_some());
        let passing = mounts.filter(|(_, mount)| !mount.read_only && test(mount));
        passing.fold(0, |bits, (index, _)| bits | LocalData::bit(index))
    }
}
