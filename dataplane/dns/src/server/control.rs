//! The DNS server's side of the control socket. The daemon's side is [`crate::client`].

use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UdpSocket, UnixListener, UnixStream};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, watch};

use super::ShutdownReason;
use super::resolver::Resolver;
use super::table_writer::TableWriter;
use crate::fd_passing;
use crate::protocol::{
    Command, CommandReply, Frame, FrameError, Identity, LIFECYCLE, Lifecycle, LifecycleReply, PROTOCOL,
    Published,
};
use crate::table::Table;

/// File mode of the control socket. Only the server's user and group may connect.
const MODE: u32 = 0o660;

/// The state that all control connections share.
#[derive(Debug)]
pub struct Control {
    pub resolver: Arc<Resolver>,
    /// The description of this DNS server that a client receives in the control socket handshake.
    pub identity: Identity,
    /// The UDP socket for DNS queries. It is handed over to the new server process that replaces this one.
    pub udp: Arc<UdpSocket>,
    /// A duplicate of the TCP listener's descriptor. It is handed over to the new server process that replaces this
    /// one.
    pub tcp: std::net::TcpListener,
    /// The writer that saves each DNS table from the daemon to the state file.
    pub table_writer: Arc<TableWriter>,
    /// The channel that shuts down the DNS server when a `ShutdownReason` is sent on it.
    pub end: watch::Sender<Option<ShutdownReason>>,
    /// A lock that ensures that only one new DNS table is installed at a time.
    pub publishing: Mutex<()>,
}

/// The control socket's path, with the device and inode numbers that identify this server's socket file.
#[derive(Debug)]
pub struct ControlFile {
    path: PathBuf,
    identity: (u64, u64),
}

impl ControlFile {
    /// Binds the control socket at a temporary path and renames it to `path`. The rename atomically replaces the socket
    /// file of any previous DNS server process.
    pub fn bind(path: &Path) -> io::Result<(UnixListener, Self)> {
        let new = path.with_added_extension(std::process::id().to_string());
        remove_if_exists(&new)?;
        let listener = UnixListener::bind(&new)?;
        std::fs::set_permissions(&new, std::fs::Permissions::from_mode(MODE))?;
        let identity = file_identity(&new)?;
        std::fs::rename(&new, path)?;
        Ok((listener, Self { path: path.to_owned(), identity }))
    }

    /// Removes the socket file, unless another server has replaced it.
    pub fn remove(&self) -> io::Result<()> {
        match file_identity(&self.path) {
            Ok(identity) if identity == self.identity => remove_if_exists(&self.path),
            _ => Ok(()),
        }
    }
}

/// Returns the device and inode number of the file at `path`.
pub fn file_identity(path: &Path) -> io::Result<(u64, u64)> {
    std::fs::metadata(path).map(|file| (file.dev(), file.ino()))
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

/// Accepts control connections for as long as the server runs.
pub async fn serve(control: Arc<Control>, listener: UnixListener) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let control = Arc::clone(&control);
                tokio::spawn(async move {
                    if let Err(error) = control.handle_connection(stream).await {
                        tracing::warn!(%error, "control connection failed");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a control connection");
                tokio::time::sleep(super::tcp::ACCEPT_PAUSE).await;
            }
        }
    }
}

impl Control {
    async fn handle_connection(&self, mut stream: UnixStream) -> Result<(), FrameError> {
        let mut table = Table::default();
        while let Some(frame) = Frame::read(&mut stream).await? {
            match frame.protocol {
                LIFECYCLE => self.lifecycle(&mut stream, &frame).await?,
                PROTOCOL => self.command(&mut stream, &frame, &mut table).await?,
                other => {
                    tracing::warn!(
                        protocol = other,
                        "received a control frame with an unsupported protocol version"
                    );
                    reply(&mut stream, LIFECYCLE, &LifecycleReply::Unsupported).await?;
                }
            }
        }
        Ok(())
    }

    async fn lifecycle(&self, stream: &mut UnixStream, frame: &Frame) -> Result<(), FrameError> {
        match frame.decode() {
            Ok(Lifecycle::Hello) => {
                reply(stream, LIFECYCLE, &LifecycleReply::Hello(self.identity.clone())).await
            }
            Ok(Lifecycle::HandOver) => {
                // Write the state file before handing the DNS sockets to the new server process, which loads its
                // initial DNS table from that file.
                self.table_writer.flush().await;
                reply(stream, LIFECYCLE, &LifecycleReply::Sockets).await?;
                Ok(fd_passing::send(stream, [self.udp.as_fd(), self.tcp.as_fd()]).await?)
            }
            Ok(Lifecycle::Exit) => {
                let done = reply(stream, LIFECYCLE, &LifecycleReply::Exiting).await;
                self.end.send_replace(Some(ShutdownReason::Replaced));
                done
            }
            Err(error) => {
                tracing::warn!(%error, "cannot decode a request on the DNS control socket; expected handshake, handover or exit");
                reply(stream, LIFECYCLE, &LifecycleReply::Unsupported).await
            }
        }
    }

    /// Executes the command in `frame` and replies on `stream`. `table` is the DNS table that the client last sent on
    /// this connection, to which incremental updates are applied.
    async fn command(
        &self,
        stream: &mut UnixStream,
        frame: &Frame,
        table: &mut Table,
    ) -> Result<(), FrameError> {
        let answer = match frame.decode()? {
            Command::Publish(whole) => {
                *table = whole;
                self.publish(table.clone()).await
            }
            Command::Update(update) => {
                table.apply(update);
                self.publish(table.clone()).await
            }
            Command::Stats => CommandReply::Stats(self.resolver.stats()),
            Command::Explain(question) => CommandReply::Explained(self.resolver.explain(&question).await),
            Command::Destinations(wanted) => {
                CommandReply::Destinations(self.resolver.destinations.take(&wanted))
            }
            Command::Watch => return self.stream_query_log(stream).await,
        };
        reply(stream, PROTOCOL, &answer).await
    }

    /// Streams the query log to the client until the client closes the connection.
    async fn stream_query_log(&self, stream: &mut UnixStream) -> Result<(), FrameError> {
        let mut answered = self.resolver.log.watch();
        reply(stream, PROTOCOL, &CommandReply::Watching).await?;
        loop {
            tokio::select! {
                // A client that follows the query log sends no further requests. Stop streaming if it sends any data or
                // closes the connection.
                _ = stream.read_u8() => return Ok(()),
                next = answered.recv() => match next {
                    Ok(question) => reply(stream, PROTOCOL, &CommandReply::Answered(question)).await?,
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return Ok(()),
                },
            }
        }
    }

    /// Indexes and activates `table`, and persists it in the background. Indexing a large table takes milliseconds, so
    /// it runs in `block_in_place` to avoid delaying queries.
    async fn publish(&self, mut table: Table) -> CommandReply {
        let _guard = self.publishing.lock().await;
        let unusable = tokio::task::block_in_place(|| self.resolver.publish(&table));
        for left_out in &unusable {
            tracing::warn!(zone = left_out.zone, name = ?left_out.name, "skipping invalid DNS name in the table");
        }
        let version = table.version;
        // Include recently removed services in the state file. Otherwise, a restarted DNS server would forward queries
        // for those services to the upstream resolvers. After a restart, the server treats the services as existing
        // until the daemon sends the next DNS table.
        table.services.extend(self.resolver.table().iter().flat_map(|index| index.former_services()));
        self.table_writer.save(Arc::new(table));
        let unusable = u32::try_from(unusable.len()).unwrap_or(u32::MAX);
        CommandReply::Published(Published { version, unusable })
    }
}

async fn reply<T: minicbor::Encode<()>>(
    stream: &mut UnixStream,
    protocol: u16,
    body: &T,
) -> Result<(), FrameError> {
    Ok(stream.write_all(&Frame::encode(protocol, body)?).await?)
}
