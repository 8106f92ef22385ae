//! Creates and removes a task's directories, network namespace and cgroup.

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use mesh_image::InUse;
use mesh_model::id::TaskId;
use mesh_model::spec::Propagation;

use super::cgroup::Cgroups;
use super::image::ImageStore;
use super::log_store::{LogStore, part_bytes};
use super::mounts::{self, TaskMount, TaskSource};
use super::task_dir::{FORMAT, OciSettings, TaskDir, TaskRecord};
use super::volumes::VolumeStore;
use super::{NativeConfig, clock, init, oci};
use crate::error::RuntimeError;
use crate::files::{create_private_dir, random_id, remove_dir_all};
use crate::health::HealthCheck;
use crate::logs::Forwarder;
use crate::netns;
use crate::state_file::missing_if_corrupt;
use crate::task::{HELPER_PATH, PreparedTask, SIGNAL_MAX, TaskLaunch};
use crate::task_table::KILL_TIMEOUT;

/// Maximum length of a hostname on Linux, in bytes.
const HOSTNAME_MAX: usize = 64;

/// The first lines of every task's `/etc/hosts`. `localhost` has no IPv6 address, because a client that tries only the first
/// address, as Alpine's wget does, would miss a server that listens on 0.0.0.0.
const LOCALHOST: &str = "\
127.0.0.1\tlocalhost
::1\tip6-localhost ip6-loopback
fe00::0\tip6-localnet
ff00::0\tip6-mcastprefix
ff02::1\tip6-allnodes
ff02::2\tip6-allrouters
";

/// Creates and removes the host resources of this node's tasks. Holds the base directories and the image, volume and
/// log stores.
#[derive(Debug, Clone)]
pub struct Provisioner {
    tasks: PathBuf,
    netns: PathBuf,
    overlays: PathBuf,
    pub volumes: VolumeStore,
    oci_runtime: PathBuf,
    /// The socket of the node's API.
    pub api_socket: PathBuf,
    pub images: ImageStore,
    pub cgroups: Cgroups,
    pub logs: LogStore,
}

impl Provisioner {
    /// Opens the image, volume and log stores and creates the runtime's directories. Fails if that is not possible or
    /// the host lacks cgroup v2.
    pub fn open(config: &NativeConfig) -> Result<Self, RuntimeError> {
        let provisioner = Self {
            tasks: config.run_dir.join("tasks"),
            netns: config.run_dir.join("netns"),
            overlays: config.data_dir.join("tasks"),
            volumes: VolumeStore::new(config),
            oci_runtime: config.oci_runtime.clone(),
            api_socket: config.api_socket.clone(),
            images: ImageStore::open(&config.data_dir, &config.exe)?,
            cgroups: Cgroups::find(&config.cgroup_prefix)?,
            logs: LogStore::open(config.data_dir.join("logs"))?,
        };
        for path in [&provisioner.tasks, &provisioner.netns, &provisioner.overlays] {
            create_private_dir(path)?;
        }
        Ok(provisioner)
    }

    /// Returns the state directory of a task.
    pub fn task_dir(&self, task: TaskId) -> TaskDir {
        TaskDir::new(self.tasks.join(task.to_string()))
    }

    /// Returns the IDs of the stored images that are in use. Each ID maps to the name of one task that uses the image.
    pub fn used_images(&self) -> Result<InUse, RuntimeError> {
        let mut used = InUse::new();
        for task in self.known_tasks()? {
            if let Some(record) = self.task_dir(task).record()?
                && let Some(id) = record.image.id
            {
                used.insert(id, record.launch.name);
            }
        }
        Ok(used)
    }

    /// Returns every task that has a directory, namespace or cgroup on this node, including tasks that are only partly
    /// prepared or partly removed.
    pub fn known_tasks(&self) -> Result<BTreeSet<TaskId>, RuntimeError> {
        let mut names = self.cgroups.task_names()?;
        for path in [&self.tasks, &self.netns, &self.overlays] {
            let entries = fs::read_dir(path).map_err(RuntimeError::io("list", path))?;
            names.extend(
                entries
                    .flatten()
                    .filter_map(|entry| entry.file_name().into_string().ok()),
            );
        }
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Validates the task's definition and creates the task's resources. Writes the task's record to disk and returns
    /// it.
    ///
    /// After a failure, the caller must call [`Self::remove`] to clean up.
    pub fn prepare(&self, launch: &TaskLaunch) -> Result<TaskRecord, RuntimeError> {
        validate(launch)?;
        part_bytes(launch.options.log_driver.as_ref())?;
        Forwarder::new(launch, "")?;
        let runtime = oci::find_runtime(&self.oci_runtime)?;
        let name = launch.id.to_string();
        // Block the removal of images until the task's metadata file is written. From then on, that file marks the
        // task's image as in use.
        let _kept = self.images.loaded.begin_use()?;
        let image = self.images.resolve(&launch.image)?;
        let dir = self.task_dir(launch.id);
        let health = HealthCheck::resolve(&launch.health, &image.health_config(launch));
        let lasting = launch.with_lasting_volumes(&image.config.volumes, clock::now());
        let (launch, netns) = (lasting.as_ref().unwrap_or(launch), self.netns.join(&name));
        let overlay = self.overlays.join(&name);
        create_private_dir(dir.path())?;
        for part in ["upper", "work", "root"] {
            create_private_dir(&overlay.join(part))?;
        }
        // The root directory of the task's overlay file system inherits the mode of the `upper` directory. Set that
        // mode explicitly, so that every user in the task can enter `/` regardless of the daemon's umask.
        let upper = overlay.join("upper");
        fs::set_permissions(&upper, fs::Permissions::from_mode(0o755))
            .map_err(RuntimeError::io("set the mode of", &upper))?;
        let shim_cgroup = self.cgroups.create(&name, &launch.resources)?;
        let cgroup = self.cgroups.task(&name);
        let cgroups_path = self.cgroups.container_path(&name);
        let oci = OciSettings {
            runtime,
            cgroups_path,
            shim_cgroup,
            can_limit_swap: cgroup.can_limit_swap(),
        };
        if launch.options.host_network {
            netns::mount_of_process(std::process::id(), &netns)?;
        } else {
            netns::create(&netns)?;
        }
        // Block the removal of volumes until the task's metadata file is written. From then on, that file marks the
        // task's volumes as in use.
        let _held = (!launch.options.mounts.is_empty())
            .then(|| self.volumes.lock())
            .transpose()?;
        let own = overlay.join("volumes");
        let mut mounts = mounts::resolve(
            launch,
            &image.config.volumes,
            &self.volumes,
            &own,
            &self.api_socket,
        )?;
        let has_check_command = health
            .as_ref()
            .is_some_and(|check| check.probe.command().is_some());
        let helper = (has_check_command || launch.debug_target().is_some() || launch.is_one_off())
            .then_some(HELPER_PATH);
        for target in helper
            .into_iter()
            .chain(launch.options.init.then_some(init::PATH))
        {
            let source = TaskSource::Path(self.images.built_in_layer()?.join("bin/whoami"));
            mounts.push(TaskMount {
                target: target.into(),
                read_only: true,
                source,
                propagation: Propagation::RPrivate,
            });
        }
        let local_data = launch.local_data(lasting.is_some(), &self.volumes.specs_for(launch))?;
        let prepared = PreparedTask {
            netns,
            container_id: random_id()?,
            health,
            local_data,
        };
        let record = TaskRecord {
            format: FORMAT,
            launch: launch.clone(),
            prepared,
            created: clock::now(),
            image,
            cgroup: cgroup.container(),
            oci,
            mounts,
            overlay,
            logs: self.logs.create(launch.id)?,
        };
        self.logs.set_owner(launch);
        dir.write_record(&record)?;
        Ok(record)
    }

    /// Kills a task and removes its resources, even if the task was only partly prepared. Keeps its log and named
    /// volumes. Continues after errors and returns all of them.
    pub fn remove(&self, task: TaskId) -> Result<(), RuntimeError> {
        let dir = self.task_dir(task);
        let mut errors = Vec::new();
        // Remove the task's metadata file first. That file marks the task as prepared, and must not remain if the
        // cleanup is interrupted.
        errors.extend(dir.remove_record().err());
        errors.extend(self.kill(task).err());
        let name = task.to_string();
        errors.extend(netns::remove(&self.netns.join(&name)).err());
        errors.extend(self.cgroups.task(&name).remove());
        errors.extend(remove_dir_all(&self.overlays.join(&name)).err());
        errors.extend(remove_dir_all(dir.path()).err());
        errors.extend(self.logs.prune(|task| self.task_dir(task).path().exists()).err());
        self.cgroups.prune();
        if errors.is_empty() {
            Ok(())
        } else {
            Err(RuntimeError::Cleanup { task, errors })
        }
    }

    /// Kills the task's processes and its shim, and waits until they are gone.
    pub fn kill(&self, task: TaskId) -> Result<(), RuntimeError> {
        let dir = self.task_dir(task);
        if let Some(shim) = missing_if_corrupt(dir.shim(), "killing only the task's cgroup")? {
            // Kill the shim, the task's supervisor process, by PID. Killing the task's cgroup is not enough, because a
            // shim that has just started may not have entered the cgroup yet.
            shim.signal(nix::libc::SIGKILL)
                .map_err(RuntimeError::io("kill the shim process of task", dir.path()))?;
        }
        kill_cgroup(&self.cgroups, task)
    }
}

/// Kills the processes in a task's cgroup, and waits until they are gone.
fn kill_cgroup(cgroups: &Cgroups, task: TaskId) -> Result<(), RuntimeError> {
    let cgroup = cgroups.task(&task.to_string());
    cgroup.kill()?;
    if cgroup.wait_empty(KILL_TIMEOUT)? {
        Ok(())
    } else {
        Err(RuntimeError::Unkillable {
            task,
            seconds: KILL_TIMEOUT.as_secs(),
        })
    }
}

/// Kills every task that has a cgroup, and removes the cgroups. Returns the errors of the individual tasks, and fails
/// if the cgroups cannot be listed.
pub fn destroy_tasks(config: &NativeConfig) -> Result<Vec<RuntimeError>, RuntimeError> {
    let cgroups = match Cgroups::find(&config.cgroup_prefix) {
        // There is nothing to destroy, because the native runtime cannot start tasks on a host without cgroup v2.
        Err(RuntimeError::NoCgroup { .. }) => return Ok(Vec::new()),
        found => found?,
    };
    let mut errors = Vec::new();
    for name in cgroups.task_names()? {
        if let Ok(task) = name.parse() {
            errors.extend(kill_cgroup(&cgroups, task).err());
            errors.extend(cgroups.task(&name).remove());
        }
    }
    cgroups.prune();
    Ok(errors)
}

/// Checks the hostname, stop signal, environment, command and working directory. Fails if one of them is invalid.
pub fn validate(launch: &TaskLaunch) -> Result<(), RuntimeError> {
    let refuse = |field, reason: String| Err(RuntimeError::Invalid { field, reason });
    if let Some(hostname) = &launch.hostname {
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
        if hostname.is_empty() || hostname.len() > HOSTNAME_MAX || !hostname.bytes().all(plain) {
            return refuse(
                "hostname",
                format!(
                    "{hostname:?} must have 1 to {HOSTNAME_MAX} letters, digits, hyphens, dots or \
                     underscores"
                ),
            );
        }
    }
    if let Some(signal) = launch
        .stop_signal
        .filter(|signal| !(1..=SIGNAL_MAX).contains(signal))
    {
        return refuse("stop signal", format!("{signal} is not a valid signal number"));
    }
    if let Some(entry) = launch
        .env
        .iter()
        .find(|entry| entry.starts_with('=') || entry.contains('\0'))
    {
        return refuse("environment variable", format!("{entry:?}"));
    }
    if let Some(word) = launch
        .command
        .iter()
        .chain(&launch.args)
        .find(|word| word.contains('\0'))
    {
        return refuse("command", format!("{word:?} contains a NUL byte"));
    }
    match &launch.dir {
        Some(dir) if !dir.starts_with('/') => refuse("working directory", format!("{dir:?} is not absolute")),
        _ => Ok(()),
    }
}

/// Joins `lines` with a newline after each.
fn lines(lines: &[String]) -> String {
    lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect()
}

/// Returns the names and contents of a container's `/etc/hosts`, `/etc/hostname` and `/etc/resolv.conf`. The hosts file
/// lets the task resolve its own hostname.
pub fn etc_files(launch: &TaskLaunch, container_id: &str) -> [(&'static str, String); 3] {
    let own = launch.address.unwrap_or(Ipv4Addr::LOCALHOST.into());
    let hostname = launch.hostname_in(container_id);
    [
        (
            "hosts",
            format!("{LOCALHOST}{own}\t{hostname}\n{}", lines(&launch.hosts)),
        ),
        ("hostname", format!("{hostname}\n")),
        ("resolv.conf", lines(&launch.resolv_conf)),
    ]
}
