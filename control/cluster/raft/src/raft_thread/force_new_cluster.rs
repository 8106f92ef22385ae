//! The [`Raft`] constructors for `--force-new-cluster`.

use tokio::sync::oneshot;

use super::config::RaftConfig;
use super::error::OpenError;
use super::handle::{Raft, open_rolled_back};
use crate::disk::{Disk as _, PersistentState};
use crate::position::LogPosition;
use crate::replica::{ForcedCluster, force_new_cluster};

impl Raft {
    /// Opens the Raft state in `config.path` and makes this manager the only member of the Raft group. All other
    /// managers are removed, and must never be started again with their old state.
    ///
    /// Fails if the state cannot be opened or this manager never finished joining the group.
    pub async fn force_new_cluster(config: RaftConfig) -> Result<(Self, ForcedCluster), OpenError> {
        let (report, reported) = oneshot::channel();
        let raft = Self::start(config, move |config| {
            let (mut disk, saved) = open_rolled_back(config)?;
            let (write, forced) = force_new_cluster(&saved)?;
            disk.append(&write)?;
            disk.sync()?;
            drop(report.send(forced));
            let snapshot = write.snapshot.unwrap_or(saved.snapshot);
            let hard_state = write.hard_state.unwrap_or(saved.hard_state);
            let meta = snapshot.get_metadata();
            let compacted = LogPosition {
                index: meta.index,
                term: meta.term,
            };
            Ok((
                disk,
                PersistentState {
                    hard_state,
                    compacted,
                    entries: Vec::new(),
                    snapshot,
                    ..saved
                },
            ))
        })
        .await?;
        let missing = |_| OpenError::Thread {
            reason: "the Raft thread did not report the recovered state".to_owned(),
        };
        Ok((raft, reported.await.map_err(missing)?))
    }

    /// Returns the cluster that [`Raft::force_new_cluster`] would create, without changing the Raft state.
    pub async fn preview_new_cluster(config: RaftConfig) -> Result<ForcedCluster, OpenError> {
        let preview = move || {
            let (_, saved) = open_rolled_back(&config)?;
            Ok(force_new_cluster(&saved)?.1)
        };
        let ended = |error: tokio::task::JoinError| OpenError::Thread {
            reason: error.to_string(),
        };
        tokio::task::spawn_blocking(preview).await.map_err(ended)?
    }
}
