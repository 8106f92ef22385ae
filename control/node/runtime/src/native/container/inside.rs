//! Mounts in the file system of a task whose process is there already.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, setns, unshare};

/// How long a task's file system may take: it could be one that hangs.
const LIMIT: Duration = Duration::from_secs(2);

/// Does `work` in the mount namespace of the process behind `pidfd`, on a thread that stays there. Blocking.
pub fn run(pidfd: &OwnedFd, work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    let pidfd = pidfd.try_clone()?;
    let (done, result) = mpsc::channel();
    thread::Builder::new().name("task-mounts".to_owned()).spawn(move || {
        // Only a thread with a root of its own can go into another mount namespace.
        let entered = unshare(CloneFlags::CLONE_FS).and_then(|()| setns(&pidfd, CloneFlags::CLONE_NEWNS));
        // Nobody waits for ever.
        let _late = done.send(entered.map_err(io::Error::from).and_then(|()| work()));
    })?;
    result.recv_timeout(LIMIT).unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
