//! The daemon's side: starts the server, or finds the one of an earlier daemon, and tells it its settings.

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

/// How long the server may take for anything.
const PATIENCE: Duration = Duration::from_secs(5);

/// Bytes of its longest answer.
const ANSWER_MAX: u64 = 1 << 20;

/// Why the server does not do as it is told.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// It runs another binary, or at another address.
    #[error("the encryption server is of another daemon")]
    Foreign,
    /// It did not start.
    #[error("the encryption server does not start: {reason}")]
    Start {
        /// Its own words.
        reason: String,
    },
    /// It is not there, or does not answer.
    #[error("the encryption server does not answer: {0}")]
    Io(#[from] io::Error),
}

/// The server at a control socket, whether it runs or not.
#[derive(Debug, Clone)]
pub struct Server(pub PathBuf);

impl Server {
    /// Starts it, and waits until it serves. It has no settings yet.
    pub async fn start(&self, device: File, address: Ipv4Addr) -> Result<(), ServerError> {
        let mut command = Command::new(BINARY);
        command.arg(SUBCOMMAND).arg(address.to_string()).arg(&self.0).env_clear();
        // tokio reaps it.
        let mut child = command.stdin(device).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let said = read_line(child.stdout.take().ok_or(io::Error::from(io::ErrorKind::BrokenPipe))?).await?;
        if said == READY { Ok(()) } else { Err(ServerError::Start { reason: said }) }
    }

    /// Tells it its settings, and gives the peers that it has a session with.
    pub async fn configure(
        &self,
        address: Ipv4Addr,
        settings: &Settings,
    ) -> Result<BTreeSet<Ipv4Addr>, ServerError> {
        let mut server = UnixStream::connect(&self.0).await?;
        if serde_json::from_str(&read_line(&mut server).await?).ok() != Some(Identity::new(address)?) {
            return Err(ServerError::Foreign);
        }
        timeout(PATIENCE, server.write_all(line(settings)?.as_bytes())).await.map_err(io::Error::from)??;
        Ok(serde_json::from_str(&read_line(server).await?).map_err(io::Error::from)?)
    }

    /// Returns when it does not run.
    pub async fn gone(&self) {
        if let Ok(server) = UnixStream::connect(&self.0).await {
            closed(server).await;
        }
    }

    /// Ends it, if it runs, whatever state it is in. Its device is free a moment later.
    pub async fn end(&self) {
        let has_ended = match UnixStream::connect(&self.0).await {
            Ok(server) => {
                let pid = server.peer_cred().ok().and_then(|peer| peer.pid()).filter(|pid| *pid > 1);
                pid.is_some_and(|pid| kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok())
                    && timeout(PATIENCE, closed(server)).await.is_ok()
            }
            Err(error) => error.kind() == io::ErrorKind::ConnectionRefused,
        };
        // One that stays keeps the next from starting, and has to be found again.
        if has_ended {
            let _ = std::fs::remove_file(&self.0);
        }
    }
}

async fn closed(server: UnixStream) {
    let _ = server.take(ANSWER_MAX).read_to_end(&mut Vec::new()).await;
}

/// The server says one line and then waits, so nothing is lost with the buffer.
async fn read_line(from: impl AsyncRead + Unpin) -> io::Result<String> {
    let line = timeout(PATIENCE, BufReader::new(from.take(ANSWER_MAX)).lines().next_line()).await??;
    line.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
