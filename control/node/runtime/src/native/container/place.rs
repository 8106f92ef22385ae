//! Places in the task's root file system at which something is mounted. A path is resolved inside that root, as the
//! task itself would, and never through one of the kernel's own links (`/proc/PID/fd`), which could lead out of it.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, mkdirat, openat, openat2, readlinkat};
use rustix::mount::{MoveMountFlags, move_mount};

/// Most symbolic links to places that do not exist yet; the kernel allows as many in a path.
const LINKS_MAX: u32 = 40;

/// What is mounted there, hence what has to be there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Anything but a directory.
    File,
    /// A directory.
    Directory,
}

/// Mounts a detached tree at `path` of the file system whose root is `root`; makes the place where it is missing.
pub fn attach(root: &impl AsFd, tree: &impl AsFd, path: &Path, kind: Kind) -> io::Result<()> {
    let place = make(root, path, kind, LINKS_MAX)?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(tree, "", &place, "", flags)?)
}

/// Makes a directory of the calling process's root, unless it is there.
pub fn make_directory(path: &Path) -> io::Result<()> {
    make(&root()?, path, Kind::Directory, LINKS_MAX).map(drop)
}

/// Opens the root of the calling process.
pub fn root() -> io::Result<OwnedFd> {
    Ok(openat(CWD, "/", OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

/// Opens what is at `path` below `root`, links followed as the task would.
pub fn open(root: &impl AsFd, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    openat2(root, path, flags | OFlags::CLOEXEC, Mode::empty(), inside)
}

fn make(root: &impl AsFd, path: &Path, kind: Kind, links: u32) -> io::Result<OwnedFd> {
    let mut found = open(root, Path::new("/"), OFlags::PATH)?;
    let mut at = PathBuf::from("/");
    let mut parts = path.components().filter(|part| !matches!(part, Component::RootDir | Component::CurDir));
    while let Some(part) = parts.next() {
        let next = at.join(part);
        let rest = parts.clone();
        match open(root, &next, OFlags::PATH) {
            Ok(there) => found = there,
            Err(rustix::io::Errno::NOENT) => {
                if let Ok(link) = readlinkat(&found, part.as_os_str(), Vec::new()) {
                    // A link to what does not exist yet.
                    let links = links.checked_sub(1).ok_or(rustix::io::Errno::LOOP)?;
                    let target = at.join(OsStr::from_bytes(link.as_bytes()));
                    return make(root, &target.join(rest.collect::<PathBuf>()), kind, links);
                }
                if kind == Kind::File && rest.count() == 0 {
                    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
                    drop(openat(&found, part.as_os_str(), flags, Mode::from_raw_mode(0o644))?);
                } else {
                    mkdirat(&found, part.as_os_str(), Mode::from_raw_mode(0o755))?;
                }
                found = open(root, &next, OFlags::PATH)?;
            }
            Err(error) => return Err(error.into()),
        }
        at = next;
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn places_are_made_inside_the_root_whatever_its_links_say() {
        let dir = std::env::temp_dir().join(format!("mesh-place-{}", std::process::id()));
        let inner = dir.join("root");
        fs::create_dir_all(inner.join("etc")).expect("directory");
        for (target, link) in [("/../../outside", "up"), ("/run/made", "etc/later"), ("loop", "loop")] {
            symlink(target, inner.join(link)).expect("link");
        }
        let root = openat(CWD, &inner, OFlags::PATH | OFlags::DIRECTORY, Mode::empty()).expect("root");
        let made = |path: &str, kind| make(&root, Path::new(path), kind, LINKS_MAX).map(drop);
        made("/a/b/c", Kind::File).expect("file");
        made("/up/x", Kind::Directory).expect("through a link upwards");
        made("/etc/later/hosts", Kind::File).expect("through a link to nowhere");
        made("../../y", Kind::Directory).expect("upwards");
        assert!(made("/loop/x", Kind::File).is_err());
        assert!(inner.join("a/b/c").is_file() && inner.join("outside/x").is_dir());
        assert!(inner.join("run/made/hosts").is_file() && inner.join("y").is_dir());
        let outside: Vec<_> =
            fs::read_dir(&dir).expect("list").flatten().map(|entry| entry.file_name()).collect();
        assert_eq!(outside, ["root"]);
        fs::remove_dir_all(&dir).expect("remove");
    }
}
