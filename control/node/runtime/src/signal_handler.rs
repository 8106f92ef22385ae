//! Finds out whether a process handles a signal.
//!
//! The kernel discards a signal to the first process of a PID namespace unless that process has a handler for it
//! (`pid_namespaces(7)`). A program that is stopped while it starts would therefore run until it is killed.

use std::time::Duration;

use procfs::process::Process;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns whether the process `pid` has a handler for `signal`. An init process that waits for signals has none.
pub(crate) fn exists(pid: u32, signal: i32) -> bool {
    let status = Process::new(pid.cast_signed()).and_then(|process| process.status());
    status.is_ok_and(|it| it.sigcgt.unbounded_shr((signal - 1).cast_unsigned()) & 1 == 1)
}

/// Waits until the process `pid` has a handler for `signal`.
pub(crate) async fn installed(pid: u32, signal: i32) {
    while !exists(pid, signal) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
