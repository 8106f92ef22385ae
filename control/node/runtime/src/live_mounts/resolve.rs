//! Resolves paths inside a container's root directory with openat2(2).
//!
//! Symbolic links resolve as they would for the task. Magic links such as `/proc/PID/root` are refused, because they
//! can lead out of the root.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use mesh_archive::open_confined;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, mkdirat, openat, readlinkat};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, move_mount};

/// Maximum number of dangling symbolic links to follow in one path. The kernel has the same limit.
const LINKS_MAX: u32 = 40;

/// Mounts `tree`, a detached mount of a single file, at `path` below `root`. Creates the mount point if it is missing.
pub fn attach(root: &impl AsFd, tree: &impl AsFd, path: &Path) -> io::Result<()> {
    let place = make(root, path, LINKS_MAX)?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(tree, "", &place, "", flags)?)
}

/// Opens the caller's root directory (`/`) with `O_PATH`.
pub fn root() -> io::Result<OwnedFd> {
    Ok(openat(
        CWD,
        "/",
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )?)
}

/// Opens `path` as if `root` were the root directory.
pub fn open(root: &impl AsFd, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    open_confined(root, path, flags, ResolveFlags::IN_ROOT)
}

/// Opens `path` with `O_PATH`. Fails if a link or `..` leads out of `dir`.
pub fn open_beneath(dir: &impl AsFd, path: &Path) -> io::Result<OwnedFd> {
    Ok(open_confined(dir, path, OFlags::PATH, ResolveFlags::BENEATH)?)
}

/// Opens the file at `path` below `root`. Creates it and its parent directories if they are missing.
fn make(root: &impl AsFd, path: &Path, links: u32) -> io::Result<OwnedFd> {
    let mut found = open(root, Path::new("/"), OFlags::PATH)?;
    let mut at = PathBuf::from("/");
    let mut parts = path
        .components()
        .filter(|part| !matches!(part, Component::RootDir | Component::CurDir));
    while let Some(part) = parts.next() {
        let next = at.join(part);
        let rest = parts.clone();
        match open(root, &next, OFlags::PATH) {
            Ok(there) => found = there,
            Err(Errno::NOENT) => {
                if let Ok(link) = readlinkat(&found, part.as_os_str(), Vec::new()) {
                    // This path component is a dangling symbolic link, so create the link's target.
                    let links = links.checked_sub(1).ok_or(Errno::LOOP)?;
                    let target = at.join(OsStr::from_bytes(link.as_bytes()));
                    return make(root, &target.join(rest.collect::<PathBuf>()), links);
                }
                if rest.count() == 0 {
                    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
                    drop(openat(
                        &found,
                        part.as_os_str(),
                        flags,
                        Mode::from_raw_mode(0o644),
                    )?);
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
    fn symlinks_cannot_redirect_mount_points_outside_root() {
        let dir = std::env::temp_dir().join(format!("mesh-place-{}", std::process::id()));
        let inner = dir.join("root");
        fs::create_dir_all(inner.join("etc")).expect("directory");
        for (target, link) in [
            ("/../../outside", "up"),
            ("/run/made", "etc/later"),
            ("loop", "loop"),
        ] {
            symlink(target, inner.join(link)).expect("link");
        }
        let root = openat(CWD, &inner, OFlags::PATH | OFlags::DIRECTORY, Mode::empty()).expect("root");
        let made = |path: &str| make(&root, Path::new(path), LINKS_MAX).map(drop);
        made("/a/b/c").expect("file");
        made("/up/x").expect("a link that points above the root");
        made("/etc/later/hosts").expect("a dangling link");
        made("../../y").expect("a path that starts with ..");
        assert!(made("/loop/x").is_err());
        assert!(inner.join("a/b/c").is_file() && inner.join("outside/x").is_file());
        assert!(inner.join("run/made/hosts").is_file() && inner.join("y").is_file());
        let outside: Vec<_> = fs::read_dir(&dir)
            .expect("list")
            .flatten()
            .map(|entry| entry.file_name())
            .collect();
        assert_eq!(outside, ["root"]);
        fs::remove_dir_all(&dir).expect("remove");
    }
}
