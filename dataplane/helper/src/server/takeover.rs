//! Replaces a running helper. Packets that arrive in the meantime wait in the sockets that both processes share.

use std::fs::File;
use std::os::unix::net::UnixListener;
use std::path::Path;

use super::{Descriptors, fd_passing};
use crate::process::Process;
use crate::protocol::{Channel, Identity, LIFECYCLE, Lifecycle, LifecycleReply, REPLY_TIMEOUT, bind, within};
use crate::{Error, Location, OWN_EXECUTABLE, lock_file};

/// Waits for the lock that lets only one process start at a time. Closing the file releases the lock.
pub fn lock(control: &Path) -> Result<File, Error> {
    let path = lock_file(control);
    File::create(&path)
        .and_then(|file| file.lock().map(|()| file))
        .map_err(Error::file("lock", &path))
}

/// Everything that a helper obtains while it is still privileged.
pub struct Takeover<R> {
    pub identity: Identity,
    pub descriptors: Descriptors,
    pub resources: R,
    pub listener: UnixListener,
}

impl<R> Takeover<R> {
    /// Inherits or opens the descriptors, takes over the control socket, and requests the predecessor's exit. A
    /// predecessor that has handed over its descriptors keeps serving if a later step fails.
    pub async fn perform(
        location: &Location,
        protocol: u16,
        listen: impl FnOnce(&Location) -> Result<Descriptors, Error>,
        open: impl FnOnce() -> Result<R, Error>,
    ) -> Result<Self, Error> {
        let identity = location.identity(protocol, Path::new(OWN_EXECUTABLE))?;
        let (descriptors, predecessor) = match inherit(&location.control, &identity).await? {
            Some((descriptors, channel, process)) => (descriptors, Some((channel, process))),
            None => (listen(location)?, None),
        };
        let resources = open()?;
        let listener = bind(&location.control).map_err(Error::file("listen on", &location.control))?;
        if let Some((channel, process)) = predecessor {
            tracing::info!(pid = process.pid, "took over the sockets of the previous process");
            channel.request_exit(&process).await?;
        }
        Ok(Self {
            identity,
            descriptors,
            resources,
            listener,
        })
    }
}

/// Requests the descriptors of the running helper. Returns `None` if there is no helper, or after stopping a helper
/// whose descriptors cannot be used.
async fn inherit(control: &Path, own: &Identity) -> Result<Option<(Descriptors, Channel, Process)>, Error> {
    let Ok((mut channel, process)) = Channel::connect(control).await else {
        return Ok(None);
    };
    match hand_over(&mut channel, own).await {
        Ok(Some(descriptors)) => return Ok(Some((descriptors, channel, process))),
        Ok(None) => {
            channel.request_exit(&process).await?;
            process.ensure_exit().await?;
        }
        Err(error) => {
            tracing::warn!(%error, pid = process.pid, "socket handover failed; killing the previous process");
            process.kill().await?;
        }
    }
    Ok(None)
}

async fn hand_over(channel: &mut Channel, own: &Identity) -> Result<Option<Descriptors>, Error> {
    let other = channel.hello().await?;
    // Request the descriptors even if the address has changed, because the request makes the helper save its state.
    let LifecycleReply::Sockets = channel.request(LIFECYCLE, &Lifecycle::HandOver).await? else {
        return Ok(None);
    };
    let received = within(REPLY_TIMEOUT, fd_passing::receive(&channel.stream)).await?;
    Ok(received
        .map_err(Error::io("receive the sockets"))?
        .filter(|_| own.listens_like(&other)))
}
