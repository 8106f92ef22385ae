//! The system calls that neither nix nor rustix offers as safe functions. All `unsafe` of this crate is here.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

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

/// Forks a process that has one thread only; refuses where there are more, because a lock that another
/// thread holds at that moment would stay locked in the child.
pub fn fork_single_threaded() -> io::Result<ForkResult> {
    if std::fs::read_dir("/proc/self/task")?.count() != 1 {
        return Err(io::Error::other("the process has several threads"));
    }
    // SAFETY: there is one thread, so the child's copy of memory is one that it made itself.
    Ok(unsafe { fork() }?)
}

/// Sets what the calling process does on each of `signals`: ignores them, or the default.
pub fn set_signals(signals: impl IntoIterator<Item = Signal>, ignore: bool) -> io::Result<()> {
    let handler = if ignore { SigHandler::SigIgn } else { SigHandler::SigDfl };
    for which in signals {
        // SAFETY: neither handler runs code of this process.
        unsafe { signal(which, handler) }?;
    }
    Ok(())
}

/// Waits for any signal, all of which the calling thread has blocked; returns its number.
pub fn wait_for_signal() -> io::Result<i32> {
    let (all, mut number) = (nix::sys::signal::SigSet::all(), 0);
    // SAFETY: both pointers lead to values that outlive the call.
    match unsafe { libc::sigwait(all.as_ref(), &raw mut number) } {
        0 => Ok(number),
        error => Err(io::Error::from_raw_os_error(error)),
    }
}

/// Marks every descriptor from 3 up close-on-exec, whoever opened it.
pub fn close_inherited_on_exec() -> io::Result<()> {
    // SAFETY: no memory is involved, and descriptors stay open until exec.
    let result = unsafe { libc::syscall(libc::SYS_close_range, 3u32, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    checked(result).map(drop)
}

/// Sends any signal number, real-time ones included, to the process behind a pidfd.
pub fn pidfd_signal(pidfd: BorrowedFd<'_>, number: i32) -> io::Result<()> {
    let none = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: a null siginfo is allowed (pidfd_send_signal(2)); the descriptor is borrowed, so it is open.
    let result = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, pidfd.as_raw_fd(), number, none, 0u32) };
    checked(result).map(drop)
}

/// Sets the loopback interface of the calling thread's network namespace up.
pub fn loopback_up() -> io::Result<()> {
    let socket = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    // SAFETY: ifreq is plain data for which all zeroes is a value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(b"lo\0") {
        *to = libc::c_char::from_ne_bytes([*from]);
    }
    // SAFETY: the request outlives both calls, and each reads or writes the flags in it only; the union is
    // read after the first call wrote that member.
    unsafe {
        checked(libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFFLAGS, &raw mut request))?;
        request.ifr_ifru.ifru_flags |= libc::c_short::try_from(libc::IFF_UP).unwrap_or(1);
        checked(libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw mut request))?;
    }
    Ok(())
}

/// A detached copy of what is mounted at `path`, with all that is mounted below it.
pub fn clone_mount(path: &Path) -> io::Result<OwnedFd> {
    use rustix::mount::{OpenTreeFlags, open_tree};
    let flags =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    Ok(open_tree(rustix::fs::CWD, path, flags)?)
}

/// Takes devices and setuid programs from a mount and all below it, and the right to write when it is `read_only`.
pub fn restrict_mount(tree: BorrowedFd<'_>, read_only: bool) -> io::Result<()> {
    use rustix::mount::MountAttrFlags as Flags;
    let write = if read_only { Flags::MOUNT_ATTR_RDONLY } else { Flags::empty() };
    let set = Flags::MOUNT_ATTR_NODEV | Flags::MOUNT_ATTR_NOSUID | write;
    // struct mount_attr of mount_setattr(2): what to set, what to clear, propagation, user namespace.
    let attributes = [u64::from(set.bits()), 0, 0, 0];
    let (path, flags) = (c"".as_ptr(), libc::AT_EMPTY_PATH | libc::AT_RECURSIVE);
    let (from, size) = (attributes.as_ptr(), size_of_val(&attributes));
    // SAFETY: path and attributes outlive the call, which reads `size` bytes of the latter; the descriptor is borrowed,
    // so it is open.
    let result = unsafe { libc::syscall(libc::SYS_mount_setattr, tree.as_raw_fd(), path, flags, from, size) };
    checked(result).map(drop)
}

/// Registers a descriptor with the asynchronous runtime, to be told when it can be read.
pub fn readable(source: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    registered(source, Interest::READABLE)
}

/// Registers a descriptor with the asynchronous runtime.
pub fn registered(source: OwnedFd, interest: Interest) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` is one descriptor, always the same, and closes it when dropped, which `AsyncFd`
    // does after it has deregistered it.
    unsafe { AsyncFd::register_with_interest(source, interest) }.map_err(|error| error.into_parts().1)
}
