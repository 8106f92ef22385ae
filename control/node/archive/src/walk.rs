//! Walks a directory tree of any depth, without recursion and with a constant number of open files.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Dev, Dir, Mode, fstat, openat};
use rustix::io::Errno;

use crate::root::{LOOKUP, open_beneath};
use crate::with_path;

/// The device and inode number of a file.
pub type Identity = (Dev, u64);

/// An open directory, and the names of the entries that [`walk`] must visit in it.
pub type Descent = (OwnedFd, Vec<OsString>);

pub fn identity(file: &OwnedFd) -> io::Result<Identity> {
    let found = fstat(file)?;
    Ok((found.st_dev, found.st_ino))
}

/// Returns whether `error` indicates that a file was removed or replaced after its directory was listed.
pub fn is_gone(error: &io::Error) -> bool {
    let gone = [Errno::NOENT, Errno::NOTDIR, Errno::LOOP, Errno::NXIO];
    gone.iter()
        .any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// Returns the names in `directory`, without `.` and `..`.
pub fn names(directory: &OwnedFd) -> io::Result<impl Iterator<Item = io::Result<OsString>> + use<>> {
    let all = Dir::read_from(directory)?
        .map(|entry| io::Result::Ok(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned()));
    Ok(all.filter(|name| !name.as_ref().is_ok_and(|name| name == "." || name == "..")))
}

/// Walks the tree at `top` depth-first. Calls `visit` with each entry's parent directory, name and path below `top`.
/// The first entry is `top` itself, with the name `.` and an empty path.
///
/// Skips the rest of a directory that has disappeared during the walk. Fails if `visit` fails.
pub fn walk(
    top: &OwnedFd,
    mut visit: impl FnMut(&OwnedFd, &OsStr, &Path) -> io::Result<Option<Descent>>,
) -> io::Result<()> {
    let mut path = PathBuf::new();
    let Some((directory, names)) = visit(top, OsStr::new("."), &path)? else {
        return Ok(());
    };
    let mut levels = vec![(identity(&directory)?, names.into_iter())];
    let mut current = Some(directory);
    while let Some((_, names)) = levels.last_mut() {
        if let Some((parent, name)) = current.as_ref().zip(names.next()) {
            path.push(&name);
            if let Some((directory, names)) = visit(parent, &name, &path)? {
                levels.push((identity(&directory)?, names.into_iter()));
                current = Some(directory);
                continue;
            }
        } else {
            levels.pop();
            let Some((expected, _)) = levels.last() else { break };
            let parent = path.parent().unwrap_or(&path);
            current = match ascend(top, current, parent, *expected) {
                Err(error) if is_gone(&error) => None,
                opened => Some(opened.map_err(|error| with_path(parent, &error))?),
            };
        }
        path.pop();
    }
    Ok(())
}

/// Opens the directory `path` below `top` again, which has been the parent of `child`. A task can move `child`, so `..`
/// is accepted only if it is the `expected` directory.
fn ascend(top: &OwnedFd, child: Option<OwnedFd>, path: &Path, expected: Identity) -> io::Result<OwnedFd> {
    let parent = child.and_then(|child| openat(child, "..", LOOKUP, Mode::empty()).ok());
    if let Some(parent) = parent.filter(|parent| identity(parent).is_ok_and(|found| found == expected)) {
        return Ok(parent);
    }
    open_beneath(top, path)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::fs::OFlags;

    use super::*;

    #[test]
    fn walk_does_not_follow_directory_that_moves_out_of_tree() {
        let dir = tempfile::tempdir().unwrap();
        for made in ["top/a/b/c", "top/a/z", "outside/z/foreign"] {
            fs::create_dir_all(dir.path().join(made)).unwrap();
        }
        let (top, mut seen) = (fs::File::open(dir.path().join("top")).unwrap().into(), Vec::new());
        let walked = walk(&top, |parent, name, path| {
            seen.push(path.display().to_string());
            if name == "c" {
                fs::rename(dir.path().join("top/a/b"), dir.path().join("outside/b"))?;
            }
            let directory = openat(parent, name, OFlags::DIRECTORY, Mode::empty())?;
            let mut names = names(&directory)?.collect::<io::Result<Vec<_>>>()?;
            names.sort_unstable();
            Ok(Some((directory, names)))
        });
        walked.unwrap();
        assert_eq!(seen, ["", "a", "a/b", "a/b/c", "a/z"]);
    }
}
