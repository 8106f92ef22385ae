//! Process startup and shutdown: checks the host, starts the daemon and its API server, and stops them on a signal.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::Arc;

use mesh_api_server::{metrics, socket};
use mesh_dataplane::check_kernel;
use mesh_identity::files::create_private_dir;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::prctl::set_dumpable;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, ConfigError};
use crate::daemon::Daemon;
use crate::error::DaemonError;
use crate::log::{self, InvalidFilter};
use crate::state::StateDir;

/// An error that prevents meshd from starting. Each variant is displayed as a single line.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The log filter is invalid.
    #[error(transparent)]
    LogLevel(#[from] InvalidFilter),
    /// The kernel does not meet the dataplane's requirements.
    #[error(transparent)]
    Kernel(#[from] mesh_dataplane::HostError),
    /// The process is not running as root.
    #[error("meshd must run as root: it creates network namespaces and loads BPF programs")]
    NotRoot,
    /// Another daemon holds the lock on the data directory.
    #[error("another meshd is using {data_dir}: stop it, or choose another --data-dir")]
    Running { data_dir: PathBuf },
    /// The run directory could not be created or restricted to root.
    #[error("cannot use {path} as the run directory: {source}; choose another with --run-dir")]
    RunDir { path: PathBuf, source: io::Error },
    /// The lock file could not be opened or locked.
    #[error("cannot lock {path}: {source}")]
    Lock { path: PathBuf, source: io::Error },
    /// The API socket could not be opened.
    #[error(transparent)]
    Socket(#[from] socket::SocketError),
    /// The node's state could not be loaded, or a component failed to start.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    /// Setting up the process, tokio runtime or signal handlers failed, or the API server task panicked.
    #[error("system error while running the daemon: {0}")]
    System(#[from] io::Error),
}

/// Runs the daemon until it receives SIGTERM or SIGINT. See [`StartError`] for the ways in which startup can fail.
pub fn run(config: Config) -> Result<(), StartError> {
    log::start(&config.log_level)?;
    check_kernel()?;
    if !nix::unistd::geteuid().is_root() {
        return Err(StartError::NotRoot);
    }
    StateDir::new(config.data_dir.clone()).create().map_err(DaemonError::from)?;
    create_run_dir(&config)?;
    let lock = lock(&config)?;
    mesh_identity::tls::install_crypto_provider();
    // Disable core dumps, which would write secrets and keys to disk.
    set_dumpable(false).map_err(io::Error::from)?;
    raise_open_files().map_err(io::Error::from)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .on_thread_start(mesh_rpc::priority::reset_current_thread)
        .enable_all()
        .build()?;
    let high_priority = mesh_rpc::priority::start(runtime.handle().clone())?;
    let served = runtime.block_on(serve(config));
    high_priority.into_iter().for_each(tokio::runtime::Runtime::shutdown_background);
    runtime.shutdown_background();
    drop(lock);
    served
}

/// Raises the daemon's soft limit on open files to the hard limit. This does not affect tasks, whose limit is set
/// separately.
fn raise_open_files() -> nix::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
}

/// Creates the run directory and sets its mode to 0700, even if it already existed.
fn create_run_dir(config: &Config) -> Result<(), StartError> {
    let closed = create_private_dir(&config.run_dir)
        .and_then(|()| fs::set_permissions(&config.run_dir, fs::Permissions::from_mode(0o700)));
    closed.map_err(|source| StartError::RunDir { path: config.run_dir.clone(), source })
}

/// Takes an exclusive lock on the data directory. Fails if another daemon holds the lock. The kernel releases the lock
/// when the process exits.
fn lock(config: &Config) -> Result<Flock<File>, StartError> {
    let path = config.data_dir.join("meshd.lock");
    let failed = |source| StartError::Lock { path: path.clone(), source };
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(&path)
        .map_err(failed)?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| match errno {
        Errno::EWOULDBLOCK => StartError::Running { data_dir: config.data_dir.clone() },
        errno => StartError::Lock { path: path.clone(), source: errno.into() },
    })
}

async fn serve(config: Config) -> Result<(), StartError> {
    let mut signals = ShutdownSignals::new()?;
    // Bind the socket first, so that clients wait during startup instead of being refused.
    let listener = socket::bind(&config.socket).await?;
    let (socket, metrics_addr) = (config.socket.clone(), config.metrics_addr);
    let daemon = Daemon::open(config).await?;
    let stop = CancellationToken::new();
    let (backend, remote) = (Arc::new(daemon.clone()), daemon.remote_api().clone());
    let mut server = tokio::spawn(mesh_api_server::serve(
        backend.clone(),
        remote,
        listener,
        stop.clone().cancelled_owned(),
    ));
    if let Some(addr) = metrics_addr {
        tokio::spawn(metrics::serve(backend, addr, stop.clone()));
    }
    tracing::info!(socket = %socket.display(), "meshd is ready");
    notify(sd_notify::NotifyState::Ready);
    let ended = tokio::select! {
        () = signals.next() => Ok(()),
        ended = &mut server => ended.map_err(io::Error::other),
    };
    notify(sd_notify::NotifyState::Stopping);
    tracing::info!("meshd is shutting down; tasks and the dataplane keep running");
    stop.cancel();
    daemon.stop().await;
    let _ = tokio::time::timeout(std::time::Duration::from_secs(1), server).await;
    // Remove the socket file while the data directory is still locked. Once the lock is released, a new daemon can bind
    // the same path. Removing the file then would delete the new daemon's socket.
    let _ = std::fs::remove_file(&socket);
    Ok(ended?)
}

/// Notifies systemd of a state change, if the daemon runs under systemd.
fn notify(state: sd_notify::NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::debug!(%error, "failed to notify systemd");
    }
}

/// Handlers for the signals that shut down the daemon.
struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl ShutdownSignals {
    fn new() -> io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
