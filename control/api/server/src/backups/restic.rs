//! The restic commands, and the layout of a repository. Versions from 0.14 on are supported.
//!
//! Each item is a snapshot with one file, and the snapshot's host names the cluster. restic saves a truncated input like
//! any other, so a snapshot counts only once a second command has given it the tag [`COMPLETE`].

use std::collections::BTreeSet;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::StatusCode;
use futures_util::future::FusedFuture;
use futures_util::{FutureExt, Stream, StreamExt};
use mesh_api::backup::password_in;
use mesh_core::backups::{CHECK_PARTS, Snapshot};
use mesh_core::object::{BackupSettings, Item, Repository, Volume};
use mesh_core::time::Timestamp;
use mesh_runtime::images::transfer::Sender;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{ChildStderr, ChildStdin, ChildStdout};
use tokio::time::{Instant, sleep, timeout};

use crate::error::ApiError;

const COMPLETE: &str = "complete";
/// The tag of a state whose run has not saved everything else.
const PARTIAL_RUN: &str = "partial-run";
const IMAGE_TAG: &str = "image=";
const HOST_PREFIX: &str = "mesh-";
/// The start of the lines that restic relays from ssh.
const SSH_PREFIX: &str = "subprocess ssh: ";
const NO_BUCKET: &str = "bucket does not exist";
/// Errors of S3 that newer versions of restic retry for 15 minutes.
const PERMANENT: [&str; 4] = [NO_BUCKET, "Access Denied", "Access Key Id", "access key ID"];
const STATE_FILE: &str = "cluster.state";

/// Time limit of a command for which a user waits. Newer versions of restic retry a request for 15 minutes.
const QUERY_TIMEOUT: Duration = Duration::from_secs(90);
/// Time for which a transfer may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_mins(10);
/// Time limit of a command that reads or rewrites much of the repository.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_hours(12);
/// Time for which a command waits for another client's lock, and the time between its attempts.
const LOCK_WAIT: Duration = Duration::from_mins(5);
const LOCK_RETRY: Duration = Duration::from_secs(5);
/// Maximum size of a command's output in bytes. It allows for about 100,000 snapshots.
const OUTPUT_MAX: u64 = 128 << 20;
/// Maximum number of lines from restic in an error, and their maximum length in bytes.
const ERROR_LINES: usize = 3;
const ERROR_LINE_MAX: u64 = 4096;

/// The reason why a command has failed. No message contains a credential.
#[derive(Debug, thiserror::Error)]
pub enum ResticError {
    #[error("the password of the repository is wrong")]
    WrongPassword,
    #[error("cannot open the repository: {0}")]
    Unopened(String),
    #[error("the repository is locked by another client: {0}")]
    Locked(String),
    #[error("restic has failed: {0}")]
    Failed(String),
    /// The data to save has not arrived completely.
    #[error("{0}")]
    Input(String),
}

impl From<ResticError> for ApiError {
    fn from(error: ResticError) -> Self {
        Self::Refused { status: StatusCode::BAD_GATEWAY, message: error.to_string() }
    }
}

impl From<io::Error> for ResticError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

/// A repository, as one cluster uses it.
#[derive(Clone)]
pub struct Restic {
    pub repository: Repository,
    pub cluster: String,
    pub cgroup_parent: String,
}

/// A snapshot that has been written, and does not count yet.
#[derive(Debug, Deserialize)]
pub struct Written {
    snapshot_id: String,
    /// Size of the new data in bytes, before compression.
    pub data_added: u64,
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

    /// Returns the snapshot if mesh has written it completely.
    fn parse(&self) -> Option<Snapshot> {
        let file = self.paths.as_ref()?.first()?.strip_prefix('/').filter(|_| self.has_tag(COMPLETE))?;
        let image = self.tags.iter().flatten().find_map(|tag| tag.strip_prefix(IMAGE_TAG));
        let item = match (image, file.strip_prefix("volume-").and_then(|it| it.strip_suffix(".tar"))) {
            (Some(reference), _) => Item::Image(reference.to_owned()),
            (None, Some(name)) => {
                let (name, host) =
                    name.split_once('@').map_or((name, None), |(name, host)| (name, Some(host.to_owned())));
                Volume::is_valid_name(name).then(|| Item::Volume { name: name.to_owned(), host })?
            }
            (None, None) => Item::State,
        };
        let at = Timestamp(self.time.parse::<jiff::Timestamp>().ok()?.as_nanosecond().try_into().ok()?);
        let cluster =
            self.hostname.strip_prefix(HOST_PREFIX).filter(|_| file == file_name(&item))?.to_owned();
        let ends_complete_run = item == Item::State && !self.has_tag(PARTIAL_RUN);
        Some(Snapshot { id: self.id.clone(), cluster, at, item, ends_complete_run })
    }
}

fn file_name(item: &Item) -> String {
    match item {
        Item::State => STATE_FILE.to_owned(),
        Item::Image(reference) => format!("image-{}.tar", reference.replace('/', "%")),
        Item::Volume { .. } => format!("volume-{}.tar", item.name()),
    }
}

/// Reads restic's standard error into `lines`. Keeps the first lines and the last one, without stack traces. Returns `true`
/// as soon as an error appears that restic would retry in vain.
async fn read_errors(stderr: ChildStderr, lines: &mut Vec<String>) -> bool {
    #[derive(Deserialize)]
    struct ExitError {
        message: String,
    }
    let (mut stderr, mut bytes) = (BufReader::new(stderr), Vec::new());
    while (&mut stderr)
        .take(ERROR_LINE_MAX)
        .read_until(b'\n', &mut bytes)
        .await
        .is_ok_and(|length| length > 0)
    {
        let text = serde_json::from_slice(&bytes)
            .map_or_else(|_| String::from_utf8_lossy(&bytes).into(), |it: ExitError| it.message);
        bytes.clear();
        let noise = ["\t", "github.com/", "golang.org/", "main.", "runtime.", "Is there a repository"];
        for line in
            text.lines().filter(|line| !line.is_empty() && !noise.iter().any(|it| line.starts_with(it)))
        {
            // Only the cause of a retry is of interest.
            let cause =
                line.split_once("returned error, retrying after ").and_then(|it| it.1.split_once(": "));
            let line = cause.map_or(line, |it| it.1).trim_start_matches("Fatal: ").to_owned();
            // ssh states its reason in its last line.
            if line.starts_with(SSH_PREFIX) {
                lines.retain(|it| !it.starts_with(SSH_PREFIX));
            }
            if !lines.contains(&line) {
                lines.truncate(ERROR_LINES - 1);
                lines.push(line);
            }
        }
        if text.contains("retrying after") && PERMANENT.iter().any(|it| text.contains(it)) {
            return true;
        }
    }
    false
}

async fn read_output(stdout: ChildStdout) -> io::Result<Vec<u8>> {
    let mut output = Vec::new();
    stdout.take(OUTPUT_MAX).read_to_end(&mut output).await.map(|_| output)
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| {
        io::Error::new(io::ErrorKind::TimedOut, format!("it has made no progress for {} s", limit.as_secs()))
    };
    timeout(limit, work).await.map_err(late)?
}

impl Restic {
    fn host(&self) -> String {
        format!("{HOST_PREFIX}{}", self.cluster)
    }

    /// Runs restic while `talk` uses its standard input and output. Kills restic if `talk` fails, or if the future is dropped.
    async fn run<T>(
        &self,
        args: &[&str],
        talk: impl AsyncFnOnce(ChildStdin, ChildStdout) -> io::Result<T>,
    ) -> Result<T, ResticError> {
        let mut command = mesh_runtime::restic::command(&self.repository, &self.host(), &self.cgroup_parent);
        command.arg("--no-cache").args(args).kill_on_drop(true);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let (Some(stdin), Some(stdout), Some(stderr)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            return Err(ResticError::Failed("it has no standard streams".to_owned()));
        };
        let mut lines = Vec::new();
        let outcome = {
            let finish = async {
                let talked = talk(stdin, stdout).await;
                if talked.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::BrokenPipe) {
                    return talked.map_err(Some);
                }
                match within(QUERY_TIMEOUT, child.wait()).await.map_err(Some)? {
                    status if status.success() => talked.map_err(Some),
                    status => Err(status
                        .code()
                        .is_none()
                        .then(|| io::Error::other(format!("it was ended by {status}")))),
                }
            };
            let mut errors = std::pin::pin!(read_errors(stderr, &mut lines).fuse());
            let outcome = tokio::select! {
                outcome = finish => outcome,
                true = errors.as_mut() => Err(None),
            };
            drop(child.start_kill());
            // A child of restic may keep the pipe open.
            if !errors.is_terminated() {
                drop(timeout(Duration::from_secs(1), errors).await);
            }
            outcome
        };
        outcome
            .map_err(|cause| self.classify(cause.map(|it| it.to_string()).into_iter().chain(lines).collect()))
    }

    fn classify(&self, mut lines: Vec<String>) -> ResticError {
        let Repository { location, password, variables, .. } = &self.repository;
        lines.retain(|line| line != location.expose());
        let is_secret =
            |name: &str| ["KEY", "SECRET", "PASSWORD", "TOKEN", "SAS"].iter().any(|it| name.contains(it));
        let secrets = variables.iter().filter(|(name, _)| is_secret(name)).map(|(_, value)| value.expose());
        let secrets = secrets.chain([password.expose()]).chain(password_in(location.expose()));
        // A short value would also match ordinary words.
        match secrets
            .filter(|it| it.len() >= 8)
            .fold(lines.join("; "), |text, secret| text.replace(secret, "***"))
        {
            text if text.contains("wrong password or no key found") => ResticError::WrongPassword,
            text if text.contains("unable to open config file") || text.contains(NO_BUCKET) => {
                ResticError::Unopened(text)
            }
            text if text.contains("repository is already locked") => ResticError::Locked(text),
            // restic can exit before it has passed on ssh's reason.
            text if text.contains("unable to start the sftp session") && !text.contains(SSH_PREFIX) => {
                ResticError::Failed(
                    text + "; check the server's address, its key in --ssh-known-hosts, and --ssh-key",
                )
            }
            text => ResticError::Failed(text),
        }
    }

    async fn output(&self, args: &[&str], limit: Duration) -> Result<Vec<u8>, ResticError> {
        self.run(args, async |_, stdout| within(limit, read_output(stdout)).await).await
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
        let output = self.output(&["snapshots", "--no-lock", "--json"], QUERY_TIMEOUT).await?;
        let listed: Option<_> = serde_json::from_slice(&output).map_err(io::Error::from)?;
        Ok(listed.unwrap_or_default())
    }

    /// Returns the complete snapshots of all clusters, oldest first. Writes nothing.
    pub async fn snapshots(&self) -> Result<Vec<Snapshot>, ResticError> {
        let mut all: Vec<_> = self.list().await?.iter().filter_map(Listed::parse).collect();
        all.sort_by(|one, other| (one.at, &one.item).cmp(&(other.at, &other.item)));
        Ok(all)
    }

    /// Writes `data` as a snapshot of `item` with the time `at`. Fails if `data` yields an error.
    pub async fn write(
        &self,
        item: &Item,
        at: Timestamp,
        data: impl Stream<Item = Result<Bytes, String>>,
    ) -> Result<Written, ResticError> {
        let time = jiff::Timestamp::from_nanosecond(at.0.into())
            .map_err(io::Error::other)?
            .strftime("%F %T")
            .to_string();
        let (file, tag) = (file_name(item), format!("{IMAGE_TAG}{}", item.name()));
        let mut args =
            vec!["backup", "--json", "--quiet", "--time", &time, "--stdin", "--stdin-filename", &file];
        args.extend(matches!(item, Item::Image(_)).then_some(["--tag", &tag]).into_iter().flatten());
        let (mut data, mut input_error) = (std::pin::pin!(data), None);
        // The pipe stays open until restic has been killed. At its end, restic would save the truncated input.
        let mut open = None;
        let talk = async |stdin: ChildStdin, stdout| {
            let stdin = open.insert(stdin);
            while let Some(chunk) = within(STALL_TIMEOUT, data.next().map(Ok)).await? {
                let chunk =
                    chunk.map_err(|error| input_error = Some(error)).map_err(|()| io::Error::other(""))?;
                within(STALL_TIMEOUT, stdin.write_all(&chunk)).await?;
            }
            open = None;
            within(STALL_TIMEOUT, read_output(stdout)).await
        };
        let output = self
            .run(&args, talk)
            .await
            .map_err(|error| input_error.take().map_or(error, ResticError::Input))?;
        let summary =
            output.split(|byte| *byte == b'\n').rev().find_map(|line| serde_json::from_slice(line).ok());
        summary.ok_or_else(|| ResticError::Failed("it has not reported a snapshot".to_owned()))
    }

    /// Makes the snapshots count. `is_partial_run` marks a state whose run has not saved everything else.
    pub async fn complete(&self, written: &[Written], is_partial_run: bool) -> Result<(), ResticError> {
        let tags = if is_partial_run { format!("{COMPLETE},{PARTIAL_RUN}") } else { COMPLETE.to_owned() };
        let mut args = vec!["tag", "--add", &tags];
        args.extend(written.iter().map(|it| it.snapshot_id.as_str()));
        self.locking(&args, STALL_TIMEOUT).await
    }

    /// Fails unless each item has a complete snapshot with the time `at`. `restic tag` succeeds even if it saves no tag.
    pub async fn verify(&self, items: &[Item], at: Timestamp) -> Result<(), ResticError> {
        let mut all = self.snapshots().await?;
        all.retain(|it| it.cluster == self.cluster && it.at == at);
        if items.iter().all(|item| all.iter().any(|it| it.item == *item)) {
            return Ok(());
        }
        Err(ResticError::Failed("it could not mark the snapshot as complete".to_owned()))
    }

    /// Sends the file in a snapshot to `to`, and marks the end only if restic has verified all of it. Succeeds early if
    /// the receiver is dropped. Writes nothing to the repository.
    pub async fn read(&self, snapshot: &str, item: &Item, to: Sender) -> Result<(), ResticError> {
        let talk = async |_, mut stdout: ChildStdout| loop {
            let mut chunk = Vec::with_capacity(64 << 10);
            if within(STALL_TIMEOUT, stdout.read_buf(&mut chunk)).await? == 0 {
                return Ok(());
            } else if !within(STALL_TIMEOUT, to.send(chunk.into()).map(Ok)).await? {
                return Err(io::Error::other("the receiver has stopped"));
            }
        };
        match self.run(&["dump", "--no-lock", snapshot, &format!("/{}", file_name(item))], talk).await {
            Err(_) if to.is_closed() => {}
            Err(error) => return Err(error),
            Ok(()) => to.end().await,
        }
        Ok(())
    }

    /// Verifies the repository's structure, and reads one `part` of the data or all of it.
    pub async fn check(&self, part: Option<u8>) -> Result<(), ResticError> {
        let extent =
            part.map_or("--read-data".to_owned(), |part| format!("--read-data-subset={part}/{CHECK_PARTS}"));
        self.locking(&["check", "--quiet", &extent], MAINTENANCE_TIMEOUT).await
    }

    /// Returns the IDs of this cluster's complete snapshots that the retention does not keep. The policy applies to each
    /// file separately, so it keeps the last snapshot of every volume. The states of partial runs displace no others.
    pub async fn outdated(&self, settings: &BackupSettings) -> Result<BTreeSet<String>, ResticError> {
        #[derive(Deserialize)]
        struct Group {
            remove: Option<Vec<Listed>>,
        }
        let BackupSettings { keep_daily, keep_weekly, keep_monthly, .. } = settings;
        let command = format!(
            "forget --dry-run --no-lock --json --host {} --tag {COMPLETE} --group-by paths,tags --keep-last 1 --keep-within 1d \
             --keep-daily {keep_daily} --keep-weekly {keep_weekly} --keep-monthly {keep_monthly}",
            self.host()
        );
        let output = self.output(&command.split(' ').collect::<Vec<_>>(), STALL_TIMEOUT).await?;
        // Without snapshots, restic prints nothing.
        let groups = serde_json::Deserializer::from_slice(&output).into_iter::<Option<Vec<Group>>>().next();
        let groups = groups.transpose().map_err(io::Error::from)?.flatten().unwrap_or_default();
        Ok(groups.into_iter().filter_map(|it| it.remove).flatten().map(|it| it.id).collect())
    }

    /// Forgets this cluster's incomplete snapshots and those that `select` returns. Then deletes the unused data.
    pub async fn prune(&self, select: impl FnOnce(&[Snapshot]) -> Vec<String>) -> Result<(), ResticError> {
        let mut own = self.list().await?;
        own.retain(|it| it.hostname == self.host());
        let mut ids = select(&own.iter().filter_map(Listed::parse).collect::<Vec<_>>());
        ids.extend(own.into_iter().filter(|it| !it.has_tag(COMPLETE)).map(|it| it.id));
        for ids in ids.chunks(1000) {
            let args: Vec<_> =
                ["forget", "--quiet"].into_iter().chain(ids.iter().map(String::as_str)).collect();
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
        serde_json::from_value::<Listed>(listed).unwrap().parse().map(|it| it.item)
    }

    #[test]
    fn only_complete_snapshots_of_mesh_count() {
        let volume = Item::Volume { name: "db".to_owned(), host: Some("n1@7rav5ew31z34".to_owned()) };
        assert_eq!(parse("mesh-a", "/volume-db@n1@7rav5ew31z34.tar", &[COMPLETE]), Some(volume));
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
