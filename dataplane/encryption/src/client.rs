//! Client that meshd uses to start, configure and stop the encryption server. It can also connect to a server that a
//! previous meshd process started.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::timeout;

use crate::protocol::{BINARY, Identity, READY, Settings, line};
use crate::server::SUBCOMMAND;

/// Timeout for each read from the encryption server, each write to it, and each wait for it to start or exit.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a response from the server, in bytes.
const MAX_RESPONSE_SIZE: u64 = 1 << 20;

/// Error from starting or configuring the encryption server.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The running server uses a different meshd binary or listens on a different address.
    #[error(
        "the running encryption server was started from another meshd binary, or listens on the wrong \
         address"
    )]
    Foreign,
    /// The server reported an error during startup.
    #[error("cannot start the encryption server: {reason}")]
    Start {
        /// Error message printed by the server.
        reason: String,
    },
    /// The server could not be spawned, is not running or did not respond in time.
    #[error("cannot communicate with the encryption server: {0}")]
    Io(#[from] io::Error),
}

/// Handle to the encryption server, identified by the path of its control socket. The server need not be running.
#[derive(Debug, Clone)]
pub struct Server(pub PathBuf);

impl Server {
    /// Spawns the encryption server, passes it the TAP device `device`, and waits until the server is listening on
    /// `address`. The server has no keys or peers until [`Self::configure`] is called.
    pub async fn start(&self, device: File, address: Ipv4Addr) -> Result<(), ServerError> {
        let mut command = Command::new(BINARY);
        command.arg(SUBCOMMAND).arg(address.to_string()).arg(&self.0).env_clear();
        mesh_process::journal::share_with(command.stderr(Stdio::null()).as_std_mut());
        // There is no need to wait for the child process, because tokio reaps it when it exits.
        let mut child = command.stdin(device).stdout(Stdio::piped()).spawn()?;
        let status =
            read_line(child.stdout.take().ok_or(io::Error::from(io::ErrorKind::BrokenPipe))?).await?;
        if status == READY { Ok(()) } else { Err(ServerError::Start { reason: status }) }
    }

    /// Sends `settings` to the encryption server. Returns the peer nodes with which the server has a live session.
    ///
    /// Fails with [`ServerError::Foreign`] if the server runs a different binary or does not listen on `address`.
    pub async fn configure(
        &self,
        address: Ipv4Addr,
        settings: &Settings,
    ) -> Result<BTreeSet<Ipv4Addr>, ServerError> {
        let mut server = UnixStream::connect(&self.0).await?;
        if serde_json::from_str(&read_line(&mut server).await?).ok() != Some(Identity::new(address)?) {
            return Err(ServerError::Foreign);
        }
        timeout(TIMEOUT, server.write_all(line(settings)?.as_bytes())).await.map_err(io::Error::from)??;
        Ok(serde_json::from_str(&read_line(server).await?).map_err(io::Error::from)?)
    }

    /// Waits until the server exits. Returns immediately if it is not running.
    pub async fn gone(&self) {
        if let Ok(server) = UnixStream::connect(&self.0).await {
            closed(server).await;
        }
    }

    /// Kills the server with `SIGKILL` if it is running. The kernel releases its TAP device shortly afterwards.
    pub async fn end(&self) {
        let has_ended = match UnixStream::connect(&self.0).await {
            Ok(server) => {
                let pid = server.peer_cred().ok().and_then(|peer| peer.pid()).filter(|pid| *pid > 1);
                pid.is_some_and(|pid| kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok())
                    && timeout(TIMEOUT, closed(server)).await.is_ok()
            }
            Err(error) => error.kind() == io::ErrorKind::ConnectionRefused,
        };
        // Remove the control socket only if the server process has exited. If the server is still running, the next
        // call to `end` needs the socket to look up the server's PID.
        if has_ended {
            let _ = std::fs::remove_file(&self.0);
        }
    }
}

/// Waits until the server closes the connection.
async fn closed(server: UnixStream) {
    let _ = server.take(MAX_RESPONSE_SIZE).read_to_end(&mut Vec::new()).await;
}

/// Reads one line, with a timeout. Discarding the read buffer is safe because the server sends only one line at a time.
async fn read_line(from: impl AsyncRead + Unpin) -> io::Result<String> {
    let line = timeout(TIMEOUT, BufReader::new(from.take(MAX_RESPONSE_SIZE)).lines().next_line()).await??;
    line.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
