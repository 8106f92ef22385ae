//! Waits for and kills a helper process that need not be a child of this process.

use std::os::fd::OwnedFd;
use std::os::unix::process::parent_id;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::protocol::{REPLY_TIMEOUT, within};
use crate::{DRAIN_TIMEOUT, Error};

/// Time after which a helper that should have drained and exited is killed.
const EXIT_TIMEOUT: Duration = DRAIN_TIMEOUT.saturating_add(Duration::from_secs(1));

/// The process that listens on a control socket. The kernel identifies the process, so a helper cannot direct a signal
/// at another process.
#[derive(Debug)]
pub struct Process {
    pub pid: u32,
    /// `None` if the process has exited, is outside this PID namespace, or is this process or its parent.
    pidfd: Option<AsyncFd<OwnedFd>>,
}

impl Process {
    pub fn peer_of(stream: &UnixStream) -> std::io::Result<Self> {
        let pid = stream.peer_cred()?.pid().unwrap_or(0).cast_unsigned();
        let is_helper = ![1, std::process::id(), parent_id()].contains(&pid);
        let target = Pid::from_raw(pid.cast_signed()).filter(|_| is_helper);
        let pidfd = match target.map(|target| pidfd_open(target, PidfdFlags::empty())) {
            None | Some(Err(Errno::SRCH)) => None,
            Some(pidfd) => Some(register(pidfd?)?),
        };
        Ok(Self { pid, pidfd })
    }

    /// Waits until the process has exited, which closes its descriptors.
    pub async fn exited(&self) {
        if let Some(pidfd) = &self.pidfd {
            drop(pidfd.readable().await);
        }
    }

    /// Sends `SIGKILL` and waits for the exit. Fails if the process is stuck in the kernel.
    pub async fn kill(&self) -> Result<(), Error> {
        match self
            .pidfd
            .as_ref()
            .map(|pidfd| pidfd_send_signal(pidfd, Signal::KILL))
        {
            None | Some(Ok(()) | Err(Errno::SRCH)) => within(REPLY_TIMEOUT, self.exited()).await,
            Some(Err(error)) => Err(Error::io(format!("kill process {}", self.pid))(error)),
        }
    }

    /// Waits for a draining process to exit, and kills it if it takes too long.
    pub async fn ensure_exit(&self) -> Result<(), Error> {
        if timeout(EXIT_TIMEOUT, self.exited()).await.is_ok() {
            Ok(())
        } else {
            self.kill().await
        }
    }
}

#[expect(unsafe_code, reason = "Tokio has no safe way to register a pidfd")]
fn register(pidfd: OwnedFd) -> std::io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: `AsyncFd` owns the descriptor, which therefore stays open and unchanged until the `AsyncFd` is dropped.
    unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) }
        .map_err(|error| error.into_parts().1)
}
