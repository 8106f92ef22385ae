//! Starts the DNS server by re-executing the daemon's binary. The new process outlives the daemon.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::protocol::Identity;
use crate::server::{READY, file_identity, netns_inode};

/// Maximum time to wait for a new server to report that it is ready.
const START_TIMEOUT: Duration = Duration::from_secs(15);

/// The settings with which a DNS server process is started.
#[derive(Debug, Clone)]
pub struct Launch {
    /// Path of the executable. The daemon uses `/proc/self/exe`.
    pub exe: PathBuf,
    /// Arguments that precede the server's own flags. The daemon passes its hidden `dns-server` subcommand.
    pub subcommand: Vec<OsString>,
    /// Path of the network namespace to listen in. `None` selects the process's own namespace.
    pub netns: Option<PathBuf>,
    /// UDP and TCP address at which the server receives queries from tasks.
    pub listen: SocketAddr,
    /// Address at which the server receives queries from host processes, if any.
    pub node: Option<SocketAddr>,
    /// Path of the Unix control socket.
    pub control: PathBuf,
    /// Path of the file in which the server persists the latest DNS table.
    pub state: PathBuf,
    /// The TCP address on which the daemon listens for other nodes. The DNS server keeps this address bound, so that
    /// another user's process cannot bind it while the daemon restarts.
    pub hold: Option<SocketAddr>,
    /// Directory of the pinned BPF maps.
    pub maps: PathBuf,
    /// Path of the log file, to which the server's standard error is appended unless the daemon logs to the journal.
    pub log: PathBuf,
}

impl Launch {
    /// Returns whether a running server has the executable, address and network namespace that these settings specify.
    pub fn matches(&self, running: &Identity) -> bool {
        running.listen == self.listen
            && file_identity(&self.exe).is_ok_and(|executable| executable == running.executable)
            && netns_inode(self.netns.as_deref()).is_ok_and(|netns| netns == running.netns)
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.exe);
        command.args(&self.subcommand).arg("--listen").arg(self.listen.to_string());
        command.arg("--control").arg(&self.control).arg("--state").arg(&self.state);
        command.arg("--maps").arg(&self.maps);
        if let Some(netns) = &self.netns {
            command.arg("--netns").arg(netns);
        }
        if let Some(address) = self.node {
            command.arg("--node").arg(address.to_string());
        }
        if let Some(address) = self.hold {
            command.arg("--hold").arg(address.to_string());
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(false);
        command
    }
}

/// An error in starting the DNS server process.
#[derive(Debug, thiserror::Error)]
pub enum SpawnError {
    /// An operation on the log file or the child process failed.
    #[error("cannot {action} {}: {error}", .path.display())]
    Io {
        /// The failed operation, as a verb phrase for the error message.
        action: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    /// The process exited before it was ready.
    #[error("the DNS server exited during startup ({status}); see the journal or {}", .log.display())]
    Ended {
        status: ExitStatus,
        /// Path of the server's log file.
        log: PathBuf,
    },
    /// The process did not become ready in time and was killed.
    #[error("the DNS server did not become ready within {} s; see the journal or {}", START_TIMEOUT.as_secs(), .log.display())]
    TimedOut {
        /// Path of the server's log file.
        log: PathBuf,
    },
}

/// Starts the server, waits until it accepts queries and control connections, and returns its process ID. A background
/// task reaps the process when it exits.
///
/// Fails if the process cannot be spawned, exits early or is not ready within 15 seconds.
pub async fn spawn_server(launch: &Launch) -> Result<u32, SpawnError> {
    let fail = |action, path: &PathBuf| {
        let path = path.clone();
        move |error| SpawnError::Io { action, path, error }
    };
    let log = File::options().create(true).append(true).open(&launch.log);
    let log = log.map_err(fail("open log file", &launch.log))?;
    let mut command = launch.command();
    mesh_process::journal::share_with(command.stderr(log).as_std_mut());
    let mut child = command.spawn().map_err(fail("run the DNS server executable", &launch.exe))?;
    let pid = child.id().unwrap_or_default();
    match timeout(START_TIMEOUT, ready(&mut child)).await {
        Ok(Ok(true)) => {
            tokio::spawn(reap(child));
            Ok(pid)
        }
        Ok(Ok(false)) => {
            let status = child.wait().await.map_err(fail("wait for", &launch.exe))?;
            Err(SpawnError::Ended { status, log: launch.log.clone() })
        }
        Ok(Err(error)) => Err(fail("read the output of", &launch.exe)(error)),
        Err(_) => {
            child.kill().await.map_err(fail("kill", &launch.exe))?;
            Err(SpawnError::TimedOut { log: launch.log.clone() })
        }
    }
}

/// Reads the first line of the child's standard output and returns whether it is [`READY`].
async fn ready(child: &mut Child) -> io::Result<bool> {
    let Some(stdout) = child.stdout.take() else { return Ok(false) };
    let mut line = String::new();
    BufReader::new(stdout).read_line(&mut line).await?;
    Ok(line.trim_end() == READY)
}

async fn reap(mut child: Child) {
    match child.wait().await {
        Ok(status) => tracing::info!(%status, "DNS server exited"),
        Err(error) => tracing::warn!(%error, "cannot get the exit status of the DNS server"),
    }
}
