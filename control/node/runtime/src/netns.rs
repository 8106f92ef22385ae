//! The network namespaces of tasks.
//!
//! A bind mount keeps each namespace alive independently of any process. The dataplane can therefore add interfaces
//! before the task's program starts. Functions identify a namespace by the path of such a mount, or by
//! `/proc/PID/ns/net`.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::thread;

use mesh_model::label::DEFAULT_HOLD;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{NSFS_MAGIC, statfs};
use tokio::sync::oneshot;

use crate::error::RuntimeError;
use crate::files;
use crate::syscalls;
use crate::task::TaskLaunch;

/// The sysctls that Docker sets in a container's namespace. They let unprivileged users bind low ports and use ping.
const SYSCTLS: [(&str, &str); 2] = [
    ("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0"),
    ("/proc/sys/net/ipv4/ping_group_range", "0 2147483647"),
];

/// The sysctl for the number of SYN retransmissions before their interval begins to double (ip-sysctl.rst, Linux 6.5).
const SYN_LINEAR_TIMEOUTS: &str = "net.ipv4.tcp_syn_linear_timeouts";

/// Returns the sysctls of a task. Unless the task chooses otherwise, it repeats a SYN every second for the length of the
/// default hold, so that it connects soon after a restarted service listens.
pub(crate) fn sysctls(launch: &TaskLaunch) -> HashMap<String, String> {
    let owns_namespace = !launch.options.host_network && launch.standalone.is_none();
    let default =
        owns_namespace.then(|| (SYN_LINEAR_TIMEOUTS.to_owned(), DEFAULT_HOLD.as_secs().to_string()));
    default
        .into_iter()
        .chain(launch.options.sysctls.clone())
        .collect()
}

/// Runs `work` in the namespace at `netns`. It uses a new thread, so that no other code runs in a task's namespace.
///
/// Fails if the namespace cannot be entered, or if `work` fails or panics.
pub async fn run_in<T: Send + 'static>(
    netns: &Path,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    let netns = netns.to_owned();
    thread::Builder::new().name("netns".to_owned()).spawn(move || {
        let entered = File::open(&netns).and_then(|netns| Ok(setns(netns, CloneFlags::CLONE_NEWNET)?));
        // Ignore a send error, which only means that the caller was cancelled and no longer waits for the result.
        let _unwanted = done.send(entered.and_then(|()| work()));
    })?;
    result.await.unwrap_or_else(|_| {
        Err(io::Error::other(
            "a helper thread panicked in a network namespace",
        ))
    })
}

/// Creates a network namespace with its loopback interface up, and mounts it at `path`. Does nothing if a namespace is
/// already mounted there. This call blocks.
pub fn create(path: &Path) -> Result<(), RuntimeError> {
    if is_mounted(path) {
        return Ok(());
    }
    File::create(path).map_err(RuntimeError::io("create", path))?;
    let mount_point = path.to_owned();
    let thread = thread::Builder::new()
        .name("netns".to_owned())
        .spawn(move || unshare_at(&mount_point));
    let created = thread.and_then(|thread| {
        thread
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the thread that creates the namespace panicked")))
    });
    created.map_err(RuntimeError::io("create network namespace", path))
}

fn unshare_at(path: &Path) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    syscalls::loopback_up()?;
    for (file, value) in SYSCTLS {
        fs::write(file, value)?;
    }
    bind("/proc/thread-self/ns/net", path)
}

/// Bind-mounts the network namespace of the running process `pid` onto `path`.
pub fn mount_of_process(pid: u32, path: &Path) -> Result<(), RuntimeError> {
    let mounted = File::create(path).and_then(|_| bind(&format!("/proc/{pid}/ns/net"), path));
    mounted.map_err(RuntimeError::io("mount network namespace at", path))
}

/// Replaces the namespace that is mounted at `path` with the namespace at `other`. Fails if a mount fails.
pub fn share(other: &Path, path: &Path) -> Result<(), RuntimeError> {
    remove(path)?;
    let mounted = File::create(path).and_then(|_| bind(&other.to_string_lossy(), path));
    mounted.map_err(RuntimeError::io("mount network namespace at", path))
}

fn bind(from: &str, to: &Path) -> io::Result<()> {
    let none: Option<&str> = None;
    Ok(mount(Some(from), to, none, MsFlags::MS_BIND, none)?)
}

/// Returns whether a namespace is mounted at `path`.
pub fn is_mounted(path: &Path) -> bool {
    statfs(path).is_ok_and(|found| found.filesystem_type() == NSFS_MAGIC)
}

/// Unmounts the namespace and removes its mount point. The kernel destroys the namespace once nothing else refers to
/// it.
pub fn remove(path: &Path) -> Result<(), RuntimeError> {
    while is_mounted(path) {
        let unmounted = umount2(path, MntFlags::MNT_DETACH).map_err(io::Error::from);
        unmounted.map_err(RuntimeError::io("unmount", path))?;
    }
    files::remove_file(path)
}
