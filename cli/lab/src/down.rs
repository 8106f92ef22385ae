//! `lab down`: removes all processes, namespaces, mounts, BPF pins and files of a lab, even after an interrupted
//! `lab up`.

use std::fs;
use std::path::Path;

use nix::mount::{MntFlags, umount2};

use crate::cgroup;
use crate::error::LabError;
use crate::fabric;
use crate::layout::Layout;
use crate::namespaces::{Namespaces, mounts_below};

/// Removes a lab, or the remains of an interrupted `up` or `down`. Fails with `NotUp` if there is nothing to remove.
pub fn run(layout: &Layout) -> Result<(), LabError> {
    if !layout.run().exists() && !layout.disks().exists() {
        return Err(LabError::NotUp {
            name: layout.name.clone(),
        });
    }
    remove_all(layout)
}

/// Removes all resources of a lab. Continues after errors and returns them together as `Leftovers`.
pub fn remove_all(layout: &Layout) -> Result<(), LabError> {
    let mut leftovers = Vec::new();
    if let Err(error) = cgroup::kill(&layout.cgroup()) {
        leftovers.push(error.to_string());
    }
    leftovers.extend(fabric::remove(layout));
    leftovers.extend(remove_namespaces(&layout.run().join("ns")));
    leftovers.extend(unmount_all(&layout.run()));
    leftovers.extend(unmount_all(&layout.disks()));
    leftovers.extend(cgroup::remove(&layout.cgroup()));
    for dir in [layout.run(), layout.disks()] {
        remove_dir(&dir, &mut leftovers);
    }
    if leftovers.is_empty() {
        Ok(())
    } else {
        Err(LabError::Leftovers(leftovers))
    }
}

fn remove_namespaces(dir: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter(|entry| entry.path().is_dir())
        .flat_map(|entry| Namespaces::at(entry.path()).remove())
        .collect()
}

/// Lazily unmounts every mount at or below `dir`, in reverse mount order. Returns a message for each failure.
fn unmount_all(dir: &Path) -> Vec<String> {
    let parent = dir.parent().unwrap_or(Path::new("/"));
    mounts_below(parent)
        .iter()
        .rev()
        .filter(|point| point.starts_with(dir))
        .filter_map(|point| {
            umount2(point, MntFlags::MNT_DETACH)
                .err()
                .map(|error| format!("{}: {error}", point.display()))
        })
        .collect()
}

fn remove_dir(dir: &Path, leftovers: &mut Vec<String>) {
    match mesh_archive::tree::remove(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            leftovers.push(format!("{}: {error}", dir.display()));
        }
        _ => {}
    }
    // Try to remove the two parent directories, which all labs share. Ignore errors, because the removal fails while
    // another lab still uses them.
    for parent in dir.ancestors().skip(1).take(2) {
        let _ = fs::remove_dir(parent);
    }
}
