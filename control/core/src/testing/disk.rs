//! A model of the volumes on one node's disk. `mesh_runtime::volume` is the real counterpart.

use std::collections::BTreeMap;

use crate::id::TaskId;
use crate::object::{CopyState, Stamp, StampAction, StampError, Task, Volume, VolumeCopy, VolumeReport};
use crate::store::StampOrder;

/// The volumes of a simulated node.
#[derive(Debug, Clone, Default)]
pub struct Disk {
    pub copies: BTreeMap<String, DiskCopy>,
    /// The tasks that have started, each with the name of a volume and the data that the task found in it.
    pub starts: Vec<(TaskId, String, u64)>,
}

/// A simulated copy of a volume.
#[derive(Debug, Clone, Copy)]
pub struct DiskCopy {
    pub copy: VolumeCopy,
    /// The number of the last write to the copy, or 0 if the copy is empty.
    pub data: u64,
    /// The attempt of the move that has marked the copy.
    attempt: Option<u64>,
}

impl Disk {
    pub fn report(&self) -> VolumeReport {
        let copies = self.copies.iter().map(|(name, found)| (name.clone(), found.copy)).collect();
        VolumeReport { copies, is_outdated: false }
    }

    /// Returns the copy of the volume `name`, unless it is missing or has been removed.
    pub fn get(&mut self, name: &str) -> Option<&mut DiskCopy> {
        self.copies.get_mut(name).filter(|found| found.copy.state != CopyState::Removed)
    }

    /// Returns the copy of the volume `name`, and creates an empty one if there is none.
    pub fn get_or_create(&mut self, name: &str) -> &mut DiskCopy {
        if self.get(name).is_none() {
            self.copies.remove(name);
        }
        let copy = VolumeCopy::new(CopyState::Current, None);
        self.copies.entry(name.to_owned()).or_insert(DiskCopy { copy, data: 0, attempt: None })
    }

    /// Removes a copy as `volume rm` does.
    pub fn remove(&mut self, name: &str) {
        match self.get(name) {
            Some(found) if found.copy.state == CopyState::Current && found.copy.stamp.is_some() => {
                (found.copy.state, found.data) = (CopyState::Removed, 0);
            }
            Some(_) => drop(self.copies.remove(name)),
            None => {}
        }
    }

    /// Returns whether `task` can start on this disk's copies, and records the start if it can.
    pub(super) fn start(&mut self, task: &Task) -> bool {
        let names = || task.volumes.iter().filter(|name| Volume::is_valid_name(name));
        let is_usable = names().all(|name| match (task.stamps.get(name), self.get(name)) {
            (Some(stamp), found) => found.is_some_and(|found| stamp.admits(&found.copy)),
            (None, found) => {
                found.is_none_or(|found| !matches!(found.copy.state, CopyState::Moving | CopyState::Stale))
            }
        });
        for name in names().filter(|_| is_usable) {
            let data = self.get_or_create(name).data;
            self.starts.push((task.id, name.clone(), data));
        }
        is_usable
    }

    pub(super) fn stamp(&mut self, order: &StampOrder) -> Result<(), StampError> {
        if order.action.is_due(order.stamp, self.copies.get(&order.name).map(|found| &found.copy))? {
            let found = self.get_or_create(&order.name);
            found.attempt = None;
            if order.action == StampAction::Supersede {
                found.copy.state = CopyState::Stale;
            } else {
                (found.copy.state, found.copy.stamp) = (CopyState::Current, Some(order.stamp));
            }
        }
        Ok(())
    }

    /// Returns the data that the move `attempt` copies from this disk, or `None` if the copy is not current.
    pub(super) fn send(
        &mut self,
        name: &str,
        stamp: Option<Stamp>,
        attempt: u64,
        is_final: bool,
    ) -> Option<u64> {
        let found = if stamp.is_some() { self.get(name)? } else { self.get_or_create(name) };
        let is_current = found.copy.state == CopyState::Current || found.attempt == Some(attempt);
        if !is_current || stamp.is_some_and(|stamp| !stamp.is_reached_by(&found.copy)) {
            return None;
        }
        if is_final {
            (found.copy.state, found.attempt) = (CopyState::Moving, Some(attempt));
        }
        Some(found.data)
    }

    /// Stores the `data` of the move `attempt`. Returns `None` if a different volume is in the way.
    pub(super) fn receive(
        &mut self,
        name: &str,
        stamp: Option<Stamp>,
        attempt: u64,
        data: u64,
    ) -> Option<()> {
        if self.get(name).is_some_and(|found| !found.copy.may_be_overwritten(stamp)) {
            return None;
        }
        let stamp = stamp.map(|stamp| Stamp { generation: 0, ..stamp });
        let copy = VolumeCopy::new(CopyState::Moving, stamp);
        self.copies.insert(name.to_owned(), DiskCopy { copy, data, attempt: Some(attempt) });
        Some(())
    }

    /// Ends the move `attempt`. `stamp` is the stamp of the current copy.
    pub(super) fn finish(&mut self, name: &str, stamp: Option<Stamp>, attempt: u64, is_current: bool) {
        let Some(found) = self.get(name).filter(|found| found.attempt == Some(attempt)) else { return };
        found.attempt = None;
        found.copy.state = if is_current { CopyState::Current } else { CopyState::Stale };
        found.copy.stamp = if is_current { stamp } else { found.copy.stamp };
    }
}
