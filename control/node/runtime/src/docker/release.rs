//! Starts a task's program by signalling the gate (`gate.rs`), which is the container's first process. This module
//! creates the FIFOs that connect the daemon to the gate, and sends the start byte.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe::{OpenOptions, Sender};
use tokio::time::{Instant, sleep, timeout};

use crate::error::{Origin, RuntimeError, StartFailure};

/// Name of the FIFO that signals the container's first process (the gate) to start the task's program. The FIFO is in
/// the task's directory.
pub const GO: &str = "go";
/// Name of the FIFO on which the container's first process (the gate) reports a failure to start the task's program.
/// The FIFO is in the task's directory.
pub const REPORT: &str = "report";

/// Maximum time to wait for the container's first process (the gate) to open the FIFO for the start signal. The same
/// limit applies again while the gate executes the task's program.
const GATE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between attempts to open the FIFO on which the container waits for its start signal. The first attempt
/// almost always succeeds.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum size in bytes of the error message that a container sends if its program cannot be started. The message
/// holds a program name and one sentence.
const REPORT_MAX: u64 = 16 << 10;

/// Creates the `GO` and `REPORT` FIFOs in `dir`. They carry the container's start signal and any start error.
///
/// Their mode is 0666, so that any user in the container can open them. Unprivileged users on the node cannot open
/// them, because only root can enter `dir`.
pub fn create_fifos(dir: &Path) -> Result<(), RuntimeError> {
    for name in [GO, REPORT] {
        let path = dir.join(name);
        let created = mkfifo(&path, Mode::empty())
            .map_err(io::Error::from)
            .and_then(|()| {
                let any = std::os::unix::fs::PermissionsExt::from_mode(0o666);
                std::fs::set_permissions(&path, any)
            });
        created.map_err(RuntimeError::io("create", path))?;
    }
    Ok(())
}

/// Returns whether the container's first process (the gate) is still waiting for the signal to start the task. `dir` is
/// the task's directory.
pub fn is_held(dir: &Path) -> bool {
    open(dir).is_ok()
}

/// Opens the [`GO`] FIFO in `dir` for writing. Fails with `ENXIO` if the container's first process is not waiting on
/// the FIFO.
fn open(dir: &Path) -> io::Result<Sender> {
    OpenOptions::new().open_sender(dir.join(GO))
}

/// Signals the container's first process (the gate) to execute the task's program, and waits for the result. `dir` is
/// the task's directory.
///
/// Fails if the gate does not respond or cannot execute the program. After a failed exec, the gate waits for another
/// signal.
pub async fn release(dir: &Path) -> Result<(), RuntimeError> {
    let io = |doing| RuntimeError::io(doing, dir.join(GO));
    let mut go = wait_for_gate(dir)
        .await
        .map_err(io("open the container's start FIFO"))?;
    let report = OpenOptions::new()
        .open_receiver(dir.join(REPORT))
        .map_err(RuntimeError::io(
            "open the container's status FIFO",
            dir.join(REPORT),
        ))?;
    // Discard any stale error message that a previous daemon process left unread in the `REPORT` FIFO.
    let _earlier = report.try_read(&mut [0; 4096]);
    go.write_all(b"\n")
        .await
        .map_err(io("write to the container's start FIFO"))?;
    let mut line = String::new();
    let mut report = BufReader::new(report.take(REPORT_MAX));
    let read = timeout(GATE_TIMEOUT, report.read_line(&mut line)).await;
    let read = read.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
    read.map_err(RuntimeError::io(
        "read the container's status FIFO",
        dir.join(REPORT),
    ))?;
    if line.is_empty() {
        return Ok(());
    }
    let unparsed = |_| StartFailure {
        origin: Origin::Task,
        reason: line.trim().to_owned(),
    };
    Err(RuntimeError::Start(
        serde_json::from_str(&line).unwrap_or_else(unparsed),
    ))
}

async fn wait_for_gate(dir: &Path) -> io::Result<Sender> {
    let deadline = Instant::now() + GATE_TIMEOUT;
    loop {
        match open(dir) {
            Err(error) if error.raw_os_error() == Some(Errno::ENXIO as i32) && Instant::now() < deadline => {
                sleep(POLL_INTERVAL).await;
            }
            other => return other,
        }
    }
}
