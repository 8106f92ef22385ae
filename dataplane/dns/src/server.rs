//! The DNS server process. It outlives the daemon, and a new process can take over its sockets without losing queries.
//!
//! Invariants:
//!
//! - The server receives the tasks' queries in the DNS network namespace, and queries upstream resolvers from the
//!   node's namespace.
//! - It shuts down gracefully on SIGTERM or on an exit request from its successor or the daemon.
//! - It serves the latest published table. Until one is published, it serves the table in its state file.

mod control;
mod explain;
mod host_listener;
mod port_reservation;
mod query_log;
mod resolver;
mod sockets;
mod table_writer;
mod takeover;
mod tcp;
mod udp;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use mesh_process::{essential, quarantine};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::net::{TcpListener, UdpSocket};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, mpsc, watch};
use tokio_util::sync::CancellationToken;

pub use crate::message::Transport;
use crate::protocol::{Identity, PROTOCOL};
use crate::table_file::{self, TableFileError};
pub(crate) use control::file_identity;
use control::{Control, ControlFile};
pub use resolver::{Action, Resolver};
pub use sockets::{ClientKind, ListenError, Sockets, netns_inode};
use table_writer::TableWriter;
use takeover::Predecessor;

/// The line that the server prints to standard output once it is ready to answer queries.
pub const READY: &str = "ready";

/// Number of runtime worker threads.
const THREADS: usize = 2;
/// Maximum time to wait for pending queries at shutdown. The time is long enough for one exchange with an upstream
/// resolver.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Run the DNS server for the tasks on this node
#[derive(Debug, Clone, Parser)]
#[command(name = "dns-server", no_binary_name = true)]
pub struct Args {
    /// Path of the network namespace to listen in [default: the current namespace]
    #[arg(long)]
    pub netns: Option<PathBuf>,
    /// UDP and TCP address on which to serve tasks
    #[arg(long, default_value = "169.254.53.53:53")]
    pub listen: SocketAddr,
    /// Address on which to serve host processes, in the current network namespace [default: disabled]
    #[arg(long)]
    pub node: Option<SocketAddr>,
    /// Path of the Unix control socket
    #[arg(long)]
    pub control: PathBuf,
    /// File in which to persist the latest DNS table
    #[arg(long)]
    pub state: PathBuf,
    /// Cluster address (IP:PORT) of the daemon. The DNS server keeps this port bound so that other users cannot take it
    /// while the daemon restarts
    #[arg(long)]
    pub hold: Option<SocketAddr>,
    /// Directory of the pinned BPF maps that hold the network policy rules
    #[arg(long, default_value = "/run/mesh/bpf/maps")]
    pub maps: PathBuf,
}

/// An error that prevents the DNS server from starting.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The listening sockets could not be opened.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// A system call failed.
    #[error("cannot {action}: {error}")]
    Io {
        /// The failed operation, as a verb phrase for the error message.
        action: String,
        error: io::Error,
    },
}

fn io(action: impl Into<String>) -> impl FnOnce(io::Error) -> ServerError {
    move |error| ServerError::Io { action: action.into(), error }
}

/// The reason for the server's shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShutdownReason {
    /// The process received SIGTERM.
    Terminated,
    /// The daemon, or a new server process that replaces this one, sent an exit request.
    Replaced,
}

/// Runs the DNS server process. `args` are the arguments that follow the subcommand.
///
/// The caller must have set up logging. This function moves the process into a new session and starts its own Tokio
/// runtime, so it must not be called from inside a runtime.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args = match Args::try_parse_from(args) {
        Ok(args) => args,
        Err(error) => {
            drop(error.print());
            return ExitCode::from(64);
        }
    };
    if let Err(error) = nix::unistd::setsid() {
        tracing::debug!(%error, "setsid failed; staying in the current session");
    }
    match start(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!(%error, "cannot start the DNS server");
            ExitCode::FAILURE
        }
    }
}

fn start(args: &Args) -> Result<(), ServerError> {
    // Raise the soft limit on open files to the hard limit. Each TCP connection and each forwarded DNS query needs a
    // file descriptor.
    let (_, hard_limit) =
        getrlimit(Resource::RLIMIT_NOFILE).map_err(|error| io("read the open file limit")(error.into()))?;
    if let Err(error) = setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(THREADS).enable_all().build();
    let runtime = runtime.map_err(io("start the runtime"))?;
    let done = runtime.block_on(run(args));
    runtime.shutdown_background();
    done
}

async fn run(args: &Args) -> Result<(), ServerError> {
    // Handle SIGHUP, because its default action would kill the server.
    let mut hangup = signal(SignalKind::hangup()).map_err(io("handle SIGHUP"))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(io("handle SIGTERM"))?;
    let control = args.control.display();
    let lock = takeover::lock(&args.control).map_err(io(format!("lock {control}")))?;
    let found = Predecessor::find(&args.control).await;
    let mut predecessor = found.map_err(io("stop the previous DNS server"))?;
    let sockets = sockets(args, predecessor.as_mut()).await?;
    let server = Server::start(sockets, args)?;
    if let Some(predecessor) = predecessor {
        predecessor.request_exit().await.map_err(io("stop the previous DNS server"))?;
    }
    drop(lock);
    if let Some(address) = args.hold {
        essential::spawn("port reservation", port_reservation::hold(address));
    }
    report_ready();
    loop {
        tokio::select! {
            _ = hangup.recv() => tracing::debug!("ignoring SIGHUP"),
            _ = terminate.recv() => { server.end.send_replace(Some(ShutdownReason::Terminated)); }
            end = server.ended() => {
                server.finish(end).await;
                return Ok(());
            }
        }
    }
}

async fn sockets(args: &Args, predecessor: Option<&mut Predecessor>) -> Result<Sockets, ListenError> {
    if let Some(predecessor) = predecessor {
        let netns = netns_inode(args.netns.as_deref())?;
        if let Some(sockets) = predecessor.sockets(args.listen, netns).await {
            tracing::info!(listen = %args.listen, "took over the sockets of the previous DNS server");
            return Ok(sockets);
        }
    }
    Sockets::open(args.netns.as_deref(), args.listen)
}

/// Prints the readiness line for the parent process. Write errors are ignored, because the parent may have exited.
fn report_ready() {
    let mut stdout = io::stdout().lock();
    drop(writeln!(stdout, "{READY}").and_then(|()| stdout.flush()));
}

/// A running DNS server and the handles needed to shut it down.
struct Server {
    end: watch::Sender<Option<ShutdownReason>>,
    stop: CancellationToken,
    pending_queries: mpsc::Receiver<()>,
    table_writer: Arc<TableWriter>,
    control: tokio::task::JoinHandle<()>,
    file: ControlFile,
}

impl Server {
    /// Restores the saved DNS table and starts serving queries and control connections. Must be called within a Tokio
    /// runtime.
    fn start(sockets: Sockets, args: &Args) -> Result<Self, ServerError> {
        let Args { control, state, .. } = args;
        let resolver = Arc::new(Resolver::with_maps(args.maps.clone()));
        restore(&resolver, state)?;
        let listen = sockets.udp.local_addr().map_err(io("read the listening address"))?;
        let executable = file_identity(Path::new("/proc/self/exe")).map_err(io("inspect the executable"))?;
        let identity = Identity {
            protocol: PROTOCOL,
            pid: std::process::id(),
            listen,
            netns: sockets.netns,
            executable,
        };
        let udp = Arc::new(
            UdpSocket::from_std(sockets.udp).map_err(io("register the UDP socket with the event loop"))?,
        );
        let tcp =
            TcpListener::from_std(sockets.tcp).map_err(io("register the TCP socket with the event loop"))?;
        let second = tcp.as_fd().try_clone_to_owned().map_err(io("duplicate the TCP socket"))?;
        let stop = CancellationToken::new();
        let (alive, pending_queries) = mpsc::channel(1);
        let stopped = {
            let stop = stop.clone();
            move || stop.is_cancelled()
        };
        essential::spawn_until(
            "DNS over UDP",
            stopped.clone(),
            udp::serve(
                Arc::clone(&resolver),
                Arc::clone(&udp),
                ClientKind::Tasks,
                stop.clone(),
                alive.clone(),
            ),
        );
        if let Some(address) = args.node {
            let (resolver, stop) = (Arc::clone(&resolver), stop.clone());
            essential::spawn_until(
                "DNS for the host",
                stopped.clone(),
                host_listener::serve(resolver, address, stop, alive.clone()),
            );
        }
        essential::spawn_until(
            "DNS over TCP",
            stopped,
            tcp::serve(Arc::clone(&resolver), tcp, ClientKind::Tasks, stop.clone(), alive),
        );
        let table_writer = Arc::new(TableWriter::new(state.clone()));
        let (end, _) = watch::channel(None);
        let name = control.display().to_string();
        let (listener, file) =
            ControlFile::bind(control).map_err(io(format!("open control socket {name}")))?;
        let control = Control {
            resolver,
            identity,
            udp,
            tcp: second.into(),
            table_writer: Arc::clone(&table_writer),
            end: end.clone(),
            publishing: Mutex::default(),
        };
        let control =
            essential::spawn_forever("DNS control socket", control::serve(Arc::new(control), listener));
        tracing::info!(%listen, control = name, "DNS server is listening");
        Ok(Self { end, stop, pending_queries, table_writer, control, file })
    }

    async fn ended(&self) -> ShutdownReason {
        let mut end = self.end.subscribe();
        end.wait_for(Option::is_some).await.ok().and_then(|end| *end).unwrap_or(ShutdownReason::Terminated)
    }

    /// Stops accepting queries, waits for the pending ones and removes the control socket. If the shutdown was caused
    /// by SIGTERM, also finishes writing the DNS table to the state file.
    async fn finish(mut self, end: ShutdownReason) {
        tracing::info!(?end, "DNS server is shutting down");
        self.stop.cancel();
        let last = tokio::time::timeout(DRAIN_TIMEOUT, self.pending_queries.recv());
        if last.await.is_err() {
            tracing::info!("shutdown timeout expired; dropping pending DNS queries");
        }
        self.control.abort();
        drop(self.control.await);
        if let Err(error) = self.file.remove() {
            tracing::warn!(%error, "cannot remove the control socket");
        }
        if end == ShutdownReason::Terminated {
            self.table_writer.flush().await;
        }
    }
}

/// Loads the DNS table from the state file at `path`, if the file exists. A corrupt file is renamed and the server
/// starts without a table. Fails if the file cannot be read or renamed.
fn restore(resolver: &Resolver, path: &Path) -> Result<(), ServerError> {
    match table_file::load(path) {
        Ok(Some(table)) => {
            tracing::info!(version = table.version, "restored the DNS table from the state file");
            resolver.publish(&table);
        }
        Ok(None) => {}
        Err(error @ TableFileError::Corrupt { .. }) => {
            quarantine::move_aside(path, &format_args!("{error}; starting without a DNS table"))
                .map_err(io("rename the corrupt state file"))?;
        }
        Err(error) => return Err(io("load the state file")(io::Error::other(error))),
    }
    Ok(())
}
