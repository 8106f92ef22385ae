//! The daemon's client for the DNS server's control socket. The client starts a DNS server or reuses a running one. It
//! then sends the DNS tables from which the server answers queries.

mod launch;
mod query_watch;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mesh_process::essential;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::destinations::DestinationNames;
use crate::lifecycle::{self, LifecycleError};
use crate::protocol::{
    Command, CommandReply, Frame, FrameError, Identity, LIFECYCLE, Lifecycle, LifecycleReply, PROTOCOL,
    Published,
};
use crate::question::{Explanation, Question};
use crate::stats::Stats;
use crate::table::Table;
pub use launch::{Launch, SpawnError, spawn_server};
pub use query_watch::QueryWatch;

/// Maximum time to wait for the server's reply to a control request.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// An error in starting the DNS server or communicating with it.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The connection to the control socket failed, usually because no server is running.
    #[error("cannot connect to the DNS server at {path}: {error}")]
    Connect { path: String, error: std::io::Error },
    /// The `Hello` handshake failed.
    #[error("handshake with the DNS server failed: {0}")]
    Hello(#[from] LifecycleError),
    /// The server belongs to a release with a different control protocol version.
    #[error("the DNS server (pid {pid}) uses control protocol version {protocol}, expected {PROTOCOL}")]
    Incompatible {
        /// The server's protocol version.
        protocol: u16,
        pid: u32,
    },
    /// A frame could not be sent, received or decoded.
    #[error("the connection to the DNS server failed: {0}")]
    Frame(#[from] FrameError),
    /// The reply does not match the request.
    #[error("the DNS server sent an unexpected reply")]
    Unexpected,
    /// The server did not reply in time.
    #[error("the DNS server did not reply to a control request within {} s", REPLY_TIMEOUT.as_secs())]
    TimedOut,
    /// The server has exited, or an earlier error closed the connection. Reconnect with [`DnsControl::adopt_or_spawn`].
    #[error("the connection to the DNS server is closed")]
    Gone,
    /// The server process could not be started.
    #[error(transparent)]
    Spawn(#[from] SpawnError),
}

/// Indicates whether [`DnsControl::adopt_or_spawn`] reused a running server or started a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A DNS server was already running and was reused.
    Adopted,
    /// A new server was started. It may have replaced a running server.
    Started,
}

/// A connection to the DNS server's control socket. Clones share the connection.
///
/// # Examples
///
/// ```no_run
/// use mesh_dns::client::{ControlError, DnsControl, Launch};
/// use mesh_dns::table::Table;
///
/// async fn serve(launch: &Launch, table: &Table) -> Result<(), ControlError> {
///     let (server, _origin) = DnsControl::adopt_or_spawn(launch).await?;
///     server.publish(table).await?;
///     Ok(())
/// }
/// ```
#[derive(Debug, Clone)]
pub struct DnsControl {
    identity: Identity,
    requests: mpsc::Sender<Exchange>,
    gone: watch::Receiver<bool>,
    /// The DNS table that the server last acknowledged on this connection. `None` if the last attempt to send a table
    /// failed or was cancelled.
    published: Arc<Mutex<Option<Table>>>,
}

type ExchangeResult = Result<Frame, ControlError>;

struct Exchange {
    frame: Vec<u8>,
    answer: oneshot::Sender<ExchangeResult>,
}

impl DnsControl {
    /// Connects to the control socket at `control`. Fails if no server responds there, or if the server uses a
    /// different protocol version.
    pub async fn connect(control: &Path) -> Result<Self, ControlError> {
        let (stream, identity) = open(control).await?;
        let (requests, received) = mpsc::channel(16);
        let (gone, is_gone) = watch::channel(false);
        essential::spawn("DNS control connection", async move {
            run_connection(stream, received).await;
            gone.send_replace(true);
        });
        Ok(Self { identity, requests, gone: is_gone, published: Arc::default() })
    }

    /// Connects to the running server if it is compatible and matches `launch`. Otherwise, starts a new server, which
    /// replaces the running one. Fails if the new server cannot be started or reached.
    pub async fn adopt_or_spawn(launch: &Launch) -> Result<(Self, Origin), ControlError> {
        match Self::connect(&launch.control).await {
            Ok(running) if launch.matches(&running.identity) => return Ok((running, Origin::Adopted)),
            Ok(other) => tracing::info!(
                pid = other.pid(),
                "replacing the existing DNS server because its executable, address or network namespace has changed"
            ),
            Err(error) => tracing::info!(%error, "no usable DNS server is running; starting one"),
        }
        spawn_server(launch).await?;
        Ok((Self::connect(&launch.control).await?, Origin::Started))
    }

    /// Returns the server's process ID.
    pub fn pid(&self) -> u32 {
        self.identity.pid
    }

    /// Returns the server's process ID, protocol version and listening address.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Sends a DNS table and waits until the server uses that table for all new queries. After the first table on a
    /// connection, only the changes are sent. Fails if the server does not acknowledge the table's version.
    pub async fn publish(&self, table: &Table) -> Result<Published, ControlError> {
        let mut last = self.published.lock().await;
        let update = last.take().map(|last| Command::Update(last.diff(table)));
        match self.command(&update.unwrap_or_else(|| Command::Publish(table.clone()))).await? {
            CommandReply::Published(published) if published.version == table.version => {
                *last = Some(table.clone());
                Ok(published)
            }
            _ => Err(ControlError::Unexpected),
        }
    }

    /// Fetches the server's query counters and table size.
    pub async fn stats(&self) -> Result<Stats, ControlError> {
        match self.command(&Command::Stats).await? {
            CommandReply::Stats(stats) => Ok(stats),
            _ => Err(ControlError::Unexpected),
        }
    }

    /// Resolves a name on behalf of a task and reports where the answer came from. Other requests on this connection
    /// are blocked while the server waits for upstream resolvers.
    pub async fn explain(&self, question: &Question) -> Result<Explanation, ControlError> {
        match self.command(&Command::Explain(question.clone())).await? {
            CommandReply::Explained(explanation) => Ok(explanation),
            _ => Err(ControlError::Unexpected),
        }
    }

    /// Returns, for each (service, address) pair in `wanted`, the DNS names that the service has resolved to that
    /// address. Also returns the queries that have failed since the previous call.
    pub async fn destinations(
        &self,
        wanted: Vec<(String, std::net::Ipv4Addr)>,
    ) -> Result<DestinationNames, ControlError> {
        match self.command(&Command::Destinations(wanted)).await? {
            CommandReply::Destinations(names) => Ok(names),
            _ => Err(ControlError::Unexpected),
        }
    }

    /// Requests that the server exit, for example when the node leaves the cluster. Returns once the server has
    /// acknowledged the request, which may be before the process has exited.
    pub async fn exit(&self) -> Result<(), ControlError> {
        let frame = self.exchange(Frame::encode(LIFECYCLE, &Lifecycle::Exit)?).await?;
        match frame.decode()? {
            LifecycleReply::Exiting => Ok(()),
            _ => Err(ControlError::Unexpected),
        }
    }

    /// Waits until the control connection is closed, because the server has exited or a request has failed.
    pub async fn gone(&self) {
        // Ignore an error from the wait. It means that the tokio task that owns the connection has ended, so the
        // connection is closed anyway.
        drop(self.gone.clone().wait_for(|gone| *gone).await);
    }

    async fn command(&self, command: &Command) -> Result<CommandReply, ControlError> {
        let frame = self.exchange(Frame::encode(PROTOCOL, command)?).await?;
        if frame.protocol != PROTOCOL {
            return Err(ControlError::Unexpected);
        }
        Ok(frame.decode()?)
    }

    async fn exchange(&self, frame: Vec<u8>) -> ExchangeResult {
        let (answer, answered) = oneshot::channel();
        self.requests.send(Exchange { frame, answer }).await.map_err(|_| ControlError::Gone)?;
        answered.await.map_err(|_| ControlError::Gone)?
    }
}

/// Connects to the control socket and performs the handshake. Fails if the server uses a different protocol version.
async fn open(control: &Path) -> Result<(UnixStream, Identity), ControlError> {
    let connected = UnixStream::connect(control).await;
    let mut stream =
        connected.map_err(|error| ControlError::Connect { path: control.display().to_string(), error })?;
    let identity =
        timeout(REPLY_TIMEOUT, lifecycle::hello(&mut stream)).await.map_err(|_| ControlError::TimedOut)??;
    if identity.protocol != PROTOCOL {
        return Err(ControlError::Incompatible { protocol: identity.protocol, pid: identity.pid });
    }
    Ok((stream, identity))
}

/// Sends one request at a time and waits for its reply. Returns when the server is gone, a request fails, or every
/// handle is dropped.
async fn run_connection(mut stream: UnixStream, mut requests: mpsc::Receiver<Exchange>) {
    loop {
        let exchange = tokio::select! {
            // Close the connection if the socket becomes readable while no request is pending. The server never sends
            // anything except replies, so it has either closed the connection or violated the protocol.
            _ = stream.read_u8() => return,
            exchange = requests.recv() => exchange,
        };
        let Some(Exchange { frame, answer }) = exchange else { return };
        let reply = async {
            stream.write_all(&frame).await.map_err(FrameError::from)?;
            Frame::read(&mut stream).await?.ok_or(ControlError::Gone)
        };
        let answered = timeout(REPLY_TIMEOUT, reply).await.unwrap_or(Err(ControlError::TimedOut));
        let broken = answered.is_err();
        // Pass the reply to the caller. Ignore a send error, which means that the caller has stopped waiting.
        drop(answer.send(answered));
        if broken {
            return;
        }
    }
}
