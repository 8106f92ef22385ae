//! Opens a volume for a task, and fills an empty volume from the task's image.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MsFlags, mount};
use rustix::fs::{Dir, OFlags};
use rustix::io::Errno;

use super::copy_tree;
use crate::live_mounts::{clone_mount, resolve};
use crate::native::mounts::{Device, TaskVolume};
use crate::volume::record_fill;

/// Mount option names, as in mount(8), and the corresponding mount(2) flags.
const FLAGS: [(&str, MsFlags); 9] = [
    ("bind", MsFlags::MS_BIND),
    ("rbind", MsFlags::MS_BIND.union(MsFlags::MS_REC)),
    ("ro", MsFlags::MS_RDONLY),
    ("rw", MsFlags::empty()),
    ("noexec", MsFlags::MS_NOEXEC),
    ("nosuid", MsFlags::MS_NOSUID),
    ("nodev", MsFlags::MS_NODEV),
    ("noatime", MsFlags::MS_NOATIME),
    ("sync", MsFlags::MS_SYNCHRONOUS),
];

/// Returns a detached mount of the volume or its subpath. Returning a path instead would be unsafe, because another
/// task could replace part of the subpath with a symlink.
///
/// If `volume.fill` is set and the volume is empty and writable, the image's files are first copied into the volume.
/// They come from the directory `target` below the image's `root`.
pub fn open(volume: &TaskVolume, root: &OwnedFd, target: &Path) -> io::Result<OwnedFd> {
    let data = volume.dir.join("_data");
    if let Some(device) = &volume.device {
        mount_device(device, &data)?;
    }
    let subpath = volume.subpath.as_deref().unwrap_or(".");
    let source = resolve::open_beneath(&File::open(&data)?, Path::new(subpath)).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("cannot access subpath {subpath:?} of the volume: {error}"),
        )
    })?;
    if volume.fill && !volume.is_read_only() {
        fill(volume, &source, root, target)?;
    }
    clone_mount(&source, Path::new(""))
}

/// Mounts the file system that the volume's driver options describe.
fn mount_device(device: &Device, at: &Path) -> nix::Result<()> {
    let (mut flags, mut rest) = (MsFlags::empty(), Vec::new());
    for option in device.options.split(',').filter(|option| !option.is_empty()) {
        match FLAGS.iter().find(|(name, _)| *name == option) {
            Some((_, flag)) => flags |= *flag,
            None => rest.push(option),
        }
    }
    let rest = rest.join(",");
    mount(
        Some(device.source.as_str()),
        at,
        Some(device.kind.as_str()),
        flags,
        Some(rest.as_str()),
    )
}

/// Fills an empty volume with the files that the image has at the volume's mount point. `source` and `target` describe
/// the mount: `source` is the volume's directory, and `target` is the mount point in the container.
///
/// For crash safety, the files are first copied to a temporary directory and then moved into place. If a crash
/// interrupts the move, the next call completes it even though the volume is no longer empty. If the volume has a
/// `device` option or a subpath, the files are copied directly into the volume instead.
fn fill(volume: &TaskVolume, source: &OwnedFd, root: &OwnedFd, target: &Path) -> io::Result<()> {
    let _lock = Flock::lock(File::open(&volume.dir)?, FlockArg::LockExclusive).map_err(|(_, error)| error)?;
    let [data, temp_dir, filled_dir] = ["_data", "filling", "filled"].map(|name| volume.dir.join(name));
    if filled_dir.exists() {
        return move_entries(&filled_dir, &data);
    }
    let (from, to) = match (
        resolve::open(root, target, OFlags::DIRECTORY),
        resolve::open(source, Path::new("."), OFlags::DIRECTORY),
    ) {
        (Err(Errno::NOENT | Errno::NOTDIR), _) | (_, Err(Errno::NOTDIR)) => return Ok(()),
        (from, to) => (from?, to?),
    };
    if Dir::read_from(&to)?
        .flatten()
        .any(|entry| !matches!(entry.file_name().to_bytes(), b"." | b".."))
    {
        return Ok(());
    }
    if volume.device.is_some() || volume.subpath.is_some() {
        copy_tree::copy(&from, &to)?;
        return copy_tree::copy_attributes(&from, &to);
    }
    if temp_dir.exists() {
        fs::remove_dir_all(&temp_dir)?;
    }
    fs::create_dir(&temp_dir)?;
    copy_tree::copy(&from, &File::open(&temp_dir)?.into())?;
    if fs::read_dir(&temp_dir)?.next().is_some() {
        // Flush the copied files to disk before their directory is renamed to mark the copy as complete. Otherwise, a
        // power failure could leave empty files in the volume, and the copy would never be repeated.
        rustix::fs::syncfs(File::open(&temp_dir)?)?;
    }
    copy_tree::copy_attributes(&from, &to)?;
    fs::rename(&temp_dir, &filled_dir)?;
    move_entries(&filled_dir, &data)
}

fn move_entries(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        fs::rename(entry.path(), to.join(entry.file_name()))?;
    }
    record_fill(to);
    fs::remove_dir(from)
}
