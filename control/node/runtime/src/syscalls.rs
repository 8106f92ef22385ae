//! Wrappers for the system calls that neither nix nor rustix exposes safely. All of this crate's `unsafe` code is here.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use nix::libc;
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use nix::unistd::{ForkResult, fork};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

fn checked(result: impl Into<libc::c_long>) -> io::Result<libc::c_long> {
    match result.into() {
        -1 => Err(io::Error::last_os_error()),
        value => Ok(value),
    }
}

/// Forks the calling process. Fails if it has several threads, because a lock that another thread holds would stay
/// locked in the child.
pub fn fork_single_threaded() -> io::Result<ForkResult> {
    if std::fs::read_dir("/proc/self/task")?.count() != 1 {
        return Err(io::Error::other("cannot fork a process that has several threads"));
    }
    // SAFETY: the process has only one thread, so the child inherits no state that another thread was changing.
    Ok(unsafe { fork() }?)
}

/// Makes the process ignore `signals` if `ignore` is `true`. Otherwise restores the default action of each signal.
pub fn set_signals(signals: impl IntoIterator<Item = Signal>, ignore: bool) -> io::Result<()> {
    let handler = if ignore {
        SigHandler::SigIgn
    } else {
        SigHandler::SigDfl
    };
    for which in signals {
        // SAFETY: `SIG_IGN` and `SIG_DFL` run no handler code in this process.
        unsafe { signal(which, handler) }?;
    }
    Ok(())
}

/// Gives the calling thread the default scheduling policy, I/O priority and nice value.
pub fn reset_priority() -> io::Result<()> {
    const IOPRIO_WHO_PROCESS: libc::c_int = 1;
    let priority: libc::c_int = 0;
    // SAFETY: the kernel's `struct sched_param` consists of one `int`, and `priority` outlives the call.
    // `ioprio_set(2)` takes no pointers.
    unsafe {
        checked(libc::syscall(
            libc::SYS_sched_setscheduler,
            0,
            libc::SCHED_OTHER,
            &raw const priority,
        ))?;
        checked(libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, 0))?;
    }
    Ok(rustix::process::setpriority_process(None, 0)?)
}

/// Waits for any signal and returns its number. The calling thread must have blocked all signals.
pub fn wait_for_signal() -> io::Result<i32> {
    let (all, mut number) = (nix::sys::signal::SigSet::all(), 0);
    // SAFETY: both pointers refer to values that outlive the call.
    match unsafe { libc::sigwait(all.as_ref(), &raw mut number) } {
        0 => Ok(number),
        error => Err(io::Error::from_raw_os_error(error)),
    }
}

/// Sends any signal number, real-time ones included, to the process behind a pidfd.
pub fn pidfd_signal(pidfd: BorrowedFd<'_>, number: i32) -> io::Result<()> {
    let none = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: a null siginfo is allowed (pidfd_send_signal(2)); the descriptor is borrowed, so it is open.
    let result = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, pidfd.as_raw_fd(), number, none, 0u32) };
    checked(result).map(drop)
}

/// Brings up the loopback interface in the calling thread's network namespace.
pub fn loopback_up() -> io::Result<()> {
    let socket = socket(
        AddressFamily::Inet,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    // SAFETY: `ifreq` is a plain C struct, for which all zeroes is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(b"lo\0") {
        *to = libc::c_char::from_ne_bytes([*from]);
    }
    // SAFETY: `request` outlives both ioctls, and they access only `ifr_name` and `ifru_flags`. `SIOCGIFFLAGS` writes
    // the union field `ifru_flags` before this code reads it.
    unsafe {
        checked(libc::ioctl(
            socket.as_raw_fd(),
            libc::SIOCGIFFLAGS,
            &raw mut request,
        ))?;
        request.ifr_ifru.ifru_flags |= libc::c_short::try_from(libc::IFF_UP).unwrap_or(1);
        checked(libc::ioctl(
            socket.as_raw_fd(),
            libc::SIOCSIFFLAGS,
            &raw mut request,
        ))?;
    }
    Ok(())
}

/// Registers a descriptor with tokio for read readiness.
pub fn readable(source: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` always refers to the same open descriptor. `AsyncFd` deregisters it before dropping and
    // closing it.
    unsafe { AsyncFd::register_with_interest(source, Interest::READABLE) }
        .map_err(|error| error.into_parts().1)
}
