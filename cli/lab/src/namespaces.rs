//! Creates and enters the namespaces of a simulated machine: `net` and `uts`, plus `mnt` if the machine is a cluster
//! node. They are bind-mounted on files, so they persist without a process.
//!
//! Namespaces are created and entered on short-lived threads, so the caller's thread never changes its namespaces.

use std::fs::{self, File, OpenOptions};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, CpuSet, sched_setaffinity, setns, unshare};
use nix::unistd::{Pid, gettid, sethostname};

use crate::error::LabError;

/// The paths needed to set up a node's mount namespace.
#[derive(Debug, Clone)]
pub struct NodeMounts {
    /// The runtime directory of this lab (a local test cluster). The node sees this directory at the same path as the
    /// host does. The rest of the host's `/run` is hidden from the node.
    pub run: PathBuf,
    /// The directory that contains all node data directories of this lab (a local test cluster). Other labs keep theirs
    /// in sibling directories, whose mounts are hidden from the node.
    pub disks: PathBuf,
    /// The file to mount over `/etc/resolv.conf`.
    pub resolv_conf: PathBuf,
}

/// A handle to a machine's namespaces, which are bind-mounted in one directory.
#[derive(Debug, Clone)]
pub struct Namespaces {
    dir: PathBuf,
}

impl Namespaces {
    /// Returns a handle to the namespaces in `dir`. They do not have to exist yet.
    pub fn at(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into() }
    }

    /// Returns the file on which the network namespace is bind-mounted.
    pub fn netns(&self) -> PathBuf {
        self.dir.join("net")
    }

    /// Creates the network and UTS namespaces and sets the hostname. With `mounts`, also creates a mount namespace.
    pub fn create(&self, hostname: &str, mounts: Option<&NodeMounts>) -> Result<(), LabError> {
        // The kernel binds a mount namespace only if its ID is higher than that of the caller's mount namespace
        // (`mnt_ns_loop` in `fs/namespace.c`). On Linux 6.18, the IDs increase only per CPU. In a container, the bind
        // can therefore fail with `EINVAL`, except on the CPU that created the container's namespace. Try each CPU.
        let try_each_cpu = || {
            let mut cpus = 0..CpuSet::count();
            loop {
                match self.try_create(hostname, mounts) {
                    Err(LabError::System {
                        source: Errno::EINVAL,
                        ..
                    }) if cpus.any(pin_to_cpu) => {}
                    result => return result,
                }
            }
        };
        // Use a new thread, so that the caller and its child processes keep their CPU affinity.
        thread::scope(|scope| scope.spawn(try_each_cpu).join()).map_err(|_| LabError::Thread {
            path: self.dir.clone(),
        })?
    }

    fn try_create(&self, hostname: &str, mounts: Option<&NodeMounts>) -> Result<(), LabError> {
        fs::create_dir_all(&self.dir).map_err(LabError::file("create", &self.dir))?;
        let (tid_sender, tid) = mpsc::channel();
        let (release, released) = mpsc::channel::<()>();
        thread::scope(|scope| {
            let maker = scope.spawn(move || -> Result<(), LabError> {
                unshare_all(hostname, mounts)?;
                if tid_sender.send(gettid()).is_ok() {
                    // The namespaces exist only as long as this thread does, so wait until the parent thread has
                    // bind-mounted them. The parent signals this by dropping the sender, which makes `recv` return an
                    // error.
                    let _ = released.recv();
                }
                Ok(())
            });
            let bound = match tid.recv() {
                Ok(tid) => self.bind(&format!("/proc/self/task/{tid}/ns"), mounts.is_some()),
                Err(mpsc::RecvError) => Ok(()),
            };
            drop(release);
            maker.join().map_err(|_| LabError::Thread {
                path: self.dir.clone(),
            })??;
            bound
        })
    }

    fn bind(&self, from: &str, with_mounts: bool) -> Result<(), LabError> {
        // Bind `mnt` first, so that nothing is mounted yet if `create` has to retry.
        let kinds: &[&str] = if with_mounts {
            &["mnt", "net", "uts"]
        } else {
            &["net", "uts"]
        };
        for kind in kinds {
            let target = self.dir.join(kind);
            File::create(&target).map_err(LabError::file("create", &target))?;
            bind(Path::new(&format!("{from}/{kind}")), &target)?;
        }
        Ok(())
    }

    /// Runs `work` on a new thread inside the namespaces. Fails if they cannot be entered or `work` panics.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T, LabError> {
        thread::scope(|scope| {
            scope
                .spawn(|| self.enter().map(|()| work()))
                .join()
                .map_err(|_| LabError::Thread {
                    path: self.dir.clone(),
                })?
        })
    }

    fn enter(&self) -> Result<(), LabError> {
        let open = |kind: &str| {
            let path = self.dir.join(kind);
            File::open(&path).map_err(LabError::file("open", path))
        };
        let (net, uts) = (open("net")?, open("uts")?);
        let mnt = self.dir.join("mnt").exists().then(|| open("mnt")).transpose()?;
        setns(&net, CloneFlags::CLONE_NEWNET).map_err(LabError::system("enter network namespace"))?;
        setns(&uts, CloneFlags::CLONE_NEWUTS).map_err(LabError::system("enter UTS namespace"))?;
        if let Some(mnt) = mnt {
            unshare(CloneFlags::CLONE_FS).map_err(LabError::system(
                "call unshare(CLONE_FS) before entering the mount namespace",
            ))?;
            setns(&mnt, CloneFlags::CLONE_NEWNS).map_err(LabError::system("enter mount namespace"))?;
        }
        Ok(())
    }

    /// Unmounts the namespace files. The kernel destroys each namespace when its last process exits. Returns an error
    /// message for each file that remains.
    pub fn remove(&self) -> Vec<String> {
        let mut leftovers = Vec::new();
        for kind in ["mnt", "uts", "net"] {
            let path = self.dir.join(kind);
            if !path.exists() {
                continue;
            }
            // `EINVAL` means that nothing is mounted on the file, which happens if `create` has failed.
            if let Err(error) = umount2(&path, MntFlags::MNT_DETACH)
                && error != Errno::EINVAL
            {
                leftovers.push(format!("{}: {error}", path.display()));
            }
            if let Err(error) = fs::remove_file(&path) {
                leftovers.push(format!("{}: {error}", path.display()));
            }
        }
        if self.dir.exists()
            && let Err(error) = fs::remove_dir(&self.dir)
        {
            leftovers.push(format!("{}: {error}", self.dir.display()));
        }
        leftovers
    }
}

/// Returns the mount points strictly below `prefix` in this thread's mount namespace, in `mountinfo` order.
pub fn mounts_below(prefix: &Path) -> Vec<PathBuf> {
    let points = mesh_archive::tree::mount_points().unwrap_or_default();
    points
        .into_iter()
        .filter(|point| point.starts_with(prefix) && point != prefix)
        .collect()
}

/// Mounts a tmpfs with `flags` at `dir`. The mount is private, so that mount namespaces can be bound to files in it.
pub fn mount_private_tmpfs(dir: &Path, flags: MsFlags) -> Result<(), LabError> {
    let failed = || LabError::system(format!("mount tmpfs at {}", dir.display()));
    mount(Some("mesh-lab"), dir, Some("tmpfs"), flags, Some("mode=0755")).map_err(failed())?;
    mount(None::<&str>, dir, None::<&str>, MsFlags::MS_PRIVATE, None::<&str>).map_err(failed())
}

fn bind(from: &Path, target: &Path) -> Result<(), LabError> {
    mount(Some(from), target, None::<&str>, MsFlags::MS_BIND, None::<&str>).map_err(LabError::system(
        format!("bind {} to {}", from.display(), target.display()),
    ))
}

/// Restricts the calling thread, and the threads that it starts, to `cpu`. Returns `false` if the CPU is unavailable.
fn pin_to_cpu(cpu: usize) -> bool {
    let mut set = CpuSet::new();
    set.set(cpu)
        .and_then(|()| sched_setaffinity(Pid::from_raw(0), &set))
        .is_ok()
}

fn unshare_all(hostname: &str, mounts: Option<&NodeMounts>) -> Result<(), LabError> {
    let mut flags = CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS;
    if mounts.is_some() {
        flags |= CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_FS;
    }
    unshare(flags).map_err(LabError::system("create namespaces"))?;
    sethostname(hostname).map_err(LabError::system("set the host name"))?;
    mounts.map_or(Ok(()), set_up_mounts)
}

/// Gives a node a private `/run` that contains only the lab's run directory, and its own `resolv.conf`.
fn set_up_mounts(mounts: &NodeMounts) -> Result<(), LabError> {
    mount(
        None::<&str>,
        "/",
        None::<&str>,
        MsFlags::MS_REC | MsFlags::MS_PRIVATE,
        None::<&str>,
    )
    .map_err(LabError::system("make mounts private"))?;
    // The new mount namespace starts with a copy of every host mount. Detach the copies that belong to other labs and
    // machines, because they would keep those namespaces and file systems alive.
    let in_run = mounts_below(Path::new("/run"))
        .into_iter()
        .filter(|point| *point != mounts.run);
    let in_disks = mounts.disks.parent().map_or_default(mounts_below);
    let in_other_disks = in_disks
        .into_iter()
        .filter(|point| !point.starts_with(&mounts.disks));
    for point in in_run.chain(in_other_disks).rev() {
        match umount2(&point, MntFlags::MNT_DETACH) {
            // Ignore `ENOENT` and `EINVAL`, because the mount may already be gone. When a mount point is deleted in
            // another mount namespace, the kernel detaches the mount in this namespace too.
            Ok(()) | Err(Errno::ENOENT | Errno::EINVAL) => {}
            Err(error) => return Err(LabError::system(format!("detach {}", point.display()))(error)),
        }
    }
    let run = File::open(&mounts.run).map_err(LabError::file("open", &mounts.run))?;
    mount(
        Some("mesh-run"),
        "/run",
        Some("tmpfs"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        Some("mode=0755"),
    )
    .map_err(LabError::system("mount /run"))?;
    fs::create_dir_all(&mounts.run).map_err(LabError::file("create", &mounts.run))?;
    bind(
        Path::new(&format!("/proc/thread-self/fd/{}", run.as_raw_fd())),
        &mounts.run,
    )?;
    bind(&mounts.resolv_conf, &resolv_conf_target()?)
}

/// Returns the file to mount `resolv.conf` on, creating it if necessary. `/etc/resolv.conf` is often a symlink into
/// `/run`, and a mount applies to the link's target.
fn resolv_conf_target() -> Result<PathBuf, LabError> {
    let link = Path::new("/etc/resolv.conf");
    let target = fs::read_link(link).map_or_else(|_| link.to_owned(), |to| Path::new("/etc").join(to));
    if !target.exists() {
        let parent = target.parent().unwrap_or(Path::new("/"));
        fs::create_dir_all(parent).map_err(LabError::file("create", parent))?;
        File::create(&target).map_err(LabError::file("create", &target))?;
    }
    Ok(target)
}

/// Opens a log file for appending, creating it if necessary.
pub fn open_log(path: &Path) -> Result<File, LabError> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)
        .map_err(LabError::file("open", path))
}
