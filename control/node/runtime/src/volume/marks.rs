//! Marks the copies of a volume from which no task may start.
//!
//! The Docker Engine can neither rename a volume nor change its labels. Each mark is therefore a file
//! `stale-volumes/NAME` in the runtime's data directory.

use std::path::{Path, PathBuf};

use mesh_core::spec::{Labels, MountSource};
use serde::{Deserialize, Serialize};

use crate::error::RuntimeError;
use crate::files::{create_private_dir, remove_file};
use crate::state_file::{read, write_durable};
use crate::task::TaskLaunch;

/// Internal label that marks a volume from which no task may start. The value is `moving` during a move, and `stale`
/// for a copy that a move has left behind.
pub const STALE_LABEL: &str = "mesh.stale";

/// The origin of a stale copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mark {
    /// The ID of the volume set that the copy belongs to. Only a move of that set may overwrite the copy.
    pub set: String,
    /// The move that is still using the copy (`VolumeMove::started`). Such a copy may be the only complete one.
    pub attempt: Option<u64>,
}

/// The marks of one runtime's volumes. All methods block.
#[derive(Debug, Clone)]
pub struct Marks(PathBuf);

impl Marks {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("stale-volumes"))
    }

    /// Returns the file of a mark. The extension keeps temporary files apart from other volumes' marks.
    fn file(&self, name: &str) -> PathBuf {
        self.0.join(format!("{}.json", name.replace('/', "%")))
    }

    /// Returns the mark of a volume. An unreadable mark counts as an unfinished move of an unknown set.
    pub(super) fn get(&self, name: &str) -> Option<Mark> {
        let file = Some(self.file(name)).filter(|file| file.exists())?;
        read(&file).unwrap_or_else(|error| {
            tracing::error!(
                "{error}; no task can use this copy of volume {name}. If no other node has the current data, run \
                 `meshctl volume backup --node NODE {name} FILE` and \
                 `meshctl volume restore --node NODE --force {name} FILE` on a manager. Otherwise, run \
                 `meshctl volume rm {name}` on this node"
            );
            Some(Mark { attempt: Some(0), ..Mark::default() })
        })
    }

    pub(super) fn set(&self, name: &str, mark: &Mark) -> Result<(), RuntimeError> {
        create_private_dir(&self.0)?;
        write_durable(&self.file(name), mark)
    }

    /// Durably removes the mark of a volume, if it has one.
    pub(crate) fn clear(&self, name: &str) -> Result<(), RuntimeError> {
        if self.get(name).is_none() {
            return Ok(());
        }
        remove_file(&self.file(name))?;
        std::fs::File::open(&self.0).and_then(|dir| dir.sync_all()).map_err(RuntimeError::io("sync", &self.0))
    }

    /// Returns a volume's `labels`, with [`STALE_LABEL`] exactly if the volume is marked.
    pub(crate) fn label(&self, name: &str, mut labels: Labels) -> Labels {
        labels.remove(STALE_LABEL);
        let state = self.get(name).map(|mark| if mark.attempt.is_some() { "moving" } else { "stale" });
        labels.extend(state.map(|state| (STALE_LABEL.to_owned(), state.to_owned())));
        labels
    }

    /// Fails if the task mounts a marked volume.
    pub(crate) fn check(&self, launch: &TaskLaunch) -> Result<(), RuntimeError> {
        let mut names = launch.options.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Volume { name, .. } => name.as_ref(),
            _ => None,
        });
        let stale = names.find(|name| self.get(name).is_some());
        stale.map_or(Ok(()), |name| Err(RuntimeError::StaleVolume { name: name.clone() }))
    }
}
