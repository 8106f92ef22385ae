//! Runs helper processes: unprivileged servers that handle network input for meshd and outlive it.
//!
//! A helper has two halves. In meshd, a [`Helper`] describes the process, and a [`client::Supervisor`] starts or adopts
//! it, sends it tables, and replaces it when it crashes or hangs. In the helper, [`server::main`] takes over the
//! predecessor's sockets, confines the process and runs a [`server::Service`].
//!
//! meshd does not trust a helper. `docs/project/helpers.md` describes the design.

pub mod client;
mod error;
mod process;
pub mod protocol;
pub mod server;

use std::ffi::OsString;
use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use error::Error;
use nix::sched::{CloneFlags, setns};
use protocol::{Identity, Message};

/// Path of the running executable.
pub const OWN_EXECUTABLE: &str = "/proc/self/exe";

/// Maximum size of a file that a helper writes, in bytes. The files are in `/run`, which meshd needs too.
const FILE_SIZE_MAX: u64 = 16 << 20;
/// Maximum time to wait for pending work at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The settings and the control protocol of a helper process.
pub trait Helper: Sized + Send + Sync + 'static {
    /// The name of the helper in log lines, such as `DNS server`.
    const NAME: &str;
    /// The version of the requests and replies. It starts at 1 and must increase whenever their encoding changes.
    const PROTOCOL: u16;
    /// The constructor of a helper that a standby process must restart while meshd is down. Such a helper has no
    /// settings besides its location.
    const STANDBY: Option<fn(Location) -> Self> = None;
    /// Maximum time for which a process finishes its pending work after it has been replaced.
    const HANDOVER_DRAIN: Duration = DRAIN_TIMEOUT;

    /// The configuration that the helper serves from.
    type Table: Send + Sync;
    /// The helper's report after it has activated a table.
    type Status: Send;
    type Request: Message;
    type Reply: Message;

    fn location(&self) -> &Location;

    /// Returns the executable, and all arguments except the flags of [`Location`].
    fn command_line(&self) -> (&Path, Vec<OsString>);

    /// Returns the request that activates `table`. `previous` is the last table that the helper acknowledged on the
    /// same connection, so the request may hold only the differences.
    fn publication(version: u64, table: &Self::Table, previous: Option<&Self::Table>) -> Self::Request;

    /// Combines two consecutive publications. A helper that has a standby and publishes differences must implement this.
    fn merge(earlier: &mut Self::Request, later: Self::Request) {
        *earlier = later;
    }

    /// Fails if a process without a predecessor could not start. The check makes retries cheap while a cause persists.
    fn check_start(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Returns the table version and the status in `reply`, or `None` if the reply does not acknowledge a table.
    fn acknowledgement(reply: Self::Reply) -> Option<(u64, Self::Status)>;

    /// Returns whether a new process could bind this entry of [`Identity::unbound`]. A confined process cannot retry a
    /// privileged bind, so the supervisor replaces the process instead.
    fn can_bind(&self, _socket: u8) -> bool {
        false
    }

    /// Returns whether a running process is equivalent to the process that these settings would start.
    fn matches(&self, running: &Identity) -> bool {
        let wanted = self.location().identity(Self::PROTOCOL, self.command_line().0);
        wanted.is_ok_and(|wanted| wanted.executable == running.executable && wanted.listens_like(running))
            && !running
                .unbound
                .iter()
                .flatten()
                .any(|socket| self.can_bind(*socket))
    }
}

/// The addresses of a helper process.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub struct Location {
    /// Path of the Unix control socket
    #[arg(long)]
    pub control: PathBuf,
    /// Address on which to receive network traffic
    #[arg(long)]
    pub listen: SocketAddr,
    /// Second port on which to receive network traffic
    #[arg(long)]
    pub second_port: Option<u16>,
    /// Path of the network namespace that leads to the tasks [default: the current namespace]
    #[arg(long)]
    pub netns: Option<PathBuf>,
}

impl Location {
    /// Moves the calling thread to the network namespace that leads to the tasks. Fails without root.
    pub fn enter_namespace(&self) -> Result<(), Error> {
        let Some(path) = &self.netns else { return Ok(()) };
        let entered = File::open(path).and_then(|file| Ok(setns(file, CloneFlags::CLONE_NEWNET)?));
        entered.map_err(Error::file("enter network namespace", path))
    }

    fn identity(&self, protocol: u16, executable: &Path) -> Result<Identity, Error> {
        let inspect = |path: &Path| path.metadata().map_err(Error::file("inspect", path));
        let executable = inspect(executable)?;
        Ok(Identity {
            protocol,
            listen: self.listen,
            netns: inspect(self.netns.as_deref().unwrap_or(Path::new("/proc/self/ns/net")))?.ino(),
            executable: (executable.dev(), executable.ino()),
            unbound: None,
            second_port: self.second_port,
        })
    }
}

/// Returns the file to which the helper with the control socket `control` logs, unless meshd logs to the journal.
pub fn log_file(control: &Path) -> PathBuf {
    control.with_extension("log")
}

fn lock_file(control: &Path) -> PathBuf {
    control.with_added_extension("lock")
}
