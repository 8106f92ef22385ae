//! The cgroups of tasks, on hosts with cgroup v2 and on hybrid hosts.
//!
//! Each task has a cgroup `PREFIX/TASK` with two children. The OCI runtime creates the child `container` and sets its
//! limits. The child `shim` holds the shims that run the task, its commands and its health checks. These shims share
//! the task's CPU limit, but not its memory and process limits.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mesh_archive::tree::unescape_mount_point;
use mesh_model::spec::Resources;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde::{Deserialize, Serialize};

use crate::error::RuntimeError;
use crate::task::kernel_pids_limit;

/// Name of the child cgroup that the OCI runtime manages.
pub const CONTAINER: &str = "container";

/// Name of the cgroup for work that yields the CPU to the tasks. It is a sibling of their cgroups.
const BACKGROUND: &str = "background";

/// Period of the CPU bandwidth limit in microseconds. This is the kernel's and Docker's default.
pub const CPU_PERIOD_US: u64 = 100_000;

/// Returns the CPU time that a task may use per [`CPU_PERIOD_US`], in microseconds, or `None` if it has no limit.
pub fn cpu_quota_us(resources: &Resources) -> Option<u64> {
    let nano_cpus = resources.limits.nano_cpus;
    // The kernel rejects a quota below 1 ms.
    (nano_cpus > 0).then(|| (nano_cpus / (1_000_000_000 / CPU_PERIOD_US)).max(1_000))
}

/// The mount points of this host's cgroup hierarchies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hierarchies {
    unified: PathBuf,
    /// Mount points of the cgroup v1 hierarchies, each with its mount options, which name its controllers.
    legacy: Vec<(PathBuf, String)>,
}

impl Hierarchies {
    /// Finds the hierarchies. Fails if no cgroup v2 hierarchy is mounted.
    pub fn read() -> Result<Self, RuntimeError> {
        let path = "/proc/self/mountinfo";
        Self::parse(&fs::read_to_string(path).map_err(RuntimeError::io("read", path))?)
    }

    /// Parses the text of `/proc/self/mountinfo` (proc(5)). Fails if no cgroup v2 hierarchy is mounted.
    fn parse(mountinfo: &str) -> Result<Self, RuntimeError> {
        let mut unified = None;
        let mut legacy: Vec<(PathBuf, String)> = Vec::new();
        for line in mountinfo.lines() {
            let Some((before, after)) = line.split_once(" - ") else {
                continue;
            };
            let Some(point) = before.split(' ').nth(4).map(unescape_mount_point) else {
                continue;
            };
            let mut after = after.split(' ');
            match (after.next(), after.nth(1)) {
                (Some("cgroup2"), _) => unified = unified.or(Some(point)),
                (Some("cgroup"), Some(options)) if legacy.iter().all(|(_, known)| known != options) => {
                    legacy.push((point, options.to_owned()));
                }
                _ => {}
            }
        }
        let unified = unified.ok_or(RuntimeError::NoCgroup {
            missing: "the cgroup2 hierarchy",
        })?;
        Ok(Self { unified, legacy })
    }

    /// Returns the mount point of the cgroup v1 hierarchy that has this controller.
    fn legacy_mount(&self, controller: &str) -> Option<&PathBuf> {
        let mut mounts = self.legacy.iter();
        mounts
            .find(|(_, options)| options.split(',').any(|name| name == controller))
            .map(|(mount, _)| mount)
    }

    /// Returns the cgroups of a process. Fails if the process has exited.
    pub fn of_process(&self, pid: u32) -> Result<TaskCgroup, RuntimeError> {
        let path = format!("/proc/{pid}/cgroup");
        Ok(self.groups(&fs::read_to_string(&path).map_err(RuntimeError::io("read", path))?))
    }

    /// Returns the cgroups of a process, given the text of its `/proc/PID/cgroup` (cgroups(7)).
    fn groups(&self, text: &str) -> TaskCgroup {
        let mut found = TaskCgroup {
            unified: self.unified.clone(),
            legacy: Vec::new(),
        };
        for line in text.lines() {
            let mut fields = line.splitn(3, ':').skip(1);
            let (Some(names), Some(path)) = (fields.next(), fields.next()) else {
                continue;
            };
            let path = path.trim_start_matches('/');
            if names.is_empty() {
                found.unified = self.unified.join(path);
            }
            let mount = names.split(',').next().and_then(|name| self.legacy_mount(name));
            found.legacy.extend(mount.map(|mount| mount.join(path)));
        }
        // A Docker Engine that uses only cgroup v1 leaves the process in the root cgroup of the v2 hierarchy. The root
        // cgroup's counters cover the whole node, so use one of the process's v1 cgroups instead.
        if found.unified == self.unified
            && let Some(group) = found.legacy.first()
        {
            found.unified.clone_from(group);
        }
        found
    }
}

/// Returns those of the controllers for task limits that no hierarchy offers. Fails if cgroup v2 is not mounted.
pub fn missing_controllers() -> Result<Vec<&'static str>, RuntimeError> {
    let hierarchies = Hierarchies::read()?;
    let unified = fs::read_to_string(hierarchies.unified.join("cgroup.controllers")).unwrap_or_default();
    let is_offered =
        |name| unified.split_whitespace().any(|it| it == name) || hierarchies.legacy_mount(name).is_some();
    Ok(["cpu", "memory", "pids"]
        .into_iter()
        .filter(|name| !is_offered(*name))
        .collect())
}

/// The cgroups of one node's tasks.
#[derive(Debug, Clone)]
pub struct Cgroups {
    hierarchies: Hierarchies,
    prefix: PathBuf,
}

impl Cgroups {
    /// Finds the cgroup hierarchies. Tasks are placed below `prefix` in each of them.
    ///
    /// Fails if `prefix` is not a plain relative path, or if no cgroup v2 hierarchy is mounted.
    pub fn find(prefix: &str) -> Result<Self, RuntimeError> {
        let plain = prefix
            .split('/')
            .all(|part| !part.is_empty() && part != "." && part != "..");
        if !plain {
            let reason =
                format!("{prefix:?} must be a relative path without empty, \".\" or \"..\" components");
            return Err(RuntimeError::Invalid {
                field: "cgroup prefix",
                reason,
            });
        }
        Ok(Self {
            hierarchies: Hierarchies::read()?,
            prefix: PathBuf::from(prefix),
        })
    }

    /// Returns the paths of the task's cgroup in all cgroup hierarchies. The directories may not exist yet.
    pub fn task(&self, name: &str) -> TaskCgroup {
        let below = |mount: &Path| mount.join(&self.prefix).join(name);
        let legacy = self
            .hierarchies
            .legacy
            .iter()
            .map(|(mount, _)| below(mount))
            .collect();
        TaskCgroup {
            unified: below(&self.hierarchies.unified),
            legacy,
        }
    }

    /// Returns the `cgroupsPath` of the task's OCI configuration.
    pub fn container_path(&self, name: &str) -> PathBuf {
        Path::new("/").join(&self.prefix).join(name).join(CONTAINER)
    }

    /// Creates the task's cgroup with its CPU limit, and returns the child cgroup for the task's shim processes.
    ///
    /// The cgroup is created in every hierarchy. This keeps the parent cgroups non-empty, so [`Self::prune`] cannot
    /// remove them while runc needs them.
    pub fn create(&self, name: &str, resources: &Resources) -> Result<TaskCgroup, RuntimeError> {
        let task = self.task(name);
        task.groups().try_for_each(|group| create(group))?;
        self.enable_controllers();
        let legacy = |controller| {
            Some(
                self.hierarchies
                    .legacy_mount(controller)?
                    .join(&self.prefix)
                    .join(name),
            )
        };
        match (cpu_quota_us(resources), legacy("cpu")) {
            (Some(quota), Some(group)) => write(&group.join("cpu.cfs_quota_us"), &quota.to_string())?,
            (Some(quota), None) => write(&task.unified.join("cpu.max"), &quota.to_string())?,
            (None, _) => {}
        }
        self.limit_all_pids();
        let shim = TaskCgroup {
            legacy: ["cpu", "pids"].into_iter().filter_map(legacy).collect(),
            ..task
        }
        .child("shim");
        shim.groups().try_for_each(|group| create(group))?;
        Ok(shim)
    }

    fn enable_controllers(&self) {
        for parent in self.prefix.ancestors().collect::<Vec<_>>().into_iter().rev() {
            let control = self
                .hierarchies
                .unified
                .join(parent)
                .join("cgroup.subtree_control");
            for controller in ["+cpu", "+memory", "+pids"] {
                // Enable the controller for the child cgroups. Ignore errors, because the write fails if the controller
                // belongs to a cgroup v1 hierarchy.
                let _unavailable = fs::write(&control, controller);
            }
        }
    }

    /// Moves this process into a cgroup with a tenth of a task's CPU weight.
    pub fn join_background(&self) -> Result<(), RuntimeError> {
        let (mount, file, weight) = match self.hierarchies.legacy_mount("cpu") {
            Some(mount) => (mount, "cpu.shares", "102"),
            None => (&self.hierarchies.unified, "cpu.weight", "10"),
        };
        let group = mount.join(&self.prefix).join(BACKGROUND);
        create(&group)?;
        self.enable_controllers();
        write(&group.join(file), weight)?;
        write(&group.join("cgroup.procs"), "0")
    }

    /// Limits all tasks together to seven eighths of the kernel's process limit. This reserves PIDs for meshd and the
    /// rest of the node, even if tasks have no limit of their own.
    fn limit_all_pids(&self) {
        let mount = self
            .hierarchies
            .legacy_mount("pids")
            .unwrap_or(&self.hierarchies.unified);
        if let Some(most) = kernel_pids_limit() {
            // Ignore errors, because `pids.max` does not exist if the kernel lacks the pids controller.
            let _not_there = fs::write(
                mount.join(&self.prefix).join("pids.max"),
                (most / 8 * 7).to_string(),
            );
        }
    }

    /// Returns the names of the cgroups directly below the parent cgroup of all tasks, in any hierarchy.
    pub fn task_names(&self) -> Result<BTreeSet<String>, RuntimeError> {
        let mut names = BTreeSet::new();
        for mount in self.mounts() {
            let path = mount.join(&self.prefix);
            let entries = match fs::read_dir(&path) {
                Ok(entries) => entries,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(RuntimeError::io("list", path)(error)),
            };
            let directories = entries.flatten().filter(|entry| entry.path().is_dir());
            names.extend(directories.filter_map(|entry| entry.file_name().into_string().ok()));
        }
        Ok(names)
    }

    /// Removes the parent cgroup of all tasks, and its ancestors, if they are empty.
    pub fn prune(&self) {
        for mount in self.mounts() {
            for parent in self
                .prefix
                .join(BACKGROUND)
                .ancestors()
                .filter(|parent| !parent.as_os_str().is_empty())
            {
                let _in_use = fs::remove_dir(mount.join(parent));
            }
        }
    }

    fn mounts(&self) -> BTreeSet<&PathBuf> {
        self.hierarchies
            .legacy
            .iter()
            .map(|(mount, _)| mount)
            .chain([&self.hierarchies.unified])
            .collect()
    }
}

/// Creates a cgroup and its parents. Retries if a parent disappears, because another daemon on this machine may share
/// that parent and remove it while it is empty.
fn create(path: &Path) -> Result<(), RuntimeError> {
    mesh_archive::tree::create_shared(path).map_err(RuntimeError::io("create cgroup", path))
}

fn write(path: &Path, value: &str) -> Result<(), RuntimeError> {
    fs::write(path, value).map_err(RuntimeError::io("set", path))
}

/// The directories of one task's cgroup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskCgroup {
    /// The cgroup's directory in the cgroup v2 hierarchy. If a Docker container has only v1 cgroups, this field holds
    /// one of the v1 directories instead.
    pub unified: PathBuf,
    /// Directories in the cgroup v1 hierarchies.
    pub legacy: Vec<PathBuf>,
}

impl TaskCgroup {
    /// Returns the cgroups that a process is in, such as those that the Docker Engine chose for a container.
    pub fn of_process(pid: u32) -> Result<Self, RuntimeError> {
        Hierarchies::read()?.of_process(pid)
    }

    /// Returns the cgroup that the OCI runtime manages below this task's cgroup.
    pub fn container(&self) -> Self {
        self.child(CONTAINER)
    }

    fn child(&self, name: &str) -> Self {
        Self {
            unified: self.unified.join(name),
            legacy: self.legacy.iter().map(|group| group.join(name)).collect(),
        }
    }

    fn groups(&self) -> impl Iterator<Item = &PathBuf> {
        self.legacy.iter().chain([&self.unified])
    }

    /// Returns whether a swap limit can be set on this cgroup, which requires swap accounting in the kernel.
    pub fn can_limit_swap(&self) -> bool {
        let files = ["memory.swap.max", "memory.memsw.limit_in_bytes"];
        self.groups()
            .any(|group| files.iter().any(|file| group.join(file).exists()))
    }

    /// Moves a process into the cgroup, in each hierarchy in which the cgroup exists.
    pub fn join(&self, pid: u32) -> Result<(), RuntimeError> {
        let groups = self
            .legacy
            .iter()
            .filter(|group| group.exists())
            .chain([&self.unified]);
        groups
            .into_iter()
            .try_for_each(|group| write(&group.join("cgroup.procs"), &pid.to_string()))
    }

    /// Returns the PIDs of the cgroup's processes, as seen in the node's PID namespace.
    pub fn processes(&self) -> Result<BTreeSet<u32>, RuntimeError> {
        let path = self.unified.join("cgroup.procs");
        let text = fs::read_to_string(&path).map_err(RuntimeError::io("read", path))?;
        Ok(text.lines().filter_map(|pid| pid.parse().ok()).collect())
    }

    /// Sends SIGKILL to all processes in the cgroup and its descendants. Succeeds if the cgroup does not exist.
    pub fn kill(&self) -> Result<(), RuntimeError> {
        match write(&self.unified.join("cgroup.kill"), "1") {
            Err(RuntimeError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Waits until the cgroup has no processes. Returns `false` if some remain after `limit`.
    pub fn wait_empty(&self, limit: Duration) -> Result<bool, RuntimeError> {
        let path = self.unified.join("cgroup.events");
        let mut events = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            Err(error) => return Err(RuntimeError::io("open", path)(error)),
        };
        wait_unpopulated(&mut events, Instant::now() + limit).map_err(RuntimeError::io("read", path))
    }

    /// Removes the cgroup and its descendants, and returns all errors.
    pub fn remove(&self) -> Vec<RuntimeError> {
        self.groups()
            .filter_map(|group| {
                remove(group)
                    .map_err(RuntimeError::io("remove cgroup", group))
                    .err()
            })
            .collect()
    }
}

fn remove(group: &Path) -> io::Result<()> {
    // Use an explicit stack instead of recursion, because a privileged task can nest cgroups deeply enough to overflow
    // the call stack.
    let mut groups = vec![group.to_owned()];
    while let Some(group) = groups.last() {
        let mut entries = fs::read_dir(group).into_iter().flatten().flatten();
        match entries.find(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
            Some(child) => groups.push(child.path()),
            None => match fs::remove_dir(group) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => drop(groups.pop()),
            },
        }
    }
    Ok(())
}

/// Waits until `cgroup.events` contains `populated 0`. Returns `false` if `deadline` passes first. After each change of
/// the file, the kernel signals `POLLPRI` until the file is read again.
fn wait_unpopulated(events: &mut File, deadline: Instant) -> io::Result<bool> {
    loop {
        let mut text = String::new();
        events.rewind()?;
        events.read_to_string(&mut text)?;
        if text.lines().any(|line| line == "populated 0") {
            return Ok(true);
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(false);
        }
        let timeout = PollTimeout::try_from(left + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX);
        match poll(&mut [PollFd::new(events.as_fd(), PollFlags::POLLPRI)], timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
22 27 0:21 / /proc rw,relatime - proc proc rw
32 31 0:29 / /sys/fs/cgroup/cpu,cpuacct rw,relatime shared:4 - cgroup cgroup rw,cpu,cpuacct
35 31 0:32 / /sys/fs/cgroup/mem\\040ory rw,relatime - cgroup cgroup rw,memory
36 31 0:33 / /sys/fs/cgroup/cpuset rw,relatime - cgroup cgroup rw,cpuset
41 31 0:38 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw
99 31 0:38 / /elsewhere rw,relatime - cgroup2 cgroup2 rw
";

    #[test]
    fn cgroup_v1_path_is_used_if_cgroup_v2_path_of_process_is_root() {
        let hierarchies = Hierarchies::parse(HYBRID).unwrap();
        let found =
            hierarchies.groups("3:cpu,cpuacct:/docker/a\n2:memory:/docker/a\n1:name=systemd:/x\n0::/\n");
        let cpu = PathBuf::from("/sys/fs/cgroup/cpu,cpuacct/docker/a");
        assert_eq!((&found.unified, found.legacy.len()), (&cpu, 2), "{found:?}");
        let found = hierarchies.groups("0::/system.slice/a.scope\n");
        assert_eq!(
            found.unified,
            PathBuf::from("/sys/fs/cgroup/unified/system.slice/a.scope")
        );
    }

    #[test]
    fn cgroup_v1_and_v2_mounts_are_found_on_hybrid_host() {
        let found = Hierarchies::parse(HYBRID).expect("parse");
        assert_eq!(found.unified, Path::new("/sys/fs/cgroup/unified"));
        let mount = |controller| found.legacy_mount(controller).and_then(|path| path.to_str());
        assert_eq!(mount("cpu"), Some("/sys/fs/cgroup/cpu,cpuacct"));
        assert_eq!(
            (mount("memory"), mount("pids")),
            (Some("/sys/fs/cgroup/mem ory"), None)
        );
    }

    #[test]
    fn cpu_quota_is_raised_to_kernel_minimum() {
        let quota = |nano_cpus| {
            let mut resources = Resources::default();
            resources.limits.nano_cpus = nano_cpus;
            cpu_quota_us(&resources)
        };
        assert_eq!(
            [0, 1, 1_500_000_000].map(quota),
            [None, Some(1_000), Some(150_000)]
        );
    }

    #[test]
    fn host_without_cgroup_v2_is_rejected() {
        let legacy_only: String = HYBRID.lines().filter(|line| !line.contains("cgroup2")).collect();
        let error = Hierarchies::parse(&legacy_only).expect_err("no cgroup2");
        assert!(
            error
                .to_string()
                .starts_with("the cgroup2 hierarchy is not mounted"),
            "{error}"
        );
    }

    #[test]
    fn invalid_cgroup_prefix_is_rejected() {
        for prefix in ["", "/mesh", "mesh/", "../mesh", "a/./b", "a//b"] {
            assert!(Cgroups::find(prefix).is_err(), "{prefix:?}");
        }
    }
}
