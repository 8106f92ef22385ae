//! meshd's half of a helper process.

mod launch;
mod predecessor;
pub(crate) mod standby;
mod supervisor;

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

pub use launch::spawn;
pub use supervisor::Supervisor;
use tokio::sync::Mutex;

use crate::process::Process;
use crate::protocol::{Channel, Identity, LIFECYCLE, Lifecycle, LifecycleReply, Message};
use crate::{Error, Helper, lock_file, log_file};

/// The way in which [`Connection::adopt_or_spawn`] obtained its helper.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Adopted,
    /// A new process was started. It may have replaced a running process.
    Started,
}

/// A connection to a helper's control socket. Requests run one at a time. A request that fails or is cancelled closes
/// the connection.
pub struct Connection<H: Helper> {
    identity: Identity,
    process: Process,
    channel: Mutex<Option<Channel>>,
    /// The table that the helper last acknowledged on this connection.
    published: Mutex<Option<Arc<H::Table>>>,
}

impl<H: Helper> Connection<H> {
    /// Connects to the socket at `control`. Fails unless a helper with the same protocol version responds.
    pub async fn connect(control: &Path) -> Result<Self, Error> {
        let (mut channel, process) = Channel::connect(control).await?;
        let identity = channel.hello().await?;
        if identity.protocol != H::PROTOCOL {
            return Err(Error::Incompatible {
                protocol: identity.protocol,
                expected: H::PROTOCOL,
            });
        }
        Ok(Self {
            identity,
            process,
            channel: Some(channel).into(),
            published: Mutex::default(),
        })
    }

    /// Connects to the running process if it matches `helper`. Otherwise starts a process, which replaces the running
    /// one. Fails if the new process cannot be started or reached.
    pub async fn adopt_or_spawn(helper: &H) -> Result<(Self, Origin), Error> {
        let control = &helper.location().control;
        match Self::connect(control).await {
            Ok(running) if helper.matches(&running.identity) => return Ok((running, Origin::Adopted)),
            Ok(other) => tracing::info!(
                pid = other.pid(),
                "replacing the {} because its executable or its sockets have changed",
                H::NAME
            ),
            Err(Error::Connect { .. }) => {}
            Err(error) => tracing::info!(%error, "replacing the {}", H::NAME),
        }
        spawn(helper).await?;
        Ok((Self::connect(control).await?, Origin::Started))
    }

    /// Returns the helper's process ID, as the kernel reports it.
    pub fn pid(&self) -> u32 {
        self.process.pid
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Waits until the helper has exited.
    pub async fn gone(&self) {
        self.process.exited().await;
    }

    /// Sends `table` and waits until the helper serves from it. Fails unless the helper acknowledges `version`.
    pub async fn send_table(&self, version: u64, table: Arc<H::Table>) -> Result<H::Status, Error> {
        let mut published = self.published.lock().await;
        let request = H::publication(version, &table, published.take().as_deref());
        let reply = H::acknowledgement(self.request(&request).await?);
        let (_, status) = reply
            .filter(|(active, _)| *active == version)
            .ok_or(Error::Unexpected)?;
        *published = Some(table);
        Ok(status)
    }

    /// Sends a request and waits up to five seconds for the reply. The contents of the reply are untrusted.
    pub async fn request(&self, request: &H::Request) -> Result<H::Reply, Error> {
        self.exchange(H::PROTOCOL, request).await
    }

    /// Waits for a further reply to a request that started a stream.
    pub async fn next_reply(&mut self) -> Result<H::Reply, Error> {
        self.channel
            .get_mut()
            .as_mut()
            .ok_or(Error::Closed)?
            .receive(H::PROTOCOL)
            .await
    }

    async fn ping(&self) -> Result<(), Error> {
        self.exchange::<LifecycleReply>(LIFECYCLE, &Lifecycle::Hello)
            .await
            .map(drop)
    }

    async fn exchange<T: Message>(&self, protocol: u16, request: &impl Message) -> Result<T, Error> {
        let mut slot = self.channel.lock().await;
        let mut channel = slot.take().ok_or(Error::Closed)?;
        let reply = channel.request(protocol, request).await;
        if matches!(reply, Ok(_) | Err(Error::TooLarge { .. })) {
            *slot = Some(channel);
        }
        reply
    }
}

/// Stops the helper at `control`, even if it hangs or belongs to another release, and removes its socket, lock and log
/// files. Also ends its draining predecessors. Succeeds if no helper is running.
///
/// Use [`Supervisor::stop`] if the helper is supervised.
pub async fn stop(control: &Path) -> Result<(), Error> {
    let stopped = stop_current(control).await;
    stopped.and(predecessor::kill_all(control).await)
}

/// Makes the helper at `control` close its listeners and finish its work, as after a handover. Returns a future that
/// waits for its exit, and kills it after [`Helper::HANDOVER_DRAIN`]. Another helper can start in the meantime.
///
/// Call [`Supervisor::release`] first if the helper is supervised.
pub async fn drain<H: Helper>(
    control: &Path,
) -> Result<impl Future<Output = Result<(), Error>> + use<H>, Error> {
    standby::dismiss(control).await?;
    let draining = predecessor::Predecessor::find::<H>(control).await;
    if let Ok((channel, process)) = Channel::connect(control).await {
        channel.request_exit(&process).await?;
        std::fs::remove_file(control).map_err(Error::file("remove", control))?;
    }
    Ok(async {
        let Some(draining) = draining else { return Ok(()) };
        draining.ensure_exit::<H>().await
    })
}

async fn stop_current(control: &Path) -> Result<(), Error> {
    standby::dismiss(control).await?;
    match Channel::connect(control).await {
        Ok((channel, process)) => {
            channel.request_exit(&process).await?;
            process.ensure_exit().await?;
        }
        Err(Error::Connect { error, .. })
            if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {}
        Err(error) => return Err(error),
    }
    let remove = |path: &Path| match std::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(Error::file("remove", path)),
    };
    remove(control)
        .and(remove(&lock_file(control)))
        .and(remove(&log_file(control)))
}
