//! Persists the agent's state, so that a restarted daemon keeps serving without a manager, never starts a task twice,
//! and preserves each task's addresses.
//!
//! The state consists of a base file and an optional increment file, each of which is replaced atomically. Most writes
//! replace only the increment, whose size does not depend on the size of the cluster.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_identity::files::{FileError, write_private};
use mesh_model::assignment::{AssignmentChanges, AssignmentDigest, AssignmentSet, HeldTask};
use mesh_model::id::TaskId;
use mesh_model::object::{Task, TaskStatus};
use mesh_model::time::Timestamp;
use mesh_process::quarantine::move_aside;
use minicbor::{Decode, Encode};
use sha2::{Digest, Sha256};
use tokio::sync::Mutex;

use crate::network::facts::Holds;
use crate::tasks::state_machine::Interruption;

/// Magic bytes at the start of a state file.
const MAGIC: &[u8; 8] = b"meshv09\n";

/// Length in bytes of the SHA-256 checksum that follows the magic bytes.
const DIGEST: usize = 32;

/// Maximum number of entries in the increment file, which records the changes since the last full write of the state.
/// With more changes, the full state is written instead. An entry is a service, a service name, an endpoint or the
/// address of an ended task.
const INCREMENT_MAX: usize = 128;

/// The agent's persistent state.
#[derive(Debug, Clone, Default, PartialEq, Encode, Decode)]
pub struct SavedState {
    /// The latest assignments, without the data of secrets and configs.
    #[n(0)]
    pub set: AssignmentSet,
    /// Raft log index of the assignments, or 0 if none have been received.
    #[n(1)]
    pub version: u64,
    /// All tasks that the agent tracks, including those that are no longer assigned.
    #[n(2)]
    pub tasks: BTreeMap<TaskId, SavedTask>,
    /// Address that was last allocated to a task as the source of its DNS queries. The next allocation continues after
    /// this address.
    #[n(3)]
    pub last_dns_client: Option<Ipv4Addr>,
    #[cbor(n(4), skip_if = "mesh_encoding::is_default")]
    pub holds: Holds,
}

impl SavedState {
    /// Records that a host shutdown has stopped `task` while the agent was not running. When the agent restarts, it
    /// reports the task as shut down instead of failed. Does nothing if the task is unknown or has already ended.
    pub fn record_host_shutdown(&mut self, task: TaskId, exit_code: Option<i32>, now: Timestamp) {
        let status = self.tasks.get_mut(&task).map(|task| &mut task.status);
        let Some(status) = status.filter(|status| !status.state.is_final()) else {
            return;
        };
        let report = Interruption::HostShutdown.report(false);
        status.state = report.state;
        status.timestamp = now;
        report.message.clone_into(&mut status.message);
        status.err = report.err;
        status.cause = report.cause;
        if let Some(container) = &mut status.container {
            (container.pid, container.exit_code) = (0, exit_code);
        }
    }

    /// Returns the tasks that the node had been assigned.
    pub fn held_tasks(&self) -> Vec<HeldTask> {
        let status = |task: &Task| self.tasks.get(&task.id).map(|saved| &saved.status);
        self.set
            .tasks
            .values()
            .map(|task| HeldTask::new(task, status(task).unwrap_or(&task.status)))
            .collect()
    }

    /// Returns the version and digest of the saved assignments, or `None` if there are none.
    pub fn digest(&self) -> Option<AssignmentDigest> {
        (self.version > 0).then(|| AssignmentDigest {
            version: self.version,
            digest: self.set.digest(),
        })
    }
}

/// The persistent state of one task.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct SavedTask {
    /// The task as it was assigned.
    #[n(0)]
    pub task: Task,
    /// The task's latest status.
    #[n(1)]
    pub status: TaskStatus,
    /// Source address of the task's DNS queries.
    #[n(2)]
    pub dns_client: Option<Ipv4Addr>,
    /// Deadline for draining the task's connections, once draining has started.
    #[n(3)]
    pub drains_until: Option<Timestamp>,
    /// The network policy that protects the task after its service has been removed.
    #[cbor(n(4), skip_if = "mesh_encoding::is_default")]
    pub last_policy: Option<mesh_policy::Policy>,
}

impl SavedTask {
    /// Creates the initial state of a task for which nothing has been saved yet.
    pub fn from_task(task: Task) -> Self {
        Self {
            status: task.status.clone(),
            task,
            dns_client: None,
            drains_until: None,
            last_policy: None,
        }
    }
}

/// The contents of the increment file: all changes since the base file was written.
#[derive(Encode, Decode)]
struct Increment {
    /// Header (magic bytes and checksum) of the base file. The base file is the full copy of the state, and this
    /// increment holds the later changes. The increment is ignored if the base file on disk has a different header.
    #[cbor(n(0), with = "minicbor::bytes")]
    base: Vec<u8>,
    #[n(1)]
    changes: AssignmentChanges,
    /// The agent's current state, except for its assignments, which are left empty here. The assignments are stored in
    /// `changes`, as differences from the last complete copy on disk (the base file).
    #[n(2)]
    state: SavedState,
}

/// The contents of the base file: its header (magic bytes and checksum) and its assignments. The agent saves its state
/// in a base file, and records later changes in an optional second file.
type Base = (Vec<u8>, AssignmentSet);

/// The files that store a [`SavedState`].
#[derive(Debug, Clone)]
pub struct SavedStateFile {
    path: PathBuf,
    /// Header and assignments of the base file, which holds a full copy of the agent's state. `None` until this process
    /// has written that file.
    base: Arc<Mutex<Option<Base>>>,
}

impl SavedStateFile {
    /// Creates a handle for the agent's saved state, without accessing the disk. `path` names the base file, which
    /// holds a full copy of the state.
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            base: Arc::default(),
        }
    }

    /// Reads the saved state. Returns an empty state if the file is missing.
    ///
    /// Fails if a file is unreadable or corrupt.
    pub fn load(&self) -> Result<SavedState, FileError> {
        let Some(bytes) = read_file(&self.path)? else {
            return Ok(SavedState::default());
        };
        let corrupt = |path: &Path, reason: &str| FileError::Corrupt {
            path: path.to_owned(),
            reason: reason.to_owned(),
        };
        let mut saved: SavedState = decode(&bytes).map_err(|reason| corrupt(&self.path, reason))?;
        let path = self.increment_path();
        let increment = read_file(&path)?
            .map(|bytes| decode::<Increment>(&bytes))
            .transpose();
        match increment.map_err(|reason| corrupt(&path, reason))? {
            Some(Increment { base, changes, state }) if bytes.starts_with(&base) => {
                saved.set.apply_changes(changes);
                Ok(SavedState {
                    set: saved.set,
                    ..state
                })
            }
            _ => Ok(saved),
        }
    }

    /// Reads the saved state like [`Self::load`]. If a file is corrupt, moves both files aside and returns an empty
    /// state. The agent then keeps its tasks until the managers have sent its assignments again.
    ///
    /// The base file is not used without its increment, because an outdated state could start a task twice.
    pub fn load_or_reset(&self) -> Result<SavedState, FileError> {
        match self.load() {
            Err(error @ FileError::Corrupt { .. }) => {
                let problem = format!("{error}; the managers will send this node's assignments again");
                for path in [self.path.clone(), self.increment_path()] {
                    move_aside(&path, &problem).map_err(|source| FileError::Access { path, source })?;
                }
                Ok(SavedState::default())
            }
            loaded => loaded,
        }
    }

    /// Persists `saved`, and returns once it is durable. Fails if a file cannot be written.
    pub async fn store(&self, saved: &SavedState) -> Result<(), FileError> {
        let mut base = self.base.lock().await;
        if let Some((base, set)) = &*base {
            let changes = set.difference(&saved.set);
            let AssignmentChanges {
                services,
                service_names,
                endpoints,
                kept_addresses,
                ..
            } = &changes;
            if services.len() + service_names.len() + endpoints.len() + kept_addresses.len() <= INCREMENT_MAX
            {
                let state = SavedState {
                    set: AssignmentSet::default(),
                    tasks: saved.tasks.clone(),
                    holds: saved.holds.clone(),
                    ..*saved
                };
                return write_file(
                    self.increment_path(),
                    &Increment {
                        base: base.clone(),
                        changes,
                        state,
                    },
                )
                .await
                .map(drop);
            }
        }
        // Write the full state to the base file. Clear `base`, the in-memory copy of that file, before the write. If
        // the write fails and leaves the file in an unknown state, the next call then writes the full state again.
        *base = None;
        *base = Some((write_file(self.path.clone(), saved).await?, saved.set.clone()));
        // Delete the increment file, which holds the changes made since the previous full write. Those changes are now
        // outdated. `load` would still apply them if this full write happened to be identical to the previous one.
        let _absent = tokio::fs::remove_file(self.increment_path()).await;
        Ok(())
    }

    fn increment_path(&self) -> PathBuf {
        self.path.with_extension("increment")
    }

    /// Returns the path of the base file, which holds the last full copy of the saved state.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Returns the contents of a file, or `None` if it does not exist.
fn read_file(path: &Path) -> Result<Option<Vec<u8>>, FileError> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(|source| FileError::Access {
            path: path.to_owned(),
            source,
        }),
    }
}

/// Replaces a file with the encoded `value`, and returns the file's header (magic bytes and checksum).
async fn write_file(path: PathBuf, value: &impl Encode<()>) -> Result<Vec<u8>, FileError> {
    let (body, target) = (mesh_encoding::encode(value), path.clone());
    let written = tokio::task::spawn_blocking(move || {
        let head = [MAGIC.as_slice(), Sha256::digest(&body).as_slice()].concat();
        write_private(&target, &[&head[..], &body].concat()).map(|()| head)
    });
    let written = written.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    written.map_err(|source| FileError::Access { path, source })
}

fn decode<T: for<'b> Decode<'b, ()>>(bytes: &[u8]) -> Result<T, &'static str> {
    let rest = bytes.strip_prefix(MAGIC).ok_or("unknown format version")?;
    let (digest, body) = rest.split_at_checked(DIGEST).ok_or("file is truncated")?;
    if Sha256::digest(body).as_slice() != digest {
        return Err("checksum mismatch");
    }
    mesh_encoding::decode(body).map_err(|_| "the data in the file cannot be decoded")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use mesh_model::id::ServiceId;

    use super::*;
    use crate::samples;

    fn saved() -> SavedState {
        let task = samples::task(1, 1);
        let entry = SavedTask {
            status: task.status.clone(),
            task,
            dns_client: Some(Ipv4Addr::new(198, 18, 1, 1)),
            drains_until: Some(Timestamp(9)),
            last_policy: None,
        };
        SavedState {
            holds: Holds::new(),
            set: samples::set(),
            version: 7,
            tasks: [(entry.task.id, entry)].into(),
            last_dns_client: Some(Ipv4Addr::new(198, 18, 1, 9)),
        }
    }

    #[tokio::test]
    async fn saved_state_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let file = SavedStateFile::new(dir.path().join("view"));
        assert_eq!(file.load().unwrap(), SavedState::default());
        file.store(&saved()).await.unwrap();
        assert_eq!(file.load().unwrap(), saved());
    }

    fn add_services(saved: &mut SavedState, ids: std::ops::Range<u128>) {
        let view = saved.set.services.values().next().unwrap().clone();
        saved
            .set
            .services
            .extend(ids.map(|id| (ServiceId::from_bits(id), view.clone())));
        saved.version += 1;
    }

    #[tokio::test]
    async fn size_of_incremental_save_does_not_depend_on_number_of_services() {
        let mut sizes = Vec::new();
        for services in [10, 2_000] {
            let dir = tempfile::tempdir().unwrap();
            let (file, mut saved) = (SavedStateFile::new(dir.path().join("view")), saved());
            add_services(&mut saved, 100..100 + services);
            file.store(&saved).await.unwrap();
            let base = fs::read(file.path()).unwrap();
            add_services(&mut saved, 50..51);
            file.store(&saved).await.unwrap();
            saved.set.services.remove(&ServiceId::from_bits(100));
            saved.tasks.clear();
            file.store(&saved).await.unwrap();
            assert_eq!(file.load().unwrap(), saved);
            assert_eq!(fs::read(file.path()).unwrap(), base);
            let increment = fs::read(file.increment_path()).unwrap();
            sizes.push(increment.len());

            add_services(&mut saved, 5_000..5_200);
            file.store(&saved).await.unwrap();
            assert_ne!(fs::read(file.path()).unwrap(), base);
            // Restore the increment file, as if the agent had crashed before deleting it.
            fs::write(file.increment_path(), increment).unwrap();
            assert_eq!(file.load().unwrap(), saved, "the old increment is ignored");
        }
        assert_eq!(sizes[0], sizes[1]);
    }

    #[tokio::test]
    async fn error_contains_path_if_incremental_state_file_is_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        let file = SavedStateFile::new(dir.path().join("view"));
        file.store(&SavedState::default()).await.unwrap();
        file.store(&saved()).await.unwrap();
        let good = fs::read(file.increment_path()).unwrap();
        for offset in [0, MAGIC.len(), MAGIC.len() + DIGEST, good.len() - 1] {
            let mut damaged = good.clone();
            damaged[offset] ^= 1;
            fs::write(file.increment_path(), damaged).unwrap();
            let error = file.load().unwrap_err().to_string();
            assert!(error.contains("view.increment is corrupt"), "{error}");
        }
    }

    #[tokio::test]
    async fn saved_state_is_rejected_if_truncated_or_any_bit_is_flipped() {
        let dir = tempfile::tempdir().unwrap();
        let file = SavedStateFile::new(dir.path().join("view"));
        file.store(&saved()).await.unwrap();
        let good = fs::read(file.path()).unwrap();
        let refused = |file: &SavedStateFile| {
            let error = file.load().unwrap_err().to_string();
            assert!(error.contains("view is corrupt"), "{error}");
        };
        let open = fs::File::options().write(true).open(file.path()).unwrap();
        for bit in 0..good.len() * 8 {
            let at = u64::try_from(bit / 8).unwrap();
            open.write_all_at(&[good[bit / 8] ^ (1 << (bit % 8))], at)
                .unwrap();
            refused(&file);
            open.write_all_at(&good[bit / 8..=bit / 8], at).unwrap();
        }
        for length in (0..good.len()).rev() {
            open.set_len(u64::try_from(length).unwrap()).unwrap();
            refused(&file);
        }
    }
}
