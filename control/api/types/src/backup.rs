//! Backups to a restic repository. All times are in RFC 3339 format, and are empty if they do not apply.

pub mod settings;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::mesh::{RestoreRequest, RestoredCluster};

/// The start of a snapshot's host, which the cluster's ID follows.
pub const HOST_PREFIX: &str = "mesh-";

/// The location of a restic repository and its credentials. No response contains them.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RepositoryAccess {
    /// The repository in restic's notation, such as `s3:https://s3.example.com/bucket`.
    pub location: String,
    /// The password with which restic encrypts the repository.
    pub password: String,
    /// restic's environment variables, such as `AWS_ACCESS_KEY_ID`. None may name a path or select a program.
    pub variables: BTreeMap<String, String>,
    /// The contents of the files for `RESTIC_CACERT`, `RESTIC_TLS_CLIENT_CERT` and `GOOGLE_APPLICATION_CREDENTIALS`, by
    /// the name of the variable.
    pub files: BTreeMap<String, String>,
    /// restic's extended options, such as `s3.bucket-lookup`, and their values.
    pub options: BTreeMap<String, String>,
    /// The private key for SFTP, without a passphrase.
    #[serde(rename = "SSHKey")]
    pub ssh_key: String,
    /// The SFTP server's public keys, in the format of ssh's file `known_hosts`.
    #[serde(rename = "SSHKnownHosts")]
    pub ssh_known_hosts: String,
}

/// The body of a request that sets backups up. A field that is null keeps its value or gets its default.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupSetup {
    /// A `RepositoryAccess`.
    pub repository: Option<RepositoryAccess>,
    /// A cron expression, or `manual`. The default is `0 3 * * *`.
    pub schedule: Option<String>,
    /// The time zone of the schedule. The default is `UTC`.
    pub time_zone: Option<String>,
    /// Number of days whose last backup is kept. The default is 7.
    pub keep_daily: Option<u16>,
    /// Number of weeks whose last backup is kept. The default is 4.
    pub keep_weekly: Option<u16>,
    /// Number of months whose last backup is kept. The default is 6.
    pub keep_monthly: Option<u16>,
}

/// The settings and the progress of the backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupStatus {
    /// The repository's location, without any password.
    pub repository: String,
    /// A cron expression, or `manual`.
    pub schedule: String,
    /// The time zone of the schedule.
    pub time_zone: String,
    /// Number of days whose last backup is kept.
    pub keep_daily: u16,
    /// Number of weeks whose last backup is kept.
    pub keep_weekly: u16,
    /// Number of months whose last backup is kept.
    pub keep_monthly: u16,
    /// The command with which another machine must delete old backups, if the storage is append-only. Otherwise empty.
    pub prune_command: String,
    /// The time of the next scheduled or repeated run.
    pub next_run: String,
    /// The `BackupRun` in progress, or null.
    pub running: Option<BackupRun>,
    /// The last `BackupRun` that has ended, or null.
    pub last_run: Option<BackupRun>,
    /// Whether the cluster is a restored copy that no user has confirmed.
    pub is_rehearsal: bool,
    /// Whether the restore of the cluster keeps this node paused.
    pub is_holding_node: bool,
    /// One `PendingRestore` for each image and volume that the restore of the cluster has yet to fetch.
    pub pending: Vec<PendingRestore>,
    /// One `BackupContent` for each volume and directory. Only the response to a setup has them.
    pub contents: Vec<BackupContent>,
    /// The warnings about a request that has changed the settings.
    pub warnings: Vec<String>,
}

/// A volume or a directory with data, and its place in the backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupContent {
    /// A description, such as `volume shop_data`.
    pub item: String,
    /// The disk usage in bytes, or null if it has not been measured.
    pub size: Option<u64>,
    /// The reason why it is not saved, or an empty string.
    pub omission: String,
    /// The command that decides whether it is saved, if it waits for that.
    pub next: String,
}

/// One attempt to back up the whole cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupRun {
    /// The position among the cluster's runs, counted from 1.
    pub number: u64,
    /// The start of the run, which identifies its backup.
    pub started_at: String,
    /// Number of volumes and directories that have been saved.
    pub volumes: u32,
    /// Number of images that have been saved.
    pub images: u32,
    /// Size in bytes of the data that the repository did not have yet, before compression.
    pub added: u64,
    /// A message for each step that has failed.
    pub errors: Vec<String>,
}

/// An image or a volume that the restore of the cluster has yet to fetch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PendingRestore {
    /// A description, such as `volume shop_data`.
    pub item: String,
    /// The time of its backup.
    pub saved_at: String,
    /// The reason why the restore has failed or must wait, or an empty string.
    pub obstacle: String,
    /// Whether the obstacle is a failure.
    pub has_failed: bool,
}

/// A restic snapshot with a complete copy of the cluster's state, an image, a volume or a directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupSnapshot {
    /// restic's ID of the snapshot.
    #[serde(rename = "ID")]
    pub id: String,
    /// The ID of the cluster that wrote the snapshot.
    #[serde(rename = "ClusterID")]
    pub cluster_id: String,
    /// The start of the run.
    pub time: String,
    /// `state`, `image`, `volume` or `directory`.
    pub kind: String,
    /// An image's reference, a volume's name or a directory's path. `@HOSTNAME@NODEID` follows a path, and the name of a
    /// volume with node scope.
    pub name: String,
    /// Whether the snapshot has the state, and its run has saved everything else.
    pub ends_complete_run: bool,
    /// Whether the time is ahead of the responding node's clock, so that the age of the data is unknown.
    pub is_in_future: bool,
}

/// The body of a request that restores a cluster from a repository.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterRestoreRequest {
    /// A `RepositoryAccess`.
    pub repository: RepositoryAccess,
    /// The ID of a snapshot of the state.
    pub snapshot: String,
    /// Whether to restore the latest snapshot of each volume, even if it is newer than the state.
    pub newer_volumes: bool,
    /// Whether the restored cluster takes over the nodes that have survived. Otherwise it is a rehearsal.
    pub keep_nodes: bool,
    /// A `RestoreRequest` without a passphrase.
    pub node: RestoreRequest,
}

/// A cluster that has been started from a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterRestored {
    /// A `RestoredCluster`.
    pub cluster: RestoredCluster,
    /// One `PendingRestore` for each image and volume that the leader now fetches.
    pub pending: Vec<PendingRestore>,
    /// The names of the volumes that had data, and that a rehearsal does not fetch.
    pub omitted: Vec<String>,
}

/// Returns the password in a repository's `location`, such as `rest:https://user:password@host`.
pub fn password_in(location: &str) -> Option<&str> {
    let (scheme, rest) = location.split_once("://")?;
    let (user, _) = rest.rsplit_once('@')?;
    // The user name of an HTTP server can be a token.
    let token = scheme.contains("http").then_some(user);
    user.split_once(':')
        .map(|(_, password)| password)
        .or(token)
        .filter(|secret| !secret.is_empty())
}
