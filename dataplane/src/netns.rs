//! Creates, bind-mounts and enters network namespaces.
//!
//! The current namespace is a property of a thread, and nothing in this module changes it for the calling thread. Code
//! that must run in another namespace runs on a temporary OS thread ([`Netns::run`]). A tokio worker must never switch
//! namespaces, because the change would affect every future that it polls later. Netlink sockets stay in the namespace
//! in which they were created, and can be used from any thread ([`crate::netlink::Netlink::open`]).

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{NSFS_MAGIC, fstatfs};

const THREAD_NETNS: &str = "/proc/thread-self/ns/net";

/// Error from creating, opening, entering or deleting a network namespace.
#[derive(Debug, thiserror::Error)]
pub enum NetnsError {
    /// The path does not exist or cannot be opened.
    #[error("cannot open network namespace {path}: {source}")]
    Open { path: PathBuf, source: io::Error },
    /// The file at the path is not a namespace. An unclean shutdown can leave such a file behind.
    #[error("{path} is not a network namespace; remove the stale file")]
    NotANamespace { path: PathBuf },
    /// A namespace is already bind-mounted at the path.
    #[error("a network namespace is already mounted at {path}")]
    Exists { path: PathBuf },
    /// The kernel refused to create a namespace, or a helper thread could not be spawned.
    #[error("cannot create a network namespace: {source} (requires root with CAP_SYS_ADMIN)")]
    Create { source: io::Error },
    /// The namespace could not be bind-mounted at the path.
    #[error("cannot bind-mount a network namespace at {path}: {source}")]
    Bind { path: PathBuf, source: io::Error },
    /// The `setns` system call failed.
    #[error("cannot enter network namespace {name}: {source} (requires root with CAP_SYS_ADMIN)")]
    Enter { name: String, source: io::Error },
    /// The namespace's bind mount could not be removed.
    #[error("cannot remove network namespace {path}: {source}")]
    Delete { path: PathBuf, source: io::Error },
}

/// An open handle to a network namespace. The namespace exists as long as a handle, bind mount or process refers to it.
///
/// ```no_run
/// use mesh_dataplane::netns::Netns;
///
/// let netns = Netns::anonymous()?;
/// let socket = netns.run(|| std::net::UdpSocket::bind("0.0.0.0:53"))??;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct Netns {
    file: Arc<File>,
    name: Arc<str>,
}

impl Netns {
    /// Opens the calling thread's namespace.
    pub fn current() -> Result<Self, NetnsError> {
        Self::from_file(Path::new(THREAD_NETNS), "of this process")
    }

    /// Opens the namespace at `path`, which is a bind mount or a `/proc/PID/ns/net` link.
    pub fn open(path: &Path) -> Result<Self, NetnsError> {
        Self::from_file(path, &path.display().to_string())
    }

    /// Creates a namespace without a bind mount. It is destroyed when the last reference to it is dropped.
    pub fn anonymous() -> Result<Self, NetnsError> {
        on_new_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET).map_err(|errno| NetnsError::Create { source: errno.into() })?;
            Self::from_file(Path::new(THREAD_NETNS), "anonymous")
        })?
    }

    /// Creates a namespace and bind-mounts it at `path`, creating parent directories as needed. A stale regular file at
    /// `path` is reused. Fails with [`NetnsError::Exists`] if a namespace is already mounted there.
    pub fn create(path: &Path) -> Result<Self, NetnsError> {
        if Self::open(path).is_ok() {
            return Err(NetnsError::Exists {
                path: path.to_owned(),
            });
        }
        let refused = |source| NetnsError::Bind {
            path: path.to_owned(),
            source,
        };
        if let Some(folder) = path.parent() {
            fs::create_dir_all(folder).map_err(refused)?;
        }
        File::create(path).map_err(refused)?;
        let made = on_new_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET).map_err(|errno| NetnsError::Create { source: errno.into() })?;
            mount(
                Some(THREAD_NETNS),
                path,
                None::<&str>,
                MsFlags::MS_BIND,
                None::<&str>,
            )
            .map_err(|errno| refused(errno.into()))?;
            Self::open(path)
        })?;
        if made.is_err() {
            let _ = fs::remove_file(path);
        }
        made
    }

    /// Opens the namespace at `path`, or creates it if it cannot be opened.
    pub fn open_or_create(path: &Path) -> Result<Self, NetnsError> {
        match Self::open(path) {
            Ok(netns) => Ok(netns),
            Err(_) => Self::create(path),
        }
    }

    /// Unmounts the namespace at `path` and deletes the file. Returns `false` if the path did not exist. The namespace
    /// survives while a process or an open file refers to it.
    pub fn delete(path: &Path) -> Result<bool, NetnsError> {
        let refused = |source: io::Error| NetnsError::Delete {
            path: path.to_owned(),
            source,
        };
        match umount2(path, MntFlags::MNT_DETACH) {
            Ok(()) | Err(nix::errno::Errno::EINVAL) => {}
            Err(nix::errno::Errno::ENOENT) => return Ok(false),
            Err(errno) => return Err(refused(errno.into())),
        }
        fs::remove_file(path).map(|()| true).map_err(refused)
    }

    /// Returns the namespace's inode number, which is unique while the namespace exists.
    pub fn id(&self) -> io::Result<u64> {
        self.file.metadata().map(|metadata| metadata.ino())
    }

    /// Returns the name used in error messages, which is usually the path.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Runs `work` inside the namespace and blocks until it finishes. Uses a temporary thread unless the calling thread
    /// is already in the namespace. In that case, `work` runs on the calling thread, so it must not call `unshare` or
    /// start a tokio runtime. A panic in `work` is propagated to the caller.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T, NetnsError> {
        if fs::metadata(THREAD_NETNS).is_ok_and(|current| self.id().is_ok_and(|id| id == current.ino())) {
            return Ok(work());
        }
        on_new_thread(|| {
            self.enter()?;
            Ok(work())
        })?
    }

    /// Spawns a thread that runs `work` inside the namespace, without waiting for it.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<thread::JoinHandle<Result<T, NetnsError>>> {
        let netns = self.clone();
        thread::Builder::new().name("netns".to_owned()).spawn(move || {
            netns.enter()?;
            Ok(work())
        })
    }

    /// Moves the calling thread into the namespace permanently. Only dedicated threads may call this.
    fn enter(&self) -> Result<(), NetnsError> {
        setns(&*self.file, CloneFlags::CLONE_NEWNET).map_err(|errno| NetnsError::Enter {
            name: self.name.to_string(),
            source: errno.into(),
        })
    }

    fn from_file(path: &Path, name: &str) -> Result<Self, NetnsError> {
        let refused = |source| NetnsError::Open {
            path: path.to_owned(),
            source,
        };
        let file = File::open(path).map_err(refused)?;
        let kind = fstatfs(&file)
            .map_err(|errno| refused(errno.into()))?
            .filesystem_type();
        if kind != NSFS_MAGIC {
            return Err(NetnsError::NotANamespace {
                path: path.to_owned(),
            });
        }
        Ok(Self {
            file: Arc::new(file),
            name: name.into(),
        })
    }
}

impl AsRawFd for Netns {
    fn as_raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

/// Runs `work` on a new OS thread and waits for it.
fn on_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T, NetnsError> {
    thread::scope(|scope| {
        let thread = thread::Builder::new()
            .name("netns".to_owned())
            .spawn_scoped(scope, work)
            .map_err(|source| NetnsError::Create { source })?;
        Ok(thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_distinguishes_missing_path_from_regular_file() {
        let missing = Path::new("/run/mesh-no-such-namespace");
        assert!(matches!(Netns::open(missing), Err(NetnsError::Open { .. })));
        assert!(matches!(
            Netns::open(Path::new("/proc/version")),
            Err(NetnsError::NotANamespace { .. })
        ));
    }
}

#[cfg(test)]
mod needs_root {
    use super::*;

    #[test]
    fn running_code_in_a_namespace_leaves_callers_namespace_unchanged() {
        let netns = Netns::anonymous().unwrap();
        let before = Netns::current().unwrap().id().unwrap();
        let inside = netns
            .run(|| Netns::current().map(|here| here.id().unwrap()).unwrap())
            .unwrap();
        assert_eq!(inside, netns.id().unwrap());
        assert_ne!(inside, before);
        assert_eq!(Netns::current().unwrap().id().unwrap(), before);
    }

    #[test]
    fn work_in_current_namespace_starts_no_thread() {
        let thread_id = || thread::current().id();
        assert_eq!(Netns::current().unwrap().run(thread_id).unwrap(), thread_id());
    }

    #[test]
    fn mounted_namespace_is_created_reopened_and_deleted() {
        let path = std::env::temp_dir().join(format!("mesh-netns-test-{}", std::process::id()));
        let made = Netns::create(&path).unwrap();
        assert!(matches!(Netns::create(&path), Err(NetnsError::Exists { .. })));
        assert_eq!(
            Netns::open_or_create(&path).unwrap().id().unwrap(),
            made.id().unwrap()
        );
        assert!(Netns::delete(&path).unwrap());
        assert!(!Netns::delete(&path).unwrap());
        assert!(!path.exists());
    }
}
