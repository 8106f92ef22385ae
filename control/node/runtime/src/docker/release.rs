//! The daemon's side of the gate: the two fifos, and the word that lets a task start.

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

/// File names of the fifos in a task's directory.
pub const GO: &str = "go";
pub const REPORT: &str = "report";

/// How long a container that runs may take to come to its gate, and to leave it.
const LIMIT: Duration = Duration::from_secs(10);
/// Time between looks whether it is there. It nearly always is.
const LOOK: Duration = Duration::from_millis(2);
/// Most bytes of a report; its length is the program's name and a sentence.
const REPORT_MAX: u64 = 16 << 10;

/// Creates the fifos. Any user of the container opens them; on the node, the directory keeps others out.
pub fn create_fifos(dir: &Path) -> Result<(), RuntimeError> {
    for name in [GO, REPORT] {
        let path = dir.join(name);
        let created = mkfifo(&path, Mode::empty()).map_err(io::Error::from).and_then(|()| {
            let any = std::os::unix::fs::PermissionsExt::from_mode(0o666);
            std::fs::set_permissions(&path, any)
        });
        created.map_err(RuntimeError::io("create", path))?;
    }
    Ok(())
}

/// Whether a gate holds the task of this directory.
pub fn is_held(dir: &Path) -> bool {
    open(dir).is_ok()
}

/// Fails with `ENXIO` when no gate waits.
fn open(dir: &Path) -> io::Result<Sender> {
    OpenOptions::new().open_sender(dir.join(GO))
}

/// Lets the task of this directory start; returns once its program runs. After a failure it is held as before.
pub async fn release(dir: &Path) -> Result<(), RuntimeError> {
    let io = |doing| RuntimeError::io(doing, dir.join(GO));
    let mut go = wait_for_gate(dir).await.map_err(io("reach the gate at"))?;
    let report = OpenOptions::new().open_receiver(dir.join(REPORT)).map_err(io("hear the gate at"))?;
    // Of a start whose daemon ended before it heard.
    let _earlier = report.try_read(&mut [0; 4096]);
    go.write_all(b"\n").await.map_err(io("open the gate at"))?;
    let mut line = String::new();
    let mut report = BufReader::new(report.take(REPORT_MAX));
    let read = timeout(LIMIT, report.read_line(&mut line)).await;
    let read = read.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
    read.map_err(io("hear the gate at"))?;
    if line.is_empty() {
        return Ok(());
    }
    let unclear = |_| StartFailure { origin: Origin::Task, reason: line.trim().to_owned() };
    Err(RuntimeError::Start(serde_json::from_str(&line).unwrap_or_else(unclear)))
}

async fn wait_for_gate(dir: &Path) -> io::Result<Sender> {
    let deadline = Instant::now() + LIMIT;
    loop {
        match open(dir) {
            Err(error) if error.raw_os_error() == Some(Errno::ENXIO as i32) && Instant::now() < deadline => {
                sleep(LOOK).await;
            }
            other => return other,
        }
    }
}
