//! The backups that a manager writes to its own disk: on a schedule, and before an upgrade is finalized.
//!
//! These backups are encrypted with the cluster's unlock key, which `meshctl swarm backup-key` prints. They are thus
//! protected in the same way as the Raft state. With autolock, that key is not stored on the manager's disk.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use mesh_core::store::{Change, SNAPSHOT_MAX, Store, Transaction, Write};
use mesh_identity::backup::{self, KdfCost};
use mesh_identity::files::{create_private_dir, write_private_in_shared_dir};
use mesh_model::id::NodeId;
use mesh_model::object::Cluster;
use mesh_model::secret::SecretString;
use mesh_raft::Raft;
use mesh_rpc::entropy::SystemEntropy;
use nix::libc::{O_NOFOLLOW, O_NONBLOCK};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::config::BackupPolicy;
use crate::error::DaemonError;
use crate::manager_lifecycle::ManagerPhase;

/// Maximum interval between checks of the schedule, and the delay before a failed backup is retried.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// Delay before the store is read again while the cluster has no quorum.
const READ_RETRY: Duration = Duration::from_secs(2);

/// Time after which a scheduled backup that has been neither written nor failed is overdue.
const OVERDUE_AFTER: Duration = Duration::from_mins(10);

/// Maximum size of a backup file, in bytes. It allows for the largest snapshot plus 4 KiB for the file header.
const FILE_MAX: u64 = SNAPSHOT_MAX as u64 + 4096;

/// Format of the UTC time in a file name.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// The reason for a backup. The retention limit applies to each kind separately.
#[derive(Debug, Clone, Copy)]
pub enum BackupKind {
    Scheduled,
    Upgrade,
}

impl BackupKind {
    fn prefix(self) -> &'static str {
        match self {
            Self::Scheduled => "scheduled-",
            Self::Upgrade => "upgrade-",
        }
    }
}

/// The state of this node's scheduled backups.
#[derive(Debug, Clone, Default)]
pub struct ScheduleState {
    /// The error of the latest attempt.
    error: Option<String>,
    /// The time at which the newest backup is one interval old, or `None` if this node writes no backups.
    due_at: Option<Instant>,
}

impl ScheduleState {
    /// Describes a failed or overdue backup. An attempt can hang without failing, as on a network file system.
    pub fn problem(&self, now: Instant) -> Option<String> {
        if let Some(error) = &self.error {
            return Some(format!("scheduled backup failed: {error}"));
        }
        let delay = now
            .checked_duration_since(self.due_at?)
            .filter(|delay| *delay >= OVERDUE_AFTER)?;
        Some(format!(
            "scheduled backup has been overdue for {} minutes, because the backup directory or the leader does not respond",
            delay.as_secs() / 60
        ))
    }
}

/// This node's backup files, which are named `KIND-TIME-NODE.backup`.
///
/// Files with another node ID are never changed, so managers can share a backup directory. For the same reason, a
/// node's old backups are kept after it has left its cluster and received a new ID.
#[derive(Debug, Clone)]
pub struct LocalBackups {
    pub policy: BackupPolicy,
    pub node: NodeId,
}

impl LocalBackups {
    /// Writes a backup of `store` and returns its path. Fails if the backup directory cannot be written.
    pub async fn save(&self, kind: BackupKind, store: Store) -> Result<PathBuf, DaemonError> {
        self.blocking(move |backups| backups.write(kind, &store, Timestamp::now()))
            .await
    }

    /// Returns the time of the newest backup in seconds since the Unix epoch, or 0 if there is none. Blocking.
    pub fn newest(&self) -> u64 {
        let all =
            [BackupKind::Scheduled, BackupKind::Upgrade].map(|kind| self.list(kind).unwrap_or_default());
        all.iter()
            .flatten()
            .filter_map(|(time, _)| time.as_second().try_into().ok())
            .max()
            .unwrap_or(0)
    }

    /// Writes scheduled backups whenever this node is an active manager. `key` is the key that encrypts the existing
    /// backups, if known. Publishes its progress on `state`. Returns when the manager's supervisor has stopped.
    pub async fn run(
        self,
        mut phase: watch::Receiver<ManagerPhase>,
        key: Option<SecretString>,
        state: watch::Sender<ScheduleState>,
    ) {
        let mut keys = Vec::from_iter(key);
        loop {
            state.send_replace(ScheduleState::default());
            let raft = match &*phase.borrow_and_update() {
                ManagerPhase::Active(manager) => Some(manager.raft.clone()),
                _ => None,
            };
            if let Some(raft) = raft {
                tokio::select! {
                    () = self.follow(&raft, &mut keys, &state) => {}
                    changed = phase.changed() => if changed.is_ok() { continue },
                }
            }
            if phase.changed().await.is_err() {
                return;
            }
        }
    }

    /// Writes backups on schedule, and re-encrypts existing backups when the cluster's unlock key changes. Returns when
    /// Raft stops.
    async fn follow(&self, raft: &Raft, keys: &mut Vec<SecretString>, state: &watch::Sender<ScheduleState>) {
        let mut changes = raft.watch_changes(|change| matches!(change, Change::Cluster(_)));
        state.send_replace(ScheduleState {
            error: None,
            due_at: self.policy.interval.map(|_| Instant::now()),
        });
        loop {
            // Use a linearizable read. Otherwise a manager that is cut off from the quorum would replace its history of
            // backups with copies of the same outdated state.
            let delay = match raft.read().await {
                Ok(store) => {
                    let result = self.update(store, keys).await;
                    state.send_replace(ScheduleState {
                        error: result.as_ref().err().map(ToString::to_string),
                        due_at: result
                            .as_ref()
                            .ok()
                            .and_then(|delay| Instant::now().checked_add(*delay)),
                    });
                    result.unwrap_or_else(|error| {
                        tracing::error!(%error, "scheduled backup failed; retrying");
                        CHECK_INTERVAL
                    })
                }
                Err(_) => READ_RETRY,
            };
            tokio::select! {
                result = changes.changed() => if result.is_err() { return },
                () = sleep(delay.min(CHECK_INTERVAL)) => {}
            }
        }
    }

    /// Re-encrypts the backups if the unlock key has changed, and writes a backup if one is due. `keys` tracks the keys
    /// with which existing backups may be encrypted. Returns the time until the next backup is due.
    async fn update(&self, store: Store, keys: &mut Vec<SecretString>) -> Result<Duration, DaemonError> {
        let cluster = Arc::clone(store.cluster().ok_or(DaemonError::NoCluster)?);
        let current = cluster.unlock_key.clone();
        keys.retain(|key| *key != current);
        if !keys.is_empty() {
            let old = keys.clone();
            match self
                .blocking(move |backups| backups.reencrypt(&old, &cluster))
                .await
            {
                Ok(()) => keys.clear(),
                Err(error) => {
                    tracing::error!(%error, "cannot re-encrypt some backups with the new key; retrying");
                }
            }
        }
        keys.push(current);
        self.blocking(move |backups| backups.write_if_due(&store, Timestamp::now()))
            .await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> Result<T, DaemonError> {
        let backups = self.clone();
        let result = spawn_blocking(move || work(&backups))
            .await
            .unwrap_or_else(|error| Err(error.into()));
        result.map_err(|source| DaemonError::BackupDir {
            path: self.policy.dir.clone(),
            source,
        })
    }

    /// Writes a scheduled backup if the previous backup, or the cluster if there is no backup yet, is at least one
    /// interval old. Returns the time until the next backup is due.
    fn write_if_due(&self, store: &Store, now: Timestamp) -> io::Result<Duration> {
        let (Some(interval), Some(cluster)) = (self.policy.interval, store.cluster()) else {
            return Ok(Duration::MAX);
        };
        let created = Timestamp::from_nanosecond(cluster.meta.created_at.0.into()).ok();
        let times = self
            .list(BackupKind::Scheduled)?
            .into_iter()
            .map(|(time, _)| time)
            .chain(created);
        // Ignore times in the future, which occur after the clock is set back. Their negative age fails to convert.
        let age = times
            .filter_map(|time| Duration::try_from(now.duration_since(time)).ok())
            .min();
        match age {
            Some(age) if age < interval => Ok(interval.saturating_sub(age)),
            _ => self.write(BackupKind::Scheduled, store, now).map(|_| interval),
        }
    }

    /// Writes a backup, and then deletes the oldest backups of the same kind that exceed the retention limit.
    fn write(&self, kind: BackupKind, store: &Store, now: Timestamp) -> io::Result<PathBuf> {
        let cluster = store
            .cluster()
            .ok_or_else(|| io::Error::other("the store has no cluster"))?;
        let name = format!(
            "{}{}-{}.backup",
            kind.prefix(),
            now.strftime(TIME_FORMAT),
            self.node
        );
        let path = self.policy.dir.join(name);
        create_private_dir(&self.policy.dir)?;
        write_encrypted(&path, &store.to_snapshot(), &cluster.unlock_key)?;
        tracing::info!(path = %path.display(), "saved a backup of the cluster");
        let mut files = self.list(kind)?;
        // Delete backups with a future timestamp first. After the clock is set back, they would otherwise count as the
        // newest, and every new backup would be deleted.
        files.sort_by_key(|(time, _)| (*time <= now, *time));
        for (_, expired) in files.iter().rev().skip(self.policy.keep) {
            fs::remove_file(expired)?;
        }
        Ok(path)
    }

    /// Re-encrypts every backup that uses one of the `old` keys with the unlock key of `cluster`, so that a leaked key
    /// becomes useless. Continues after a failure, and returns the last error.
    fn reencrypt(&self, old: &[SecretString], cluster: &Cluster) -> io::Result<()> {
        let mut result = Ok(());
        for (_, path) in [self.list(BackupKind::Scheduled)?, self.list(BackupKind::Upgrade)?].concat() {
            result = reencrypt_file(&path, old, cluster).and(result);
        }
        result
    }

    /// Returns the time and the path of each of this node's backups of one kind, in no particular order.
    fn list(&self, kind: BackupKind) -> io::Result<Vec<(Timestamp, PathBuf)>> {
        let entries = match fs::read_dir(&self.policy.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        let suffix = format!("-{}.backup", self.node);
        let parse = |entry: &fs::DirEntry| {
            let name = entry.file_name();
            let time = name
                .to_str()?
                .strip_prefix(kind.prefix())?
                .strip_suffix(&suffix)?;
            let time = TimeZone::UTC
                .to_timestamp(DateTime::strptime(TIME_FORMAT, time).ok()?)
                .ok()?;
            Some((time, entry.path()))
        };
        Ok(entries.iter().filter_map(parse).collect())
    }
}

fn reencrypt_file(path: &Path, old: &[SecretString], current: &Cluster) -> io::Result<()> {
    // Guard against a symlink, a FIFO or a huge file, which other users of a shared directory could plant.
    let file = File::options()
        .read(true)
        .custom_flags(O_NOFOLLOW | O_NONBLOCK)
        .open(path)?;
    let mut bytes = Vec::new();
    file.take(FILE_MAX).read_to_end(&mut bytes)?;
    let Some(snapshot) = old
        .iter()
        .find_map(|key| backup::decrypt(&bytes, key.expose().as_bytes()).ok())
    else {
        return Ok(());
    };
    let mut store = Store::from_snapshot(&snapshot).map_err(io::Error::other)?;
    // Change the key inside the snapshot too. A restore would otherwise bring back the old key, or turn off autolock.
    if let Some(mut cluster) = store.cluster().map(|cluster| Cluster::clone(cluster)) {
        (cluster.unlock_key, cluster.spec.autolock) = (current.unlock_key.clone(), current.spec.autolock);
        let change = Transaction {
            at: current.meta.updated_at,
            writes: vec![Write::update(cluster.into())],
        };
        store
            .apply(store.index() + 1, &change)
            .map_err(io::Error::other)?;
    }
    write_encrypted(path, &store.to_snapshot(), &current.unlock_key)
}

fn write_encrypted(path: &Path, snapshot: &[u8], key: &SecretString) -> io::Result<()> {
    let file = backup::encrypt(
        snapshot,
        key.expose().as_bytes(),
        KdfCost::RANDOM_KEY,
        &mut SystemEntropy,
    );
    write_private_in_shared_dir(path, &file.map_err(io::Error::other)?)
}

#[cfg(test)]
mod tests {
    use mesh_core::command::init_cluster;
    use mesh_core::testing::{Seeded, init_request};

    use super::*;

    /// Returns the store of a cluster that was created at the Unix epoch.
    fn store() -> Store {
        let mut store = Store::default();
        let first = init_cluster(
            &store,
            init_request(),
            mesh_model::time::Timestamp::ZERO,
            &mut Seeded(1),
        );
        store.apply(1, &first.unwrap()).unwrap();
        store
    }

    fn backups(dir: &Path, node: u128) -> LocalBackups {
        let policy = BackupPolicy {
            dir: dir.join("backups"),
            interval: Some(Duration::from_hours(2)),
            keep: 2,
        };
        LocalBackups {
            policy,
            node: NodeId::from_bits(node),
        }
    }

    fn hour(hour: i64) -> Timestamp {
        Timestamp::from_second(hour * 3600).unwrap()
    }

    fn times(backups: &LocalBackups, kind: BackupKind) -> Vec<Timestamp> {
        let mut times: Vec<_> = backups
            .list(kind)
            .unwrap()
            .into_iter()
            .map(|(time, _)| time)
            .collect();
        times.sort();
        times
    }

    #[test]
    fn scheduled_backups_follow_interval_and_retention_limit() {
        let (dir, store) = (tempfile::tempdir().unwrap(), store());
        let (own, other) = (backups(dir.path(), 1), backups(dir.path(), 2));
        assert_eq!(
            own.write_if_due(&store, hour(1)).unwrap(),
            Duration::from_hours(1)
        );
        assert!(!own.policy.dir.exists());
        other.write(BackupKind::Scheduled, &store, hour(0)).unwrap();
        own.write(BackupKind::Upgrade, &store, hour(1)).unwrap();
        for now in 2..=9 {
            own.write_if_due(&store, hour(now)).unwrap();
        }
        assert_eq!(times(&own, BackupKind::Scheduled), [hour(6), hour(8)]);
        assert_eq!(times(&own, BackupKind::Upgrade), [hour(1)]);
        assert_eq!(times(&other, BackupKind::Scheduled), [hour(0)]);
    }

    #[test]
    fn backup_that_hangs_becomes_overdue() {
        let now = Instant::now();
        let state = ScheduleState {
            error: None,
            due_at: Some(now + Duration::from_hours(1)),
        };
        let after = |minutes| state.problem(now + Duration::from_mins(minutes));
        assert_eq!([after(0), after(69)], [None, None]);
        assert!(after(75).unwrap().contains("overdue for 15 minutes"));
        assert_eq!(
            ScheduleState::default().problem(now + Duration::from_hours(99)),
            None
        );
    }

    #[test]
    fn scheduled_backups_continue_after_clock_steps_back() {
        let (dir, store) = (tempfile::tempdir().unwrap(), store());
        let backups = backups(dir.path(), 1);
        for now in [100, 102, 4, 6] {
            backups.write_if_due(&store, hour(now)).unwrap();
        }
        assert_eq!(times(&backups, BackupKind::Scheduled), [hour(4), hour(6)]);
    }

    #[test]
    fn backup_reencryption_updates_key_and_skips_symlinks_and_fifos() {
        let (dir, store) = (tempfile::tempdir().unwrap(), store());
        let (backups, victim) = (backups(dir.path(), 1), dir.path().join("victim"));
        let [link, fifo] = [1, 2].map(|now| backups.write(BackupKind::Scheduled, &store, hour(now)).unwrap());
        let good = backups.write(BackupKind::Upgrade, &store, hour(3)).unwrap();
        fs::write(&victim, "kept").unwrap();
        for planted in [&link, &fifo] {
            fs::remove_file(planted).unwrap();
        }
        for planted in [link, good.with_added_extension("new")] {
            std::os::unix::fs::symlink(&victim, planted).unwrap();
        }
        nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();

        let mut cluster = Cluster::clone(store.cluster().unwrap());
        let old = std::mem::replace(&mut cluster.unlock_key, SecretString::new("new key".to_owned()));
        cluster.spec.autolock = true;
        backups.reencrypt(&[old], &cluster).unwrap_err();
        let restored =
            Store::from_snapshot(&backup::decrypt(&fs::read(good).unwrap(), b"new key").unwrap()).unwrap();
        let restored = restored.cluster().unwrap();
        assert_eq!(
            (restored.unlock_key.expose(), restored.spec.autolock),
            ("new key", true)
        );
        assert_eq!(fs::read_to_string(victim).unwrap(), "kept");
    }
}
