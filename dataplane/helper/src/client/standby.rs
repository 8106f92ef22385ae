//! The standby process, which supervises a helper while meshd is down.
//!
//! meshd sends every new table to the standby's standard input, and the standby keeps the latest table in memory. The
//! standby acts only after that input has closed. Any connection to its socket makes it exit, so the next meshd can
//! dismiss it before touching the helper.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{UnixListener, UnixStream};
use tokio::process::Child;
use tokio::time::{sleep, timeout};

use super::Connection;
use super::launch::{command, spawn};
use crate::protocol::{Channel, bind};
use crate::{Error, Helper, Location};

/// Interval at which the standby checks a running helper.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before a restart, for each failure since the helper last passed a check.
const RESTART_DELAY: Duration = Duration::from_millis(20);
/// Number of consecutive failures after which the standby exits, which takes about 15 minutes. A helper whose device
/// was deleted can never start again.
const FAILURES_MAX: u32 = 300;

fn socket(control: &Path) -> PathBuf {
    control.with_extension("standby")
}

/// meshd's handle to a standby process. Dropping the handle activates the process.
pub(super) struct Standby<H: Helper> {
    process: Option<(Child, Channel, Location)>,
    /// The encoded request that the process has acknowledged.
    sent: Vec<u8>,
    /// The table that the process holds.
    table: Option<Arc<H::Table>>,
}

impl<H: Helper> Standby<H> {
    pub fn new() -> Self {
        Self {
            process: None,
            sent: Vec::new(),
            table: None,
        }
    }

    /// Ensures that a standby process has `table`, if `helper` needs one. An error is logged.
    pub async fn update(&mut self, helper: &H, table: &Arc<H::Table>) {
        if H::STANDBY.is_some()
            && let Err(error) = self.send(helper, table).await
        {
            tracing::warn!(%error, "cannot update the standby process of the {}", H::NAME);
            if let Some((mut child, _channel, _)) = self.process.take() {
                let _already_exited = child.start_kill();
            }
        }
    }

    async fn send(&mut self, helper: &H, table: &Arc<H::Table>) -> Result<(), Error> {
        let is_usable = self.process.as_mut().is_some_and(|(child, _, location)| {
            location == helper.location() && matches!(child.try_wait(), Ok(None))
        });
        if !is_usable {
            dismiss(&helper.location().control).await?;
            let mut command = command(helper)?;
            let started = UnixStream::pair().and_then(|(ours, theirs)| {
                command
                    .arg("--standby")
                    .stdin(OwnedFd::from(theirs.into_std()?))
                    .stdout(Stdio::null());
                Ok((
                    command.spawn()?,
                    Channel::connected(ours),
                    helper.location().clone(),
                ))
            });
            *self = Self {
                process: Some(started.map_err(Error::io("start the process"))?),
                ..Self::new()
            };
        }
        let request = &H::publication(0, table, self.table.replace(Arc::clone(table)).as_deref());
        let encoded = mesh_encoding::encode(request);
        if let Some((_, channel, _)) = self.process.as_mut().filter(|_| encoded != self.sent) {
            channel.request::<bool>(H::PROTOCOL, request).await?;
            self.sent = encoded;
        }
        Ok(())
    }
}

/// Ends the standby process of the helper at `control`, if there is one. Fails if the process cannot be killed.
pub(super) async fn dismiss(control: &Path) -> Result<(), Error> {
    if let Ok((_channel, process)) = Channel::connect(&socket(control)).await {
        process.ensure_exit().await?;
    }
    let _usually_missing = std::fs::remove_file(socket(control));
    Ok(())
}

/// Runs the standby process until it is dismissed. Fails unless meshd has started the process.
pub(crate) fn run<H: Helper>(location: Location) -> Result<(), Error> {
    let _ = nix::unistd::setsid();
    let path = socket(&location.control);
    let work = async {
        let helper = H::STANDBY.ok_or(ErrorKind::Unsupported)?(location);
        // The process holds private keys, which must not end up in a core dump.
        nix::sys::prctl::set_dumpable(false)?;
        let mut meshd = Channel::accepted(UnixStream::from_std(
            io::stdin().as_fd().try_clone_to_owned()?.into(),
        )?);
        let dismissal = UnixListener::from_std(bind(&path)?)?;
        tokio::select! {
            biased;
            _ = dismissal.accept() => {}
            last = last_request::<H>(&mut meshd) => if let Some(request) = last {
                supervise(&helper, &request, &dismissal).await;
            }
        }
        Ok(())
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime
        .and_then(|runtime| runtime.block_on(work))
        .map_err(Error::io("run the standby process"))
}

/// Acknowledges requests until meshd has exited, and returns their combination.
async fn last_request<H: Helper>(meshd: &mut Channel) -> Option<H::Request> {
    let mut last = None;
    while let Ok(request) = meshd.receive(H::PROTOCOL).await {
        match &mut last {
            Some(last) => H::merge(last, request),
            None => last = Some(request),
        }
        let _closed = meshd.send(H::PROTOCOL, &true).await;
    }
    last
}

async fn supervise<H: Helper>(helper: &H, request: &H::Request, dismissal: &UnixListener) {
    let mut failures = 0;
    while failures < FAILURES_MAX {
        tokio::select! {
            biased;
            _ = dismissal.accept() => return,
            needs_start = watch(helper, request, &mut failures) => if !needs_start { return },
        }
        tracing::warn!("restarting the {} while meshd is down", H::NAME);
        // A dismissal does not interrupt the start, which would leave a process that meshd cannot find yet.
        if let Err(error) = spawn(helper).await {
            tracing::warn!(%error, "cannot restart the {}", H::NAME);
        }
    }
    tracing::error!("the {} keeps failing; start meshd to restore it", H::NAME);
}

/// Configures the running helper, and returns `true` once it must be restarted. Returns `false` if another process has
/// stopped or replaced the helper.
async fn watch<H: Helper>(helper: &H, request: &H::Request, failures: &mut u32) -> bool {
    loop {
        let running = match Connection::<H>::connect(&helper.location().control).await {
            Ok(running) if helper.matches(running.identity()) => running,
            Err(Error::Connect { error, .. }) if error.kind() == ErrorKind::NotFound => return false,
            Err(Error::Connect { .. } | Error::Closed | Error::TimedOut { .. }) => break,
            _ => return false,
        };
        if running.request(request).await.is_ok() {
            while timeout(CHECK_INTERVAL, running.gone()).await.is_err() && running.ping().await.is_ok() {
                *failures = 0;
            }
        }
        drop(running.process.kill().await);
        sleep(RESTART_DELAY).await;
    }
    sleep(RESTART_DELAY * *failures).await;
    *failures += 1;
    true
}
