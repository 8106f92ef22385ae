//! From the command line to a serving daemon, and back down on a signal.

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

/// Why meshd did not start. Each is one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The log filter.
    #[error(transparent)]
    LogLevel(#[from] InvalidFilter),
    /// The kernel.
    #[error(transparent)]
    Kernel(#[from] mesh_dataplane::HostError),
    /// Not root.
    #[error("meshd must run as root: it makes network namespaces and loads BPF programs")]
    NotRoot,
    /// Another daemon.
    #[error("another meshd runs on {data_dir}: stop it, or choose another --data-dir")]
    Running {
        /// The data directory.
        data_dir: PathBuf,
    },
    /// The run directory.
    #[error("cannot use {path} for sockets and pins: {source}; choose another with --run-dir")]
    RunDir {
        /// The directory.
        path: PathBuf,
        /// The system's answer.
        source: io::Error,
    },
    /// The lock could not be taken.
    #[error("cannot lock {path}: {source}")]
    Lock {
        /// The lock file.
        path: PathBuf,
        /// The system's answer.
        source: io::Error,
    },
    /// The API's socket.
    #[error(transparent)]
    Socket(#[from] socket::SocketError),
    /// The node's state, or a part that is needed.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    /// The asynchronous runtime, or signals.
    #[error("the system refused what meshd needs to run: {0}")]
    System(#[from] io::Error),
}

/// Runs the daemon until a signal ends it.
pub fn run(config: Config) -> Result<(), StartError> {
    log::start(&config.log_level)?;
    check_kernel()?;
    if !nix::unistd::geteuid().is_root() {
        return Err(StartError::NotRoot);
    }
    StateDir::new(config.data_dir.clone()).create().map_err(DaemonError::from)?;
    close_run_dir(&config)?;
    let lock = lock(&config)?;
    mesh_identity::tls::install_crypto_provider();
    // A core dump would take secrets and keys to the disk.
    set_dumpable(false).map_err(io::Error::from)?;
    raise_open_files().map_err(io::Error::from)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let served = runtime.block_on(serve(config));
    runtime.shutdown_background();
    drop(lock);
    served
}

/// Lets the daemon open as many files as the system allows. Tasks have a limit of their own.
fn raise_open_files() -> nix::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
}

/// The run directory is for root alone, whoever made it.
fn close_run_dir(config: &Config) -> Result<(), StartError> {
    let closed = create_private_dir(&config.run_dir)
        .and_then(|()| fs::set_permissions(&config.run_dir, fs::Permissions::from_mode(0o700)));
    closed.map_err(|source| StartError::RunDir { path: config.run_dir.clone(), source })
}

/// One daemon for a data directory: the lock goes with the process, however it ends.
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
    let mut ends = Ends::new()?;
    // The socket first: while the node comes up, clients wait instead of being refused.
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
        () = ends.next() => Ok(()),
        ended = &mut server => ended.map_err(io::Error::other),
    };
    notify(sd_notify::NotifyState::Stopping);
    tracing::info!("meshd stops; tasks and traffic go on");
    stop.cancel();
    daemon.stop().await;
    let _ = tokio::time::timeout(std::time::Duration::from_secs(1), server).await;
    // Only this daemon's own socket is removed: it has held the lock all the time.
    let _ = std::fs::remove_file(&socket);
    Ok(ended?)
}

/// Tells systemd, where it is there.
fn notify(state: sd_notify::NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::debug!(%error, "systemd was not told");
    }
}

/// The signals that end a daemon.
struct Ends {
    terminate: Signal,
    interrupt: Signal,
}

impl Ends {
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
