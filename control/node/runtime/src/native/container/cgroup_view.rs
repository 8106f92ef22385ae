//! `/sys/fs/cgroup` inside a task: its own cgroup, read-only, so that a program finds its limits where it looks for them.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::mounts::memory;
use super::place::{self, Kind};
use crate::native::cgroup::TaskCgroup;
use crate::syscalls;

const PLACE: &str = "/sys/fs/cgroup";

/// The task's cgroup in each hierarchy that it has limits in, with the place where the task sees it.
pub struct CgroupView {
    trees: Vec<(PathBuf, OwnedFd)>,
}

impl CgroupView {
    /// Opens the cgroup while the node's paths are within reach.
    pub fn open(cgroup: &TaskCgroup) -> io::Result<Self> {
        let opened = |group: &Path, place: PathBuf| {
            let tree = syscalls::clone_mount(group)?;
            syscalls::restrict_mount(tree.as_fd(), true)?;
            Ok((place, tree))
        };
        let trees = if cgroup.legacy.is_empty() {
            vec![opened(&cgroup.unified, PLACE.into())?]
        } else {
            let groups = cgroup.legacy.iter().chain([&cgroup.unified]);
            let named = groups.map(|group| opened(group, Path::new(PLACE).join(hierarchy(group)?)));
            named.collect::<io::Result<_>>()?
        };
        Ok(Self { trees })
    }

    /// Puts it to its place. The process must be in the task's root.
    pub fn attach(self) -> io::Result<()> {
        let root = place::root()?;
        let several = self.trees.iter().any(|(place, _)| place != Path::new(PLACE));
        if several {
            place::attach(&root, &memory(64 << 10, 0o755)?, Path::new(PLACE), Kind::Directory)?;
        }
        for (place, tree) in self.trees {
            place::attach(&root, &tree, &place, Kind::Directory)?;
        }
        Ok(())
    }
}

/// The name under which the host has mounted the hierarchy of a group, such as `memory`.
fn hierarchy(group: &Path) -> io::Result<OsString> {
    let device = fs::metadata(group)?.dev();
    let same = |path: &&Path| fs::metadata(path).is_ok_and(|found| found.dev() == device);
    let top = group.ancestors().take_while(same).last();
    Ok(top.and_then(Path::file_name).unwrap_or_default().to_owned())
}
