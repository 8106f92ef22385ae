//! Identifies processes across daemon restarts. A PID is not enough, because the kernel may have reused it.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use procfs::FromRead;
use procfs::process::{Stat, StatFlags, Status, all_processes};
use rustix::process::{Pid, PidfdFlags, WaitOptions, pidfd_open, waitpid};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::syscalls;

/// Delay before retrying after an error while waiting for a process to exit.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The PID and start time of a process, which together are unique until the next reboot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessIdentity {
    /// Process ID in the daemon's PID namespace.
    pub pid: u32,
    /// Start time in clock ticks since boot (proc(5), field 22 of `stat`).
    pub start: u64,
}

impl ProcessIdentity {
    /// Returns the identity of the process that currently has this PID. Fails if there is no such process.
    pub fn of(pid: u32) -> io::Result<Self> {
        Ok(Self {
            pid,
            start: read_stat(pid)?.starttime,
        })
    }

    /// Returns the identity of the calling process.
    pub fn current() -> io::Result<Self> {
        Self::of(std::process::id())
    }

    /// Opens a pidfd for the process. Returns `None` if the process has exited, even if it is a zombie or its PID was
    /// reused.
    pub fn open(self) -> io::Result<Option<OwnedFd>> {
        let pidfd = match pidfd_of(self.pid) {
            Ok(pidfd) => pidfd,
            Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => return Ok(None),
            Err(error) => return Err(error),
        };
        // Compare the process's start time only after opening the pidfd. A match then proves that the pidfd refers to
        // this process, and not to another process that reused the PID.
        match Self::of(self.pid) {
            Ok(process) if process == self && !has_ended(&pidfd)? => Ok(Some(pidfd)),
            Ok(_) => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Waits for the process to exit. Errors such as a lack of file descriptors are retried and never count as an exit.
    pub async fn ended(self) {
        let watch = || self.open()?.map(syscalls::readable).transpose();
        while let Some(pidfd) = retry_forever(self.pid, watch).await {
            match pidfd.readable().await {
                Ok(_) => return,
                Err(error) => {
                    tracing::error!(pid = self.pid, %error, "failed to wait for a process to exit; retrying");
                }
            }
        }
    }

    /// Sends a signal to the process. Succeeds if the process has already exited.
    pub fn signal(self, signal: i32) -> io::Result<()> {
        let Some(pidfd) = self.open()? else { return Ok(()) };
        match syscalls::pidfd_signal(pidfd.as_fd(), signal) {
            Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => Ok(()),
            sent => sent,
        }
    }
}

/// Calls `attempt` until it succeeds, and logs each error.
async fn retry_forever<T>(pid: u32, mut attempt: impl FnMut() -> io::Result<T>) -> T {
    loop {
        match attempt() {
            Ok(done) => return done,
            Err(error) => tracing::error!(pid, %error, "failed to watch a process; retrying"),
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Opens a pidfd for the process that currently has this PID.
pub fn pidfd_of(pid: u32) -> io::Result<OwnedFd> {
    let pid = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .ok_or(io::ErrorKind::InvalidInput)?;
    Ok(pidfd_open(pid, PidfdFlags::NONBLOCK)?)
}

/// Waits for a child to exit, and returns its exit status, or 128 plus the number of the signal that killed it.
///
/// With [`WaitOptions::NOHANG`], fails if the child cannot be reaped yet.
pub fn reap(child: u32, options: WaitOptions) -> io::Result<i32> {
    let wait = || waitpid(Pid::from_raw(child.cast_signed()), options);
    let status = rustix::io::retry_on_intr(wait)?.map(|(_, status)| status);
    let code = status.and_then(|status| {
        status
            .exit_status()
            .or(status.terminating_signal().map(|signal| 128 + signal))
    });
    code.ok_or_else(|| io::Error::other("the process has no exit status"))
}

/// Returns whether the process has exited, which makes its pidfd readable.
fn has_ended(pidfd: &OwnedFd) -> io::Result<bool> {
    Ok(poll(
        &mut [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)],
        PollTimeout::ZERO,
    )? > 0)
}

/// Returns the children of the calling process, including those that have exited but are not reaped.
pub fn children() -> io::Result<Vec<nix::unistd::Pid>> {
    let own_pid = std::process::id().cast_signed();
    let processes = all_processes().map_err(io::Error::other)?;
    let stats = processes.filter_map(|process| process.ok()?.stat().ok());
    Ok(stats
        .filter(|stat| stat.ppid == own_pid)
        .map(|stat| nix::unistd::Pid::from_raw(stat.pid))
        .collect())
}

/// Returns whether the process has called execve(2) since it was forked. Fails if there is no such process.
pub fn has_executed(pid: u32) -> io::Result<bool> {
    Ok(read_stat(pid)?.flags & StatFlags::PF_FORKNOEXEC.bits() == 0)
}

/// Returns whether the process exists, has not exited, and is neither stopped nor traced.
pub fn runs_freely(pid: u32) -> bool {
    Status::from_file(format!("/proc/{pid}/status"))
        .is_ok_and(|status| status.tracerpid == 0 && !status.state.starts_with(['Z', 'X', 'T']))
}

/// Reads `/proc/PID/stat`. `procfs` only parses the file, because callers need the error number of a failed read.
fn read_stat(pid: u32) -> io::Result<Stat> {
    parse_stat(&std::fs::read(format!("/proc/{pid}/stat"))?)
}

fn parse_stat(bytes: &[u8]) -> io::Result<Stat> {
    Stat::from_read(bytes).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;

    #[tokio::test]
    async fn process_watcher_retries_errors_and_detects_exit() {
        let mut lacking = 2;
        let watched = retry_forever(1, || {
            if lacking == 0 {
                return Ok("watched");
            }
            lacking -= 1;
            Err(nix::errno::Errno::EMFILE.into())
        });
        assert_eq!(watched.await, "watched");
        let mut child = std::process::Command::new("/bin/cat")
            .stdin(Stdio::piped())
            .spawn()
            .expect("spawn");
        let process = ProcessIdentity::of(child.id()).expect("process");
        let ended = tokio::spawn(process.ended());
        drop(child.stdin.take());
        ended.await.expect("the exit is detected");
        process.ended().await;
        child.wait().expect("wait");
    }

    #[test]
    fn start_time_is_parsed_even_if_command_name_contains_parentheses() {
        let rest = format!(
            "S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 4711{}",
            " 0".repeat(30)
        );
        for name in ["(sh)", "(a) b)", "(((", "( 1 2 3 )"] {
            let stat = parse_stat(format!("77 {name}) {rest}").as_bytes()).expect(name);
            assert_eq!(stat.starttime, 4711, "{name}");
        }
        assert!(parse_stat(b"77 (sh) S 1").is_err());
    }

    #[test]
    fn opening_process_returns_none_if_its_pid_was_reused() {
        let own = ProcessIdentity::current().expect("own process");
        assert!(own.open().expect("open").is_some());
        let earlier = ProcessIdentity {
            start: own.start + 1,
            ..own
        };
        assert!(earlier.open().expect("open").is_none());
    }

    #[test]
    fn pidfd_is_not_returned_for_zombie_process() {
        let mut child = std::process::Command::new("/bin/cat")
            .stdin(Stdio::piped())
            .spawn()
            .expect("spawn");
        let process = ProcessIdentity::of(child.id()).expect("process");
        let pidfd = process.open().expect("open").expect("the process is running");
        drop(child.stdin.take());
        poll(
            &mut [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)],
            PollTimeout::NONE,
        )
        .expect("poll");
        assert!(process.open().expect("open").is_none(), "not reaped");
        child.wait().expect("wait");
        assert!(process.open().expect("open").is_none(), "reaped");
    }
}
