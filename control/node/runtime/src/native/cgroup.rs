//! Cgroups: one for each task, in the unified hierarchy (where a whole task can be killed at once) and, for
//! limits, in whatever hierarchy has the controller on this host: unified, or the older ones of a hybrid
//! set-up.

mod limits;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mesh_core::spec::Resources;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde::{Deserialize, Serialize};

use self::limits::{Controller, limits};
use crate::error::RuntimeError;

/// Where the cgroup hierarchies of this host are mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Hierarchies {
    unified: PathBuf,
    /// Controllers that are in a hierarchy of the first version.
    legacy: BTreeMap<Controller, PathBuf>,
}

impl Hierarchies {
    /// Reads them from the text of `/proc/self/mountinfo` (proc(5)).
    fn parse(mountinfo: &str) -> Result<Self, RuntimeError> {
        let mut unified = None;
        let mut legacy = BTreeMap::new();
        for line in mountinfo.lines() {
            let Some((before, after)) = line.split_once(" - ") else { continue };
            let Some(point) = before.split(' ').nth(4).map(unescape) else { continue };
            let mut after = after.split(' ');
            match (after.next(), after.nth(1)) {
                (Some("cgroup2"), _) => unified = unified.or(Some(point)),
                (Some("cgroup"), Some(options)) => {
                    for controller in Controller::ALL {
                        if options.split(',').any(|option| option == controller.legacy_name()) {
                            legacy.entry(controller).or_insert_with(|| point.clone());
                        }
                    }
                }
                _ => {}
            }
        }
        let unified = unified.ok_or(RuntimeError::NoCgroup { missing: "the cgroup2 hierarchy" })?;
        Ok(Self { unified, legacy })
    }

    /// The cgroups of a process, by the text of its `/proc/PID/cgroup` (cgroups(7)).
    fn groups(&self, text: &str) -> TaskCgroup {
        let mut found = TaskCgroup { unified: self.unified.clone(), legacy: Vec::new() };
        for line in text.lines() {
            let mut fields = line.splitn(3, ':').skip(1);
            let (Some(names), Some(path)) = (fields.next(), fields.next()) else { continue };
            let path = path.trim_start_matches('/');
            if names.is_empty() {
                found.unified = self.unified.join(path);
            }
            let is_there =
                |controller: &Controller| names.split(',').any(|name| name == controller.legacy_name());
            let mounts = self.legacy.iter().filter(|(controller, _)| is_there(controller));
            for group in mounts.map(|(_, mount)| mount.join(path)) {
                if !found.legacy.contains(&group) {
                    found.legacy.push(group);
                }
            }
        }
        // A container of an engine that uses the older hierarchies alone: the root's figures are not its own.
        if found.unified == self.unified
            && let Some(group) = found.legacy.first()
        {
            found.unified.clone_from(group);
        }
        found
    }
}

/// Replaces the escapes of mountinfo: three octal digits for a space and the like.
fn unescape(field: &str) -> PathBuf {
    let mut text = field.to_owned();
    for (code, plain) in [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")] {
        text = text.replace(code, plain);
    }
    PathBuf::from(text)
}

/// The cgroups of one node's tasks.
#[derive(Debug, Clone)]
pub struct Cgroups {
    hierarchies: Hierarchies,
    prefix: PathBuf,
}

impl Cgroups {
    /// Finds the hierarchies of the calling process; tasks go below `prefix` in them.
    pub fn find(prefix: &str) -> Result<Self, RuntimeError> {
        let path = "/proc/self/mountinfo";
        let mountinfo = fs::read_to_string(path).map_err(RuntimeError::io("read", path))?;
        let plain = prefix.split('/').all(|part| !part.is_empty() && part != "." && part != "..");
        if !plain {
            let reason = format!("{prefix:?} is no relative path of plain names");
            return Err(RuntimeError::Invalid { field: "cgroup prefix", reason });
        }
        Ok(Self { hierarchies: Hierarchies::parse(&mountinfo)?, prefix: PathBuf::from(prefix) })
    }

    /// The cgroup of this task in every hierarchy, whether it exists or not.
    pub fn task(&self, name: &str) -> TaskCgroup {
        let below = |mount: &Path| mount.join(&self.prefix).join(name);
        let legacy: BTreeSet<_> = self.hierarchies.legacy.values().map(|mount| below(mount)).collect();
        TaskCgroup { unified: below(&self.hierarchies.unified), legacy: legacy.into_iter().collect() }
    }

    /// Cgroup of the unified hierarchy that shims are in, apart from every task's: killing a task spares the
    /// shim that reports it.
    pub fn shim_group(&self) -> PathBuf {
        self.hierarchies.unified.join(&self.prefix).join("shims")
    }

    /// Creates the cgroup of a task and sets its limits.
    pub fn create(&self, name: &str, resources: &Resources) -> Result<TaskCgroup, RuntimeError> {
        let all = self.task(name);
        let mut created = TaskCgroup { unified: all.unified.clone(), legacy: Vec::new() };
        create(&all.unified)?;
        for limit in limits(resources) {
            let (group, values) = if let Some(mount) = self.hierarchies.legacy.get(&limit.controller) {
                let group = mount.join(&self.prefix).join(name);
                create(&group)?;
                if !created.legacy.contains(&group) {
                    created.legacy.push(group.clone());
                }
                (group, limit.legacy)
            } else {
                self.enable(limit.controller)?;
                (all.unified.clone(), vec![limit.unified])
            };
            for (file, value) in values {
                write(&group.join(file), &value)?;
            }
        }
        for controller in Controller::ACCOUNTING {
            self.account(controller, name, &mut created)?;
        }
        self.limit_all_pids();
        Ok(created)
    }

    /// Leaves an eighth of the processes and threads that the kernel has to the node itself, its daemon first of all,
    /// whatever is started by tasks that have no limit of their own.
    fn limit_all_pids(&self) {
        let number = |path: &str| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
        let most =
            ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"].into_iter().filter_map(number);
        let mount = self.hierarchies.legacy.get(&Controller::Pids).unwrap_or(&self.hierarchies.unified);
        if let Some(most) = most.min() {
            // A kernel that does not count them has no such file.
            let _not_there = fs::write(mount.join(&self.prefix).join("pids.max"), (most / 8 * 7).to_string());
        }
    }

    /// Has the kernel count what the task uses, also where it has no limit.
    fn account(&self, controller: Controller, name: &str, task: &mut TaskCgroup) -> Result<(), RuntimeError> {
        let Some(mount) = self.hierarchies.legacy.get(&controller) else {
            // A kernel without it shows nothing, and runs the task all the same.
            let _not_there = self.enable(controller);
            return Ok(());
        };
        let group = mount.join(&self.prefix).join(name);
        create(&group)?;
        if !task.legacy.contains(&group) {
            task.legacy.push(group);
        }
        Ok(())
    }

    /// Names of all cgroups below the prefix.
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

    /// Removes the parents of tasks' cgroups that are empty now.
    pub fn prune(&self) {
        let _in_use = fs::remove_dir(self.shim_group());
        for mount in self.mounts() {
            for parent in self.prefix.ancestors().filter(|parent| !parent.as_os_str().is_empty()) {
                let _in_use = fs::remove_dir(mount.join(parent));
            }
        }
    }

    fn mounts(&self) -> BTreeSet<&PathBuf> {
        self.hierarchies.legacy.values().chain([&self.hierarchies.unified]).collect()
    }

    /// Enables a controller from the root of the unified hierarchy down to the tasks' parent.
    fn enable(&self, controller: Controller) -> Result<(), RuntimeError> {
        let mut parents: Vec<_> = self.prefix.ancestors().collect();
        parents.reverse();
        for parent in parents {
            let group = self.hierarchies.unified.join(parent);
            write(&group.join("cgroup.subtree_control"), &format!("+{}", controller.name()))?;
        }
        Ok(())
    }
}

/// Creates a cgroup and those above it. Another daemon may remove an empty parent (they share the first
/// component of the prefix) between two steps, so a parent that has vanished is created again.
fn create(path: &Path) -> Result<(), RuntimeError> {
    let mut result = Ok(());
    for _ in 0..16 {
        result = fs::create_dir_all(path);
        match &result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            _ => break,
        }
    }
    result.map_err(RuntimeError::io("create cgroup", path))
}

/// Moves the calling process into a cgroup that [`Cgroups::prune`] may be removing as an empty one.
pub fn join_or_create(group: &Path) -> Result<(), RuntimeError> {
    let mut result = Ok(());
    for _ in 0..16 {
        create(group)?;
        result = write(&group.join("cgroup.procs"), "0");
        match &result {
            Err(RuntimeError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
            _ => break,
        }
    }
    result
}

fn kill(group: &Path) -> Result<(), RuntimeError> {
    let path = group.join("cgroup.kill");
    match fs::write(&path, "1") {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(RuntimeError::io("write", path)(error)),
        _ => Ok(()),
    }
}

fn write(path: &Path, value: &str) -> Result<(), RuntimeError> {
    fs::write(path, value).map_err(RuntimeError::io("set", path))
}

/// One task's cgroup, by its directories.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskCgroup {
    /// In the unified hierarchy.
    pub unified: PathBuf,
    /// In older hierarchies, when it has limits there.
    pub legacy: Vec<PathBuf>,
}

impl TaskCgroup {
    /// Those of a process that another one has put there.
    pub fn of_process(pid: u32) -> Result<Self, RuntimeError> {
        let read = |path: String| fs::read_to_string(&path).map_err(RuntimeError::io("read", path));
        let hierarchies = Hierarchies::parse(&read("/proc/self/mountinfo".to_owned())?)?;
        Ok(hierarchies.groups(&read(format!("/proc/{pid}/cgroup"))?))
    }

    /// Moves a process, and what it will fork, into the cgroup.
    pub fn join(&self, pid: u32) -> Result<(), RuntimeError> {
        for group in self.legacy.iter().chain([&self.unified]) {
            write(&group.join("cgroup.procs"), &pid.to_string())?;
        }
        Ok(())
    }

    /// The processes in it, those of probes among them, by their ids on the node.
    pub fn processes(&self) -> Result<BTreeSet<u32>, RuntimeError> {
        let path = self.unified.join("cgroup.procs");
        let own = fs::read_to_string(&path).map_err(RuntimeError::io("read", path))?;
        let probe = fs::read_to_string(self.probe_group().join("cgroup.procs")).unwrap_or_default();
        Ok(own.lines().chain(probe.lines()).filter_map(|pid| pid.parse().ok()).collect())
    }

    /// Creates the cgroup for probes inside it.
    pub fn create_probe_group(&self) -> Result<(), RuntimeError> {
        create(&self.probe_group())
    }

    /// Moves a process, and what it will fork, into the cgroup for probes. The task's limits hold there too.
    pub fn join_probe_group(&self, pid: u32) -> Result<(), RuntimeError> {
        write(&self.probe_group().join("cgroup.procs"), &pid.to_string())
    }

    /// Sends SIGKILL to every process of a probe.
    pub fn kill_probe(&self) -> Result<(), RuntimeError> {
        kill(&self.probe_group())
    }

    fn probe_group(&self) -> PathBuf {
        self.unified.join("probe")
    }

    /// Sends SIGKILL to every process in it at once; no fork escapes.
    pub fn kill(&self) -> Result<(), RuntimeError> {
        kill(&self.unified)
    }

    /// Waits until no process is in it; false when there still is one after `limit`.
    pub fn wait_empty(&self, limit: Duration) -> Result<bool, RuntimeError> {
        let path = self.unified.join("cgroup.events");
        let mut events = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            Err(error) => return Err(RuntimeError::io("open", path)(error)),
        };
        wait_unpopulated(&mut events, Instant::now() + limit).map_err(RuntimeError::io("read", path))
    }

    /// Removes it; returns everything that could not be removed.
    pub fn remove(&self) -> Vec<RuntimeError> {
        let gone = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
        let probe = self.probe_group();
        let groups = self.legacy.iter().chain([&probe, &self.unified]);
        let failed = groups.filter_map(|group| match fs::remove_dir(group) {
            Err(error) if !gone(&error) => Some(RuntimeError::io("remove cgroup", group)(error)),
            _ => None,
        });
        failed.collect()
    }
}

/// Waits until `cgroup.events` says so. The kernel raises POLLPRI when the file changes, until it is read.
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
    fn cgroups_of_a_process_and_never_the_root() {
        let hierarchies = Hierarchies::parse(HYBRID).unwrap();
        let found =
            hierarchies.groups("3:cpu,cpuacct:/docker/a\n2:memory:/docker/a\n1:name=systemd:/x\n0::/\n");
        let cpu = PathBuf::from("/sys/fs/cgroup/cpu,cpuacct/docker/a");
        assert_eq!((&found.unified, found.legacy.len()), (&cpu, 2), "{found:?}");
        let found = hierarchies.groups("0::/system.slice/a.scope\n");
        assert_eq!(found.unified, PathBuf::from("/sys/fs/cgroup/unified/system.slice/a.scope"));
    }

    #[test]
    fn hierarchies_are_found_in_a_hybrid_host() {
        let found = Hierarchies::parse(HYBRID).expect("parse");
        assert_eq!(found.unified, Path::new("/sys/fs/cgroup/unified"));
        let cpu = (Controller::Cpu, PathBuf::from("/sys/fs/cgroup/cpu,cpuacct"));
        let memory = (Controller::Memory, PathBuf::from("/sys/fs/cgroup/mem ory"));
        assert_eq!(found.legacy, BTreeMap::from([cpu, memory]));
    }

    #[test]
    fn a_host_without_the_unified_hierarchy_is_refused() {
        let legacy_only: String = HYBRID.lines().filter(|line| !line.contains("cgroup2")).collect();
        let error = Hierarchies::parse(&legacy_only).expect_err("no cgroup2");
        assert!(error.to_string().starts_with("the cgroup2 hierarchy is not mounted"), "{error}");
    }

    #[test]
    fn a_prefix_that_leaves_the_hierarchy_is_refused() {
        for prefix in ["", "/mesh", "mesh/", "../mesh", "a/./b", "a//b"] {
            assert!(Cgroups::find(prefix).is_err(), "{prefix:?}");
        }
    }
}
