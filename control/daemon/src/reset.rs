//! The `meshd reset` command, which removes a node's tasks, network configuration and files.
//!
//! The command reads no state file, so it also works when the state is damaged. It finds tasks by their cgroups and
//! container labels, and files by their names.

use std::error::Error;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use mesh_agent::helpers::encryption;
use mesh_agent::network::{dns_socket, stop_dns_server};
use mesh_archive::tree;
use mesh_dataplane::{Dataplane, check_kernel};
use mesh_model::id::TaskId;
use nix::mount::{MntFlags, umount2};

use crate::active_node::dataplane_config;
use crate::config::Config;
use crate::runtime_choice::{NodeRuntime, has_engine};
use crate::start::{self, LOCK_FILE, StartError};

/// Names of the entries that meshd creates in the data directory. A name that ends with a dot matches as a prefix. A
/// reset keeps all other entries, such as the `lab` directory.
const DATA_ENTRIES: &[&str] = &[
    "backups",
    "cluster",
    "cluster.",
    "docker",
    "native",
    "node.json",
    "node.json.",
    LOCK_FILE,
];
/// The entries that meshd creates in the run directory. A name that ends with a dot is a prefix.
const RUN_ENTRIES: &[&str] = &[
    "bpf",
    mesh_api_server::socket::DISCOVERY_DIR,
    "dns.",
    "docker",
    "encryption.",
    "gateway.",
    "manager-started",
    "netns",
    "readiness.",
    "request-proxy.",
    "reserved-ports",
    "tasks",
];

/// An error from `meshd reset`. Every variant except [`ResetError::Incomplete`] means that nothing was removed.
#[derive(Debug, thiserror::Error)]
pub enum ResetError {
    #[error("meshd reset must run as root")]
    NotRoot,
    #[error("meshd is running; stop it with `systemctl stop meshd` and try again")]
    Running,
    /// A directory has entries with names that meshd uses, but lacks mode 0700, which meshd sets at every start.
    #[error(
        "{dir} does not seem to belong to meshd, because its mode is not 0700; check the path, and change the mode if \
         the path is correct"
    )]
    ForeignDirectory { dir: PathBuf },
    /// The data directory has entries with names that meshd uses, but lacks meshd's lock file.
    #[error(
        "{dir} does not seem to belong to meshd, because it has no file {LOCK_FILE}; check the path, and create that \
         file if the path is correct"
    )]
    NoLockFile { dir: PathBuf },
    /// A file system is mounted inside the node's persistent state.
    #[error("a file system is mounted at {point}; unmount it and try again")]
    Mounted { point: PathBuf },
    #[error("cancelled; nothing was removed")]
    Cancelled,
    #[error("cannot read {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Lock(StartError),
    #[error(transparent)]
    System(#[from] io::Error),
    /// Some steps failed. All other steps were completed.
    #[error("the reset is incomplete; fix these errors and run it again:\n  {}", failures.join("\n  "))]
    Incomplete { failures: Vec<String> },
}

/// The existing paths that a reset removes. Symlinks are already resolved in all but the last component of each path.
struct Targets {
    /// Entries of the data directory.
    persistent: Vec<PathBuf>,
    /// Entries of the run directory and of `--docker-dir`.
    transient: Vec<PathBuf>,
}

impl Targets {
    fn find(config: &Config) -> Result<Self, ResetError> {
        let mut transient = own_entries(&config.run_dir, RUN_ENTRIES)?;
        if config.docker_dir != config.run_dir.join("docker") {
            transient.extend(entries(&config.docker_dir, |name| {
                name.parse::<TaskId>().is_ok()
            })?);
        }
        Ok(Self {
            persistent: own_entries(&config.data_dir, DATA_ENTRIES)?,
            transient,
        })
    }

    /// Returns all paths. The lock file is last, so that no daemon can start while other state still exists.
    fn all(&self) -> Vec<&PathBuf> {
        let mut all: Vec<_> = self.transient.iter().chain(&self.persistent).collect();
        all.sort_by_key(|path| path.ends_with(LOCK_FILE));
        all
    }
}

/// Removes all state of a node whose daemon is stopped. Unless `force` is set, first asks for confirmation on standard
/// input.
pub fn run(config: &Config, force: bool) -> Result<(), ResetError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(ResetError::NotRoot);
    }
    if UnixStream::connect(&config.socket).is_ok() {
        return Err(ResetError::Running);
    }
    let has_lock_file = config
        .data_dir
        .join(LOCK_FILE)
        .symlink_metadata()
        .is_ok_and(|file| file.is_file());
    let _lock = has_lock_file
        .then(|| start::lock(config))
        .transpose()
        .map_err(|error| match error {
            StartError::Running { .. } => ResetError::Running,
            other => ResetError::Lock(other),
        })?;
    let targets = Targets::find(config)?;
    if targets.persistent.is_empty() {
        let dir = config.data_dir.display();
        eprintln!(
            "WARNING: {dir} has no state. If meshd used another directory, specify it with --data-dir."
        );
    } else if !has_lock_file {
        return Err(ResetError::NoLockFile {
            dir: config.data_dir.clone(),
        });
    }
    if let Some(point) = mounts_in(&targets.persistent)?.pop() {
        return Err(ResetError::Mounted { point });
    }
    if !force {
        confirm(&targets)?;
    }

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let mut failures = Failures::default();
    // Remove symlinks first, because the code that tears down the dataplane and stops the helper processes would follow
    // them.
    for link in targets.all().into_iter().filter(|path| path.is_symlink()) {
        failures.check(&format!("remove {}", link.display()), fs::remove_file(link));
    }
    runtime.block_on(stop_node(config, &mut failures));
    let removed = remove_files(config, &mut failures);
    failures.check("remove the node's files", removed);
    if !failures.0.is_empty() {
        return Err(ResetError::Incomplete { failures: failures.0 });
    }
    println!("Removed the node's state.");
    Ok(())
}

/// The messages of the steps that have failed.
#[derive(Default)]
struct Failures(Vec<String>);

impl Failures {
    /// Records the error of a step, if any. `action` completes the phrase "cannot …".
    fn check(&mut self, action: &str, result: Result<(), impl Error>) {
        self.0
            .extend(result.err().map(|error| format!("cannot {action}: {error}")));
    }
}

fn confirm(targets: &Targets) -> Result<(), ResetError> {
    println!("WARNING! This will kill all tasks on this node, remove its network configuration and delete");
    println!("its cluster state, keys, logs, images, volumes and the backups in its data directory.");
    println!("A Docker Engine keeps its images and volumes.");
    for path in targets.all() {
        println!("  {}", path.display());
    }
    print!("Are you sure you want to continue? [y/N] ");
    io::stdout().flush()?;
    let mut reply = String::new();
    io::stdin().read_line(&mut reply)?;
    match reply.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(ResetError::Cancelled),
    }
}

/// Kills the tasks and the helper processes, and removes the dataplane.
async fn stop_node(config: &Config, failures: &mut Failures) {
    let has_docker = has_engine(config) || NodeRuntime::used(config).any(|used| used == NodeRuntime::Docker);
    for runtime in [NodeRuntime::Native]
        .into_iter()
        .chain(has_docker.then_some(NodeRuntime::Docker))
    {
        for error in runtime.config(config).destroy_tasks().await {
            failures.check(
                &format!("remove the tasks of the {} runtime", runtime.as_str()),
                Err(error),
            );
        }
    }
    for (name, error) in mesh_agent::network::stop_proxies(&config.run_dir).await {
        failures.check(&format!("stop the {name}"), Err(error));
    }
    failures.check(
        "stop the DNS server",
        stop_dns_server(&dns_socket(&config.run_dir)).await,
    );
    encryption::clear(&config.run_dir, &config.describer).await;
    // Skip the dataplane on an unsupported kernel, where meshd cannot have set it up.
    if check_kernel().is_ok() {
        match Dataplane::open(dataplane_config(config)).await {
            Ok(dataplane) => failures.check("remove the dataplane", dataplane.leave().await),
            Err(error) => failures.check("open the dataplane", Err(error)),
        }
    }
}

/// Removes meshd's mounts and files, and then its directories if they are empty. Reports the entries that remain.
fn remove_files(config: &Config, failures: &mut Failures) -> Result<(), ResetError> {
    let targets = Targets::find(config)?;
    for point in mounts_in(&targets.transient)?.iter().rev() {
        let flags = MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
        failures.check(&format!("unmount {}", point.display()), umount2(point, flags));
    }
    if config
        .socket
        .symlink_metadata()
        .is_ok_and(|file| file.file_type().is_socket())
    {
        failures.check(
            &format!("remove {}", config.socket.display()),
            fs::remove_file(&config.socket),
        );
    }
    for path in targets.all() {
        // Keep the lock file if a step has failed, because the next reset needs it to recognise the data directory.
        if failures.0.is_empty() || !path.ends_with(LOCK_FILE) {
            failures.check(&format!("remove {}", path.display()), tree::remove(path));
        }
    }
    for dir in [&config.run_dir, &config.data_dir] {
        // The directory stays if it is a mount point or a symlink, or if it has other entries.
        if fs::remove_dir(dir).is_err() {
            for kept in entries(dir, |_| true)? {
                println!("Kept {}", kept.display());
            }
        }
    }
    Ok(())
}

/// Returns whether `dir` seems to contain another program's files under names that meshd uses. A directory is assumed
/// to belong to another program if it has no meshd lock file and its mode is not 0700.
pub(crate) fn has_foreign_entries(dir: &Path) -> bool {
    let is_foreign = matches!(
        own_entries(dir, DATA_ENTRIES),
        Err(ResetError::ForeignDirectory { .. })
    );
    is_foreign && !dir.join(LOCK_FILE).exists()
}

/// Returns the entries of `dir` that match one of `names`. Fails if an entry matches but `dir` does not have mode 0700,
/// which meshd uses for its own directories. This check prevents a mistake such as `--data-dir /var/lib` from deleting
/// `/var/lib/docker`.
fn own_entries(dir: &Path, names: &[&str]) -> Result<Vec<PathBuf>, ResetError> {
    let found = entries(dir, |name| {
        names.iter().any(|own| {
            if own.ends_with('.') {
                name.starts_with(own)
            } else {
                name == *own
            }
        })
    })?;
    if !found.is_empty() && fs::metadata(dir)?.mode() & 0o777 != 0o700 {
        return Err(ResetError::ForeignDirectory { dir: dir.to_owned() });
    }
    Ok(found)
}

/// Returns the sorted paths of the entries of `dir` whose names satisfy `is_wanted`. The path `dir` is canonicalized
/// first. Returns an empty list if the directory does not exist.
fn entries(dir: &Path, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>, ResetError> {
    let listed = dir
        .canonicalize()
        .and_then(fs::read_dir)
        .and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let listed = match listed {
        Ok(listed) => listed,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(source) => {
            return Err(ResetError::Read {
                path: dir.to_owned(),
                source,
            });
        }
    };
    let wanted = listed
        .iter()
        .filter(|entry| is_wanted(&entry.file_name().to_string_lossy()));
    let mut paths: Vec<_> = wanted.map(fs::DirEntry::path).collect();
    paths.sort();
    Ok(paths)
}

/// Returns the mount points at or below any of `paths`, in mount order.
fn mounts_in(paths: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
    let mut points = tree::mount_points()?;
    points.retain(|point| paths.iter().any(|path| point.starts_with(path)));
    Ok(points)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn reset_refuses_directory_that_meshd_has_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let set_mode = |mode| fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
        for name in ["docker", "docker.bak", "lab"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        set_mode(0o755);
        assert!(matches!(
            own_entries(dir.path(), DATA_ENTRIES),
            Err(ResetError::ForeignDirectory { .. })
        ));
        assert!(has_foreign_entries(dir.path()));
        set_mode(0o700);
        assert!(!has_foreign_entries(dir.path()));
        let docker = dir.path().canonicalize().unwrap().join("docker");
        assert_eq!(own_entries(dir.path(), DATA_ENTRIES).unwrap(), [docker]);
    }
}
