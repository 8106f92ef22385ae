//! Manages the cgroups of a lab, which is a test cluster on a single machine. Each node has its own cgroup, so that a
//! simulated crash can kill all its processes at once.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use procfs::process::MountInfo;

use crate::error::LabError;

/// Returns the mount points of all cgroup hierarchies, with cgroup v2 before v1.
fn hierarchies() -> Vec<PathBuf> {
    let text = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mut found: Vec<(bool, PathBuf)> = text.lines().filter_map(hierarchy).collect();
    found.sort();
    found.into_iter().map(|(_, point)| point).collect()
}

fn hierarchy(line: &str) -> Option<(bool, PathBuf)> {
    let mount = MountInfo::from_line(line).ok()?;
    match mount.fs_type.as_str() {
        "cgroup2" => Some((false, mount.mount_point)),
        "cgroup" => Some((true, mount.mount_point)),
        _ => None,
    }
}

fn unified_root() -> Result<PathBuf, LabError> {
    hierarchies()
        .into_iter()
        .find(|root| root.join("cgroup.procs").exists() && root.join("cgroup.controllers").exists())
        .ok_or(LabError::Unsupported {
            fault: "a lab",
            needs: "a mounted cgroup v2 hierarchy",
        })
}

/// Creates the cgroup at `path`, relative to the root of the v2 hierarchy, and returns its directory. Fails if cgroup
/// v2 is not mounted.
pub fn create(path: &Path) -> Result<PathBuf, LabError> {
    let dir = unified_root()?.join(path);
    mesh_archive::tree::create_shared(&dir).map_err(LabError::file("create", &dir))?;
    Ok(dir)
}

/// Moves a process into the cgroup at `path`, creating the cgroup if necessary.
pub fn add(path: &Path, pid: u32) -> Result<(), LabError> {
    let procs = create(path)?.join("cgroup.procs");
    fs::write(&procs, pid.to_string()).map_err(LabError::file("write", procs))
}

/// Gives the cgroup at `path` the highest CPU weight among its siblings.
///
/// Has no effect on a hybrid host, where the CPU controller belongs to cgroup v1. The lab's daemons then stay in the
/// caller's CPU cgroup, and compete with all of the lab's tasks as one group.
pub fn raise_cpu_weight(path: &Path) -> Result<(), LabError> {
    let root = unified_root()?;
    for parent in path.ancestors().skip(1).collect::<Vec<_>>().into_iter().rev() {
        let _unavailable = fs::write(root.join(parent).join("cgroup.subtree_control"), "+cpu");
    }
    let weight = root.join(path).join("cpu.weight");
    if weight.exists() {
        fs::write(&weight, "10000").map_err(LabError::file("write", weight))
    } else {
        Ok(())
    }
}

/// Returns whether the contents of `cgroup.events` show a process in the cgroup or its descendants.
fn populated(events: &str) -> bool {
    events.contains("populated 1")
}

/// Kills every process in the cgroup at `path` and its descendants, and waits until they have exited. Does nothing if
/// the cgroup does not exist.
pub fn kill(path: &Path) -> Result<(), LabError> {
    let dir = unified_root()?.join(path);
    if !dir.exists() {
        return Ok(());
    }
    // Kill the processes, then thaw the cgroup in case it was frozen.
    let files = [("cgroup.kill", "1"), ("cgroup.freeze", "0")];
    for (name, value) in files {
        let file = dir.join(name);
        fs::write(&file, value).map_err(LabError::file("write", file))?;
    }
    wait_empty(&dir)
}

/// Waits until the cgroup has no processes. Fails after about 10 s.
fn wait_empty(dir: &Path) -> Result<(), LabError> {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    use std::os::fd::AsFd;
    let path = dir.join("cgroup.events");
    for _ in 0..100 {
        let events = fs::File::open(&path).map_err(LabError::file("open", &path))?;
        if io::read_to_string(&events).is_ok_and(|text| !populated(&text)) {
            return Ok(());
        }
        let mut wait = [PollFd::new(events.as_fd(), PollFlags::POLLPRI)];
        poll(&mut wait, PollTimeout::from(100u8)).map_err(LabError::system("wait for processes to exit"))?;
    }
    Err(LabError::Leftovers(vec![format!(
        "{}: processes are still running after SIGKILL",
        dir.display()
    )]))
}

/// Freezes or thaws every process in the cgroup at `path` and its descendants.
pub fn freeze(path: &Path, frozen: bool) -> Result<(), LabError> {
    let file = unified_root()?.join(path).join("cgroup.freeze");
    fs::write(&file, if frozen { "1" } else { "0" }).map_err(LabError::file("write", file))
}

/// Removes the cgroup at `path` and its descendants from every hierarchy. Returns an error message for each cgroup that
/// remains.
pub fn remove(path: &Path) -> Vec<String> {
    let mut leftovers = Vec::new();
    for root in hierarchies() {
        remove_tree(&root.join(path), &mut leftovers);
        // Try to remove the parent cgroup, which all labs share. Ignore the error that occurs if another lab still uses
        // it.
        if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            let _ = fs::remove_dir(root.join(parent));
        }
    }
    leftovers
}

fn remove_tree(dir: &Path, leftovers: &mut Vec<String>) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
    {
        remove_tree(&entry.path(), leftovers);
    }
    // Ignore `NotFound`, because the Docker Engine may remove its containers' cgroups concurrently.
    if let Err(error) = fs::remove_dir(dir)
        && error.kind() != io::ErrorKind::NotFound
    {
        let busy = fs::read_to_string(dir.join("cgroup.events")).is_ok_and(|text| populated(&text));
        let hint = if busy {
            " (the cgroup still has processes)"
        } else {
            ""
        };
        leftovers.push(format!("{}: {error}{hint}", dir.display()));
    }
}
