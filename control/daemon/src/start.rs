//! Process startup and shutdown: checks the host, starts the daemon and its API server, and stops them on a signal.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::Arc;

use mesh_api_server::observe::metrics;
use mesh_api_server::tls::TlsListener;
use mesh_api_server::{Listeners, socket};
use mesh_dataplane::check_kernel;
use mesh_identity::files::{FileError, create_private_dir};
use mesh_process::essential;
use mesh_rpc::priority;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::libc::SIGPWR;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl::set_dumpable;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use sd_notify::NotifyState;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::daemon::Daemon;
use crate::error::DaemonError;
use crate::host_shutdown;
use crate::state::StateDir;
use crate::systemd::{self, notify};
use crate::watchdog;

/// Name of the file in the data directory that a running daemon locks.
pub(crate) const LOCK_FILE: &str = "meshd.lock";

/// An error that prevents meshd from starting. Each variant is displayed as a single line.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The kernel does not meet the dataplane's requirements.
    #[error(transparent)]
    Kernel(#[from] mesh_dataplane::HostError),
    /// The process is not running as root.
    #[error("meshd must run as root: it creates network namespaces and loads BPF programs")]
    NotRoot,
    /// Another daemon holds the lock on the data directory.
    #[error("another meshd is using {data_dir}: stop it, or choose another --data-dir")]
    Running { data_dir: PathBuf },
    /// The data directory has another program's files under names that meshd uses, such as `docker`.
    #[error(
        "{path} contains files that meshd did not create; choose another --data-dir, or change the mode of the \
         directory to 0700 if the path is correct"
    )]
    ForeignDataDir { path: PathBuf },
    /// The run directory could not be created or restricted to root.
    #[error("cannot use {path} as the run directory: {source}; choose another with --run-dir")]
    RunDir { path: PathBuf, source: io::Error },
    /// The lock file could not be opened or locked.
    #[error("cannot lock {path}: {source}")]
    Lock { path: PathBuf, source: io::Error },
    /// The API socket could not be opened.
    #[error(transparent)]
    Socket(#[from] socket::SocketError),
    /// The TCP address of the API could not be bound.
    #[error("cannot listen on {addr}: {source}; choose another address with --tls-addr")]
    TlsAddr { addr: SocketAddr, source: io::Error },
    /// The node's state could not be loaded, or a component failed to start.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    /// Setting up the process, tokio runtime or signal handlers failed.
    #[error("system error while running the daemon: {0}")]
    System(#[from] io::Error),
}

impl StartError {
    /// Returns whether restarting meshd cannot succeed until the operator fixes the host or the state files.
    pub fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::Kernel(mesh_dataplane::HostError::KernelTooOld { .. })
                | Self::NotRoot
                | Self::Daemon(
                    DaemonError::UnsupportedHost { .. }
                        | DaemonError::CorruptState { .. }
                        | DaemonError::File(FileError::Corrupt { .. } | FileError::Incompatible { .. })
                )
        )
    }
}

/// The scope of a shutdown, which is either the daemon or the whole host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stop {
    /// Only the daemon stops. Tasks and helper processes keep running.
    Daemon,
    /// The host is shutting down, so tasks and helper processes stop too.
    Host,
}

/// Runs the daemon until it receives SIGTERM, SIGINT or SIGPWR. See [`StartError`] for the ways in which startup can
/// fail.
pub fn run(config: &Config) -> Result<(), StartError> {
    check_kernel()?;
    if !nix::unistd::geteuid().is_root() {
        return Err(StartError::NotRoot);
    }
    if crate::reset::has_foreign_entries(&config.data_dir) {
        return Err(StartError::ForeignDataDir {
            path: config.data_dir.clone(),
        });
    }
    let state = StateDir::new(config.data_dir.clone());
    state
        .check_version()
        .and_then(|()| state.create())
        .map_err(DaemonError::from)?;
    create_run_dir(config)?;
    let lock = lock(config)?;
    mesh_tls::install_provider();
    // Disable core dumps, which would write secrets and keys to disk.
    set_dumpable(false).map_err(io::Error::from)?;
    raise_open_files().map_err(io::Error::from)?;
    wait_for_entropy()?;
    // Stop the helper processes on a second Tokio runtime. The daemon's runtime must be shut down first, or its
    // background tasks would restart them.
    if block_on(serve_with_priorities(config.clone()))?? == Stop::Host {
        block_on(host_shutdown::stop_remaining(config))?;
    }
    drop(lock);
    Ok(())
}

/// Starts the high-priority Tokio runtimes, runs [`serve`], and then shuts those runtimes down.
async fn serve_with_priorities(config: Config) -> Result<Stop, StartError> {
    let runtimes = priority::start(Handle::current())?;
    let served = Box::pin(serve(config)).await;
    essential::enforce(false);
    runtimes.into_iter().for_each(Runtime::shutdown_background);
    served
}

/// Stops the tasks and helper processes that a stopped daemon has left running. Does nothing if the node is not in a
/// cluster. Fails if the daemon is running, or if this meshd does not support the cluster's version.
pub fn stop_tasks(config: &Config) -> Result<(), StartError> {
    let state = StateDir::new(config.data_dir.clone());
    state.check_version().map_err(DaemonError::from)?;
    if state.cluster().try_exists()? {
        let _lock = lock(config)?;
        mesh_tls::install_provider();
        raise_open_files().map_err(io::Error::from)?;
        block_on(host_shutdown::stop_remaining(config))?;
    }
    Ok(())
}

/// Runs `work` on a new Tokio runtime, and then drops the runtime's remaining tasks.
fn block_on<T>(work: impl Future<Output = T>) -> io::Result<T> {
    let runtime = Builder::new_multi_thread()
        .on_thread_start(priority::reset_current_thread)
        .enable_all()
        .build()?;
    essential::enforce(true);
    let result = runtime.block_on(work);
    essential::enforce(false);
    runtime.shutdown_timeout(std::time::Duration::from_millis(100));
    Ok(result)
}

/// Waits until the kernel's random number generator is initialised, which makes `/dev/random` readable (random(4)).
/// Logs a warning if it has to wait. Without this check, meshd would block silently when it generates a key or an ID.
fn wait_for_entropy() -> io::Result<()> {
    let Ok(mut random) = File::open("/dev/random") else {
        return Ok(());
    };
    if poll(
        &mut [PollFd::new(random.as_fd(), PollFlags::POLLIN)],
        PollTimeout::ZERO,
    )? == 0
    {
        tracing::warn!(
            "waiting for entropy: the kernel's random number generator is not initialised; if this host is a virtual \
             machine, add a virtio-rng device"
        );
        notify(&NotifyState::Status("waiting for entropy"));
        random.read_exact(&mut [0])?;
        notify(&NotifyState::Status(""));
        tracing::info!("the kernel's random number generator is initialised");
    }
    Ok(())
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
    closed.map_err(|source| StartError::RunDir {
        path: config.run_dir.clone(),
        source,
    })
}

/// Takes an exclusive lock on the data directory. Fails if another daemon holds the lock. The kernel releases the lock
/// when the process exits.
pub(crate) fn lock(config: &Config) -> Result<Flock<File>, StartError> {
    let path = config.data_dir.join(LOCK_FILE);
    let failed = |source| StartError::Lock {
        path: path.clone(),
        source,
    };
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(&path)
        .map_err(failed)?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| match errno {
        Errno::EWOULDBLOCK => StartError::Running {
            data_dir: config.data_dir.clone(),
        },
        errno => StartError::Lock {
            path: path.clone(),
            source: errno.into(),
        },
    })
}

async fn bind(config: &Config) -> Result<Listeners, StartError> {
    let tls = match config.tls_addr {
        Some(addr) => {
            let socket = TcpListener::bind(addr)
                .await
                .map_err(|source| StartError::TlsAddr { addr, source })?;
            Some(TlsListener {
                socket,
                names: config.tls_names.clone(),
            })
        }
        None => None,
    };
    let api = socket::bind(&config.socket).await?;
    Ok(Listeners {
        api,
        discovery: socket::bind_discovery(&config.run_dir)?,
        tls,
    })
}

async fn serve(config: Config) -> Result<Stop, StartError> {
    let mut signals = ShutdownSignals::new()?;
    // Bind the socket first, so that clients wait during startup instead of being refused.
    let listeners = bind(&config).await?;
    let (socket, metrics_addr) = (config.socket.clone(), config.metrics_addr);
    let daemon = Daemon::open(config).await?;
    let stop = CancellationToken::new();
    let (backend, remote) = (Arc::new(daemon.clone()), daemon.remote_api().clone());
    let stopped = {
        let stop = stop.clone();
        move || stop.is_cancelled()
    };
    let server = essential::spawn_until(
        "API server",
        stopped.clone(),
        mesh_api_server::serve(backend.clone(), remote, listeners, stop.clone().cancelled_owned()),
    );
    if let Some(addr) = metrics_addr {
        essential::spawn_until(
            "metrics server",
            stopped,
            metrics::serve(backend, addr, stop.clone()),
        );
    }
    tracing::info!(socket = %socket.display(), "meshd is ready");
    notify(&NotifyState::Ready);
    watchdog::start(&daemon)?;
    let extent = signals.next().await;
    notify(&NotifyState::Stopping);
    if extent == Stop::Host {
        tracing::info!("the host is shutting down; stopping all tasks");
        // Keep serving the API, because tasks may use it until they have stopped.
        daemon.stop_for_host_shutdown().await;
        stop.cancel();
    } else {
        tracing::info!("meshd is shutting down; tasks and the dataplane keep running");
        stop.cancel();
        daemon.stop().await;
    }
    let _ = tokio::time::timeout(std::time::Duration::from_secs(1), server).await;
    // Remove the socket file while the data directory is still locked. Once the lock is released, a new daemon can bind
    // the same path. Removing the file then would delete the new daemon's socket.
    let _ = std::fs::remove_file(&socket);
    Ok(extent)
}

/// Handlers for the signals that shut down the daemon.
struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    power: Signal,
}

impl ShutdownSignals {
    fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            power: signal(SignalKind::from_raw(SIGPWR))?,
        })
    }

    async fn next(&mut self) -> Stop {
        tokio::select! {
            biased;
            _ = self.power.recv() => Stop::Host,
            _ = self.terminate.recv() => if systemd::is_host_shutting_down().await { Stop::Host } else { Stop::Daemon },
            _ = self.interrupt.recv() => Stop::Daemon,
        }
    }
}
