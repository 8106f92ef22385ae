//! Copies files into and out of tasks that run on the native runtime.
//!
//! A helper process, the shim (`shim/copy.rs`), enters the task to do the copy. The shim is killed if the transfer
//! stalls.

use std::io;
use std::path::Path;
use std::process::Stdio;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdout};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::shim::copy::{CopyReport, READ, STAT, WRITE, WRITE_AS_USER};
use super::spawn;
use super::task_dir::TaskDir;
use crate::copy::{CopyTarget, FileInfo};
use crate::error::RuntimeError;
use crate::images::transfer::{PART_TIMEOUT, Receiver, Sender, channel};

/// Maximum size of one read, in bytes.
const READ_BYTES: usize = 64 << 10;

/// Maximum size in bytes of the JSON line in which the shim reports its result. The line holds either a file's metadata
/// or an error message.
const REPORT_MAX: u64 = 32 << 10;

/// Semaphore that limits the number of concurrent file copies to and from tasks. Further copies wait for a permit.
static COPY_PERMITS: Semaphore = Semaphore::const_new(16);

/// A running `shim copy` process. Dropping it kills the process.
struct CopyShim {
    _permit: Option<SemaphorePermit<'static>>,
    shim: Child,
    output: BufReader<ChildStdout>,
}

impl CopyShim {
    async fn start(
        exe: &Path,
        dir: &TaskDir,
        verb: &str,
        path: &str,
        input: Stdio,
    ) -> Result<Self, RuntimeError> {
        // `acquire` cannot fail, because the semaphore is never closed.
        let permit = COPY_PERMITS.acquire().await.ok();
        let mut shim = tokio::process::Command::from(spawn::command(exe, "copy", dir));
        shim.args([verb, path])
            .stdin(input)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true);
        let started = shim.spawn().and_then(|mut shim| {
            let output = shim.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
            Ok(Self {
                _permit: permit,
                shim,
                output: BufReader::new(output),
            })
        });
        started.map_err(RuntimeError::io("run", exe))
    }

    /// Reads the JSON line in which the shim reports its result. Fails if the shim reports an error or does not respond
    /// in time.
    async fn report(&mut self) -> Result<FileInfo, RuntimeError> {
        let mut line = Vec::new();
        let mut output = (&mut self.output).take(REPORT_MAX);
        let read = with_timeout(output.read_until(b'\n', &mut line)).await;
        let report: Result<CopyReport, _> = read.and_then(|_| Ok(serde_json::from_slice(&line)?));
        let report = report.map_err(RuntimeError::io("copy files of", "a task"))?;
        report.map_err(|(failure, reason)| RuntimeError::Copy { failure, reason })
    }

    /// Reads a tar archive from the shim process and forwards it to the channel `to`. Marks the stream as complete only
    /// if the shim exits successfully.
    async fn send(mut self, to: Sender) -> io::Result<()> {
        loop {
            let mut piece = BytesMut::with_capacity(READ_BYTES);
            if with_timeout(self.output.read_buf(&mut piece)).await? == 0 {
                break;
            }
            if !with_timeout(async { Ok(to.send(piece.freeze()).await) }).await? {
                return Ok(());
            }
        }
        if with_timeout(self.shim.wait()).await?.success() {
            to.end().await;
        }
        Ok(())
    }
}

/// Runs one step of a copy, and fails if it takes longer than [`PART_TIMEOUT`]. A step can hang on the task's file
/// system or on a slow client.
async fn with_timeout<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(PART_TIMEOUT, step)
        .await
        .unwrap_or_else(|_: tokio::time::error::Elapsed| {
            Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("the copy made no progress for {PART_TIMEOUT:?}"),
            ))
        })
}

/// Returns the metadata of `path` inside a running task. `dir` is the task's state directory on the node.
pub async fn stat(exe: &Path, dir: &TaskDir, path: &str) -> Result<FileInfo, RuntimeError> {
    CopyShim::start(exe, dir, STAT, path, Stdio::null())
        .await?
        .report()
        .await
}

/// Returns the metadata and a tar archive of `path` inside a running task. `dir` is the task's state directory on the
/// node.
pub async fn read(exe: &Path, dir: &TaskDir, path: &str) -> Result<(FileInfo, Receiver), RuntimeError> {
    let mut copying = CopyShim::start(exe, dir, READ, path, Stdio::null()).await?;
    let found = copying.report().await?;
    let (sender, archive) = channel();
    tokio::spawn(async move {
        if let Err(error) = copying.send(sender).await {
            tracing::debug!(%error, "failed to finish copying files from a task");
        }
    });
    Ok((found, archive))
}

/// Extracts a tar archive into a running task. `dir` is the task's state directory on the node.
pub async fn write(
    exe: &Path,
    dir: &TaskDir,
    target: &CopyTarget,
    mut archive: Receiver,
) -> Result<(), RuntimeError> {
    let verb = if target.as_user { WRITE_AS_USER } else { WRITE };
    let mut copying = CopyShim::start(exe, dir, verb, &target.directory, Stdio::piped()).await?;
    let mut input = copying.shim.stdin.take();
    while let Some(piece) = archive.next().await {
        let piece: Bytes = piece.map_err(RuntimeError::io("receive files for", "a task"))?;
        let Some(to) = &mut input else { break };
        if let Err(error) = with_timeout(to.write_all(&piece)).await {
            if error.kind() == io::ErrorKind::TimedOut {
                return Err(RuntimeError::io("copy files to", "a task")(error));
            }
            // Stop sending the archive, because the helper process that extracts it has exited. The call to `report`
            // below returns the helper's error.
            break;
        }
    }
    drop(input);
    copying.report().await.map(drop)
}
