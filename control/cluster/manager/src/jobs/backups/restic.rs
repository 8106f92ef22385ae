//! The restic commands, and the layout of a repository. Versions from 0.14 on are supported.
//!
//! Each item is a snapshot with one file, and the snapshot's host names the cluster. restic saves a truncated input like
//! any other, so a snapshot counts only once a second command has given it the tag [`COMPLETE`]. That command
//! saves a tagged copy, and then deletes the original unless the storage is append-only.

mod errors;
mod process;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use mesh_api::backup::HOST_PREFIX;
use mesh_core::features::backups::{CHECK_PARTS, PASSWORD_MARK, Snapshot};
use mesh_model::object::{BackupSettings, Item, Repository, Volume};
use mesh_model::secret::SecretString;
use mesh_model::time::Timestamp;
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{ChildStdin, ChildStdout, Command};
use tokio::time::{Instant, sleep};

pub use self::errors::ResticError;
use self::process::{read_output, within};
use super::archive::Sender;

const COMPLETE: &str = "complete";
/// The tag of a state whose run has not saved everything else.
const PARTIAL_RUN: &str = "partial-run";
const IMAGE_TAG: &str = "image=";
const STATE_FILE: &str = "cluster.state";
/// The file in the snapshot with which the setup tests deletions.
const PROBE_FILE: &str = "deletion-test";

/// Time limit of a command for which a user waits. Newer versions of restic retry a request for 15 minutes.
const QUERY_TIMEOUT: Duration = Duration::from_secs(90);
/// Time for which a transfer may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_mins(10);
/// Time limit of a command that reads or rewrites much of the repository.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_hours(12);
/// Time for which a command waits for another client's lock, and the time between its attempts.
const LOCK_WAIT: Duration = Duration::from_mins(5);
const LOCK_RETRY: Duration = Duration::from_secs(5);

/// A function that returns the command which runs restic on a repository, without privileges. Its second argument is the
/// host name that restic sees. The caller adds restic's arguments.
pub type Launcher = Arc<dyn Fn(&Repository, &str) -> Command + Send + Sync>;

/// A repository, as one cluster uses it.
#[derive(Clone)]
pub struct Restic {
    pub repository: Repository,
    pub cluster: String,
    pub launcher: Launcher,
}

/// A snapshot that has been written.
#[derive(Debug, Deserialize)]
pub struct Written {
    snapshot_id: String,
    /// Size of the new data in bytes, before compression.
    pub data_added: u64,
    /// Whether the snapshot counts without [`Restic::complete`].
    #[serde(skip)]
    pub is_complete: bool,
}

/// An entry in the output of `restic snapshots --json`.
#[derive(Deserialize)]
struct Listed {
    id: String,
    time: String,
    #[serde(default)]
    hostname: String,
    paths: Option<Vec<String>>,
    tags: Option<Vec<String>>,
}

impl Listed {
    fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().flatten().any(|it| it == tag)
    }

    /// Returns the snapshot if mesh has written it, whether completely or not.
    fn parse(&self) -> Option<Snapshot> {
        let file = self.paths.as_ref()?.first()?.strip_prefix('/')?;
        let image = self
            .tags
            .iter()
            .flatten()
            .find_map(|tag| tag.strip_prefix(IMAGE_TAG));
        let item = match image {
            Some(reference) => Item::Image(reference.to_owned()),
            None => data_item(file).unwrap_or(Item::State),
        };
        let at = Timestamp(
            self.time
                .parse::<jiff::Timestamp>()
                .ok()?
                .as_nanosecond()
                .try_into()
                .ok()?,
        );
        let cluster = self
            .hostname
            .strip_prefix(HOST_PREFIX)
            .filter(|_| file == file_name(&item))?
            .to_owned();
        let ends_complete_run = item == Item::State && self.has_tag(COMPLETE) && !self.has_tag(PARTIAL_RUN);
        Some(Snapshot {
            id: self.id.clone(),
            cluster,
            at,
            item,
            ends_complete_run,
        })
    }
}

/// The characters that a directory's path cannot have in a file name, and their escapes.
const PATH_ESCAPES: [(&str, &str); 3] = [("%", "%25"), ("/", "%2F"), ("@", "%40")];

/// Returns the volume or directory whose [`file_name`] is `file`.
fn data_item(file: &str) -> Option<Item> {
    let (kind, name) = file.strip_suffix(".tar")?.split_once('-')?;
    let (name, host) = name
        .split_once('@')
        .map_or((name, None), |(name, host)| (name, Some(host.to_owned())));
    if kind == "volume" {
        return Volume::is_valid_name(name).then(|| Item::Volume {
            name: name.to_owned(),
            host,
        });
    }
    let path = PATH_ESCAPES
        .iter()
        .rev()
        .fold(name.to_owned(), |path, (plain, code)| path.replace(code, plain));
    (kind == "directory" && path.starts_with('/')).then_some(Item::Directory { path, host: host? })
}

fn file_name(item: &Item) -> String {
    match item {
        Item::State => STATE_FILE.to_owned(),
        Item::Image(reference) => format!("image-{}.tar", reference.replace('/', "%")),
        Item::Volume { .. } => format!("volume-{}.tar", item.name()),
        Item::Directory { path, host } => {
            let path = PATH_ESCAPES
                .iter()
                .fold(path.clone(), |path, (plain, code)| path.replace(plain, code));
            format!("directory-{path}@{host}.tar")
        }
    }
}

/// Returns one snapshot for each item that mesh has written completely, oldest first.
///
/// Append-only storage keeps the untagged original next to a tagged snapshot, and another machine's `restic forget` may
/// delete either. So the original counts too, if the state shows that its run has saved everything.
fn counted(listed: &[Listed]) -> Vec<Snapshot> {
    let mut all: Vec<_> = listed
        .iter()
        .filter_map(|it| Some((it.parse()?, it.has_tag(COMPLETE))))
        .collect();
    let ends = all.iter().filter(|(it, _)| it.ends_complete_run);
    let runs: BTreeSet<_> = ends.map(|(it, _)| (it.cluster.clone(), it.at)).collect();
    all.retain(|(it, is_tagged)| *is_tagged || runs.contains(&(it.cluster.clone(), it.at)));
    all.sort_by_cached_key(|(it, is_tagged)| (it.at, it.item.clone(), it.cluster.clone(), !is_tagged));
    all.dedup_by_key(|(it, _)| (it.at, it.item.clone(), it.cluster.clone()));
    all.into_iter().map(|(it, _)| it).collect()
}

/// Returns the tags of a complete snapshot. `is_partial_run` marks a state whose run has not saved everything else.
fn complete_tags(is_partial_run: bool) -> String {
    if is_partial_run {
        format!("{COMPLETE},{PARTIAL_RUN}")
    } else {
        COMPLETE.to_owned()
    }
}

/// Returns whether `outcome` failed because the storage is append-only. Passes other errors on.
fn is_refused_deletion(outcome: Result<(), ResticError>) -> Result<bool, ResticError> {
    match outcome {
        Err(ResticError::AppendOnly(_)) => Ok(true),
        outcome => outcome.map(|()| false),
    }
}

impl Restic {
    fn host(&self) -> String {
        format!("{HOST_PREFIX}{}", self.cluster)
    }

    /// Runs a command that takes a lock. Removes stale locks, and waits for the others.
    async fn locking(&self, args: &[&str], limit: Duration) -> Result<(), ResticError> {
        let deadline = Instant::now() + LOCK_WAIT.min(limit);
        let mut result = self.output(args, limit).await;
        while matches!(result, Err(ResticError::Locked(_))) && Instant::now() < deadline {
            self.output(&["unlock"], QUERY_TIMEOUT).await?;
            result = self.output(args, limit).await;
            if result.is_err() {
                sleep(LOCK_RETRY).await;
            }
        }
        result.map(drop)
    }

    /// Fails unless the repository exists and can be written. Taking a lock writes and deletes a file.
    pub async fn test(&self) -> Result<(), ResticError> {
        self.locking(&["key", "list"], QUERY_TIMEOUT).await
    }

    pub async fn init(&self) -> Result<(), ResticError> {
        self.output(&["init"], QUERY_TIMEOUT).await.map(drop)
    }

    async fn list(&self) -> Result<Vec<Listed>, ResticError> {
        let output = self
            .output(&["snapshots", "--no-lock", "--json"], QUERY_TIMEOUT)
            .await?;
        let listed: Option<_> = serde_json::from_slice(&output).map_err(io::Error::from)?;
        Ok(listed.unwrap_or_default())
    }

    /// Returns the complete snapshots of all clusters, oldest first. Writes nothing.
    pub async fn snapshots(&self) -> Result<Vec<Snapshot>, ResticError> {
        Ok(counted(&self.list().await?))
    }

    /// Returns the complete snapshots like [`Self::snapshots`], and adopts the [marked](Self::with_mark) password if only
    /// that opens the repository.
    pub async fn open_snapshots(&mut self) -> Result<Vec<Snapshot>, ResticError> {
        match self.snapshots().await {
            Err(ResticError::WrongPassword) => {
                *self = self.with_mark();
                self.snapshots().await
            }
            result => result,
        }
    }

    /// Returns the repository with a byte order mark before its password. Release 0.4.0 took the mark of a password file
    /// for a part of the password.
    #[must_use]
    pub fn with_mark(&self) -> Self {
        let password = SecretString::new(format!("{PASSWORD_MARK}{}", self.repository.password.expose()));
        Self {
            repository: Repository {
                password,
                ..self.repository.clone()
            },
            ..self.clone()
        }
    }

    /// Returns restic's version without the patch level, such as `(0, 14)`.
    pub async fn version(&self) -> Option<(u32, u32)> {
        let output = String::from_utf8(self.output(&["version"], QUERY_TIMEOUT).await.ok()?).ok()?;
        let mut numbers = output.strip_prefix("restic ")?.split('.').map(str::parse);
        numbers.next()?.ok().zip(numbers.next()?.ok())
    }

    /// Returns whether the storage refuses to delete a small snapshot, which is written for this purpose.
    pub async fn is_append_only(&self) -> Result<bool, ResticError> {
        let data = stream::iter([Ok(Bytes::from_static(
            b"mesh tests whether it may delete snapshots.\n",
        ))]);
        let Written { snapshot_id, .. } = self.upload(&["--stdin-filename", PROBE_FILE], data).await?;
        is_refused_deletion(
            self.locking(&["forget", "--quiet", &snapshot_id], QUERY_TIMEOUT)
                .await,
        )
    }

    /// Writes `data` as a snapshot of `item` with the time `at`. Fails if `data` yields an error.
    pub async fn write(
        &self,
        item: &Item,
        at: Timestamp,
        data: impl Stream<Item = Result<Bytes, String>>,
    ) -> Result<Written, ResticError> {
        let tag = matches!(item, Item::Image(_)).then(|| format!("{IMAGE_TAG}{}", item.name()));
        self.write_tagged(item, at, tag, data).await
    }

    /// Writes the encoded `state` as a snapshot that counts at once, so that append-only storage has no untagged
    /// original of it. Unlike a truncated archive, a truncated state could not be decoded.
    pub async fn write_complete_state(
        &self,
        state: Bytes,
        at: Timestamp,
        is_partial_run: bool,
    ) -> Result<Written, ResticError> {
        let tags = Some(complete_tags(is_partial_run));
        let written = self
            .write_tagged(&Item::State, at, tags, stream::iter([Ok(state)]))
            .await?;
        Ok(Written {
            is_complete: true,
            ..written
        })
    }

    async fn write_tagged(
        &self,
        item: &Item,
        at: Timestamp,
        tags: Option<String>,
        data: impl Stream<Item = Result<Bytes, String>>,
    ) -> Result<Written, ResticError> {
        let time = jiff::Timestamp::from_nanosecond(at.0.into())
            .map_err(io::Error::other)?
            .strftime("%F %T")
            .to_string();
        let file = file_name(item);
        let mut args = vec!["--time", &time, "--stdin-filename", &file];
        if let Some(tags) = &tags {
            args.extend(["--tag", tags]);
        }
        self.upload(&args, data).await
    }

    /// Runs `restic backup` with the further arguments `args`, and with `data` as its input.
    async fn upload(
        &self,
        args: &[&str],
        data: impl Stream<Item = Result<Bytes, String>>,
    ) -> Result<Written, ResticError> {
        let args = [&["backup", "--json", "--quiet", "--stdin"], args].concat();
        let mut data = std::pin::pin!(data);
        let mut input_error = None;
        // The pipe stays open until restic has been killed. At its end, restic would save the truncated input.
        let mut open = None;
        let talk = async |stdin: ChildStdin, stdout| {
            let stdin = open.insert(stdin);
            while let Some(chunk) = within(STALL_TIMEOUT, data.next().map(Ok)).await? {
                let chunk = chunk
                    .map_err(|error| input_error = Some(error))
                    .map_err(|()| io::Error::other(""))?;
                within(STALL_TIMEOUT, stdin.write_all(&chunk)).await?;
            }
            open = None;
            within(STALL_TIMEOUT, read_output(stdout)).await
        };
        let output = self
            .run(&args, talk)
            .await
            .map_err(|error| input_error.take().map_or(error, ResticError::Input))?;
        let summary = output
            .split(|byte| *byte == b'\n')
            .rev()
            .find_map(|line| serde_json::from_slice(line).ok());
        summary.ok_or_else(|| ResticError::Failed("it has not reported a snapshot".to_owned()))
    }

    /// Makes a snapshot count, and returns whether the storage has refused to delete the untagged original.
    /// `is_partial_run` marks a state whose run has not saved everything else.
    pub async fn complete(&self, written: &Written, is_partial_run: bool) -> Result<bool, ResticError> {
        let args = [
            "tag",
            "--add",
            &complete_tags(is_partial_run),
            &written.snapshot_id,
        ];
        is_refused_deletion(self.locking(&args, STALL_TIMEOUT).await)
    }

    /// Fails unless each item has a complete snapshot with the time `at`. `restic tag` succeeds even if it saves no tag.
    pub async fn verify(&self, items: &[Item], at: Timestamp) -> Result<(), ResticError> {
        let mut all = self.snapshots().await?;
        all.retain(|it| it.cluster == self.cluster && it.at == at);
        if items.iter().all(|item| all.iter().any(|it| it.item == *item)) {
            return Ok(());
        }
        Err(ResticError::Failed(
            "it could not mark the snapshot as complete".to_owned(),
        ))
    }

    /// Sends the file in a snapshot to `to`, and marks the end only if restic has verified all of it. Succeeds early if
    /// the receiver is dropped. Writes nothing to the repository.
    pub(super) async fn read(&self, snapshot: &str, item: &Item, to: Sender) -> Result<(), ResticError> {
        let talk = async |_, mut stdout: ChildStdout| loop {
            let mut chunk = Vec::with_capacity(64 << 10);
            if within(STALL_TIMEOUT, stdout.read_buf(&mut chunk)).await? == 0 {
                return Ok(());
            } else if !within(STALL_TIMEOUT, to.send(chunk.into()).map(Ok)).await? {
                return Err(io::Error::other("the receiver has stopped"));
            }
        };
        match self
            .run(
                &["dump", "--no-lock", snapshot, &format!("/{}", file_name(item))],
                talk,
            )
            .await
        {
            Err(_) if to.is_closed() => {}
            Err(error) => return Err(error),
            Ok(()) => to.end().await,
        }
        Ok(())
    }

    /// Verifies the repository's structure, and reads one `part` of the data or all of it.
    pub async fn check(&self, part: Option<u8>) -> Result<(), ResticError> {
        let extent = part.map_or("--read-data".to_owned(), |part| {
            format!("--read-data-subset={part}/{CHECK_PARTS}")
        });
        self.locking(&["check", "--quiet", &extent], MAINTENANCE_TIMEOUT)
            .await
    }

    /// Returns the IDs of this cluster's complete snapshots that the retention does not keep. The policy applies to each
    /// file separately, so it keeps the last snapshot of every volume. The states of partial runs displace no others.
    pub async fn outdated(&self, settings: &BackupSettings) -> Result<BTreeSet<String>, ResticError> {
        #[derive(Deserialize)]
        struct Group {
            remove: Option<Vec<Listed>>,
        }
        let BackupSettings {
            keep_daily,
            keep_weekly,
            keep_monthly,
            ..
        } = settings;
        let command = format!(
            "forget --dry-run --no-lock --json --host {} --tag {COMPLETE} --group-by paths,tags --keep-last 1 --keep-within 1d \
             --keep-daily {keep_daily} --keep-weekly {keep_weekly} --keep-monthly {keep_monthly}",
            self.host()
        );
        let output = self
            .output(&command.split(' ').collect::<Vec<_>>(), STALL_TIMEOUT)
            .await?;
        // Without snapshots, restic prints nothing.
        let groups = serde_json::Deserializer::from_slice(&output)
            .into_iter::<Option<Vec<Group>>>()
            .next();
        let groups = groups
            .transpose()
            .map_err(io::Error::from)?
            .flatten()
            .unwrap_or_default();
        Ok(groups
            .into_iter()
            .filter_map(|it| it.remove)
            .flatten()
            .map(|it| it.id)
            .collect())
    }

    /// Forgets this cluster's incomplete snapshots and those that `select` returns. Then deletes the unused data.
    pub async fn prune(&self, select: impl FnOnce(&[Snapshot]) -> Vec<String>) -> Result<(), ResticError> {
        let mut own = self.list().await?;
        own.retain(|it| it.hostname == self.host());
        let complete = counted(&own);
        let counts: BTreeSet<_> = complete.iter().map(|it| &it.id).collect();
        let mut ids = select(&complete);
        ids.extend(
            own.into_iter()
                .filter(|it| !it.has_tag(COMPLETE) && !counts.contains(&it.id))
                .map(|it| it.id),
        );
        for ids in ids.chunks(1000) {
            let args: Vec<_> = ["forget", "--quiet"]
                .into_iter()
                .chain(ids.iter().map(String::as_str))
                .collect();
            self.locking(&args, MAINTENANCE_TIMEOUT).await?;
        }
        self.locking(&["prune", "--quiet"], MAINTENANCE_TIMEOUT).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(host: &str, file: &str, tags: &[&str]) -> Option<Item> {
        let listed = serde_json::json!({"id": "1", "time": "2027-01-04T03:00:00Z", "hostname": host, "paths": [file], "tags": tags});
        counted(&[serde_json::from_value(listed).unwrap()])
            .pop()
            .map(|it| it.item)
    }

    /// Returns the IDs that count among snapshots with an ID, a file and tags, which have the same time and host.
    fn counted_ids(snapshots: &[(&str, &str, &[&str])]) -> Vec<String> {
        let listed = |(id, file, tags): &(&str, &str, &[&str])| Listed {
            id: (*id).to_owned(),
            time: "2027-01-04T03:00:00Z".to_owned(),
            hostname: "mesh-a".to_owned(),
            paths: Some(vec![(*file).to_owned()]),
            tags: Some(tags.iter().map(|it| (*it).to_owned()).collect()),
        };
        counted(&snapshots.iter().map(listed).collect::<Vec<_>>())
            .into_iter()
            .map(|it| it.id)
            .collect()
    }

    #[test]
    fn untagged_original_replaces_its_copy_only_in_a_complete_run() {
        let original = ("original", "/volume-db.tar", &[][..]);
        let copy = ("copy", "/volume-db.tar", &[COMPLETE][..]);
        let state = |tags| ("state", "/cluster.state", tags);
        assert_eq!(
            counted_ids(&[original, copy, state(&[COMPLETE][..])]),
            ["state", "copy"]
        );
        assert_eq!(
            counted_ids(&[original, state(&[COMPLETE])]),
            ["state", "original"]
        );
        assert_eq!(
            counted_ids(&[original, state(&[COMPLETE, PARTIAL_RUN])]),
            ["state"]
        );
        assert_eq!(counted_ids(&[original, state(&[])]), [""; 0]);
    }

    #[test]
    fn directory_keeps_its_path_in_a_file_name() {
        let item = Item::Directory {
            path: "/srv/a@b/100%2F -x".to_owned(),
            host: "n1@7rav5ew31z34".to_owned(),
        };
        assert_eq!(
            parse("mesh-a", &format!("/{}", file_name(&item)), &[COMPLETE]),
            Some(item)
        );
        assert_eq!(
            parse("mesh-a", "/directory-etc@n1@7rav5ew31z34.tar", &[COMPLETE]),
            None
        );
    }

    #[test]
    fn only_complete_snapshots_of_mesh_count() {
        let volume = Item::Volume {
            name: "db".to_owned(),
            host: Some("n1@7rav5ew31z34".to_owned()),
        };
        assert_eq!(
            parse("mesh-a", "/volume-db@n1@7rav5ew31z34.tar", &[COMPLETE]),
            Some(volume)
        );
        assert_eq!(
            parse("mesh-a", "/image-a%b:1.tar", &["image=a/b:1", COMPLETE]),
            Some(Item::Image("a/b:1".to_owned()))
        );
        assert_eq!(parse("mesh-a", "/cluster.state", &[COMPLETE]), Some(Item::State));
        assert_eq!(parse("mesh-a", "/volume-db.tar", &[]), None);
        assert_eq!(parse("laptop", "/volume-db.tar", &[COMPLETE]), None);
        assert_eq!(parse("mesh-a", "/home", &[COMPLETE]), None);
        assert_eq!(parse("mesh-a", "/volume-../etc.tar", &[COMPLETE]), None);
    }
}
