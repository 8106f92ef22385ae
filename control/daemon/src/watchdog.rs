//! Feeds systemd's watchdog (`WatchdogSec=` in `meshd.service`) while the daemon's event loops respond.
//!
//! The checked loops wait only for events, so they respond without a quorum, a manager or the unlock key. The Raft
//! thread writes to the disk, and is therefore not checked.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{io, thread};

use mesh_process::essential;
use mesh_rpc::priority;
use procfs::process::Process;
use sd_notify::NotifyState;

use crate::daemon::Daemon;
use crate::systemd;

/// Number of checks within systemd's timeout.
const CHECKS_PER_TIMEOUT: u32 = 12;

/// Starts the thread that feeds the watchdog, if systemd expects that. Fails if the thread cannot be created.
///
/// The thread runs until the process exits, because stopping the tasks can take longer than the watchdog's timeout.
pub fn start(daemon: &Daemon) -> io::Result<()> {
    let Some(timeout) = systemd::watchdog_timeout() else {
        return Ok(());
    };
    let (daemon, interval) = (daemon.clone(), timeout / CHECKS_PER_TIMEOUT);
    let runtime = priority::normal();
    let work = move || {
        let _guard = essential::Guard("watchdog");
        loop {
            // The check holds the sender until it has finished, or until the runtime has been shut down.
            let (daemon, (pending, finished)) = (daemon.clone(), mpsc::channel());
            runtime.spawn(async move {
                daemon.ping_agent().await;
                priority::run_on(priority::control(), async {}).await;
                priority::run_on(priority::leader(), async {}).await;
                drop(pending);
            });
            let feed = || systemd::notify(&NotifyState::Watchdog);
            feed_when_finished(&finished, interval, is_blocked_in_kernel, feed);
            thread::sleep(interval);
        }
    };
    thread::Builder::new()
        .name("watchdog".to_owned())
        .spawn(work)
        .map(drop)
}

/// Waits until the sender of `finished` is gone, and then calls `feed`. Meanwhile calls `feed` after each `interval`
/// for which `is_excused` returns `true`.
fn feed_when_finished(
    finished: &mpsc::Receiver<()>,
    interval: Duration,
    is_excused: impl Fn() -> bool,
    feed: impl Fn(),
) {
    while finished.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
        if is_excused() {
            feed();
        }
    }
    feed();
}

/// Returns whether a thread of this process is in an uninterruptible sleep (state `D` in `proc_pid_stat(5)`). Such a
/// thread usually waits for a disk, and can hold up an event loop. A new process would wait for the same disk.
fn is_blocked_in_kernel() -> bool {
    let Ok(threads) = Process::myself().and_then(|process| process.tasks()) else {
        return false;
    };
    threads
        .flatten()
        .any(|thread| thread.stat().is_ok_and(|stat| stat.state == 'D'))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn late_check_feeds_watchdog_only_while_disk_blocks() {
        for (is_blocked, expected) in [(false, 1), (true, 6)] {
            let (pending, finished) = mpsc::channel();
            let (pending, intervals, fed) = (Cell::new(Some(pending)), Cell::new(0), Cell::new(0));
            let is_excused = || {
                intervals.set(intervals.get() + 1);
                if intervals.get() == 5 {
                    pending.set(None);
                }
                is_blocked
            };
            feed_when_finished(&finished, Duration::from_millis(1), is_excused, || {
                fed.set(fed.get() + 1);
            });
            assert_eq!(fed.get(), expected);
        }
    }
}
