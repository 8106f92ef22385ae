//! The mounts that a task's spec asks for. What is mounted is opened while the node's paths are within reach, and put to
//! its place when only the task's own are.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use rustix::fs::{FileType, Mode, OFlags, fstat};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen,
};

use super::place::{self, Kind};
use super::{SetupError, copy_tree, step, task_step};
use crate::native::mounts::{Device, TaskMount, TaskSource, TaskVolume};
use crate::syscalls;

/// Flags of mount(2) by their names in mount(8).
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

/// A mount that is not at its place yet.
pub struct DetachedMount {
    target: PathBuf,
    kind: Kind,
    tree: OwnedFd,
}

/// Opens what is to be mounted. `root` is the task's root file system, which fills empty volumes.
pub fn open(mounts: &[TaskMount], root: &Path) -> Result<Vec<DetachedMount>, SetupError> {
    mounts.iter().map(|mount| open_one(mount, root)).collect()
}

fn open_one(mount: &TaskMount, root: &Path) -> Result<DetachedMount, SetupError> {
    let doing = |path: &Path| format!("mount {} at {}", path.display(), mount.target.display());
    let cloned = |path: &Path| syscalls::clone_mount(path).map_err(task_step(doing(path)));
    let mut read_only = mount.read_only;
    let tree = match &mount.source {
        TaskSource::Path(path) | TaskSource::ApiSocket(path) => cloned(path)?,
        TaskSource::Volume(volume) => {
            let data = volume.dir.join("_data");
            if let Some(device) = &volume.device {
                mount_device(device, &data).map_err(task_step(doing(Path::new(&device.source))))?;
                // A new bind mount takes no other flag (mount(2)).
                read_only |= device.options.split(',').any(|option| option == "ro");
            }
            if volume.fill && volume.device.is_none() {
                fill(volume, root, &mount.target).map_err(task_step(format!("fill {}", data.display())))?;
            }
            cloned(&data)?
        }
        TaskSource::Tmpfs { size_bytes, mode } => {
            memory(*size_bytes, *mode).map_err(task_step(format!("mount {}", mount.target.display())))?
        }
    };
    syscalls::restrict_mount(tree.as_fd(), read_only)
        .map_err(task_step(format!("restrict {}", mount.target.display())))?;
    let what = fstat(&tree).map_err(step("look at a mount"))?;
    let is_dir = FileType::from_raw_mode(what.st_mode) == FileType::Directory;
    let kind = if is_dir { Kind::Directory } else { Kind::File };
    Ok(DetachedMount { target: mount.target.clone(), kind, tree })
}

/// Puts the mounts to their places. The process must be in the task's root.
pub fn attach(mounts: &[DetachedMount]) -> Result<(), SetupError> {
    let root = place::root().map_err(step("open the root file system"))?;
    mounts.iter().try_for_each(|mount| {
        place::attach(&root, &mount.tree, &mount.target, mount.kind)
            .map_err(task_step(format!("mount {}", mount.target.display())))
    })
}

/// Mounts what a volume's options name, in the task's own mount namespace.
fn mount_device(device: &Device, at: &Path) -> nix::Result<()> {
    let (mut flags, mut rest) = (MsFlags::empty(), Vec::new());
    for option in device.options.split(',').filter(|option| !option.is_empty()) {
        match FLAGS.iter().find(|(name, _)| *name == option) {
            Some((_, flag)) => flags |= *flag,
            None => rest.push(option),
        }
    }
    let rest = rest.join(",");
    mount(Some(device.source.as_str()), at, Some(device.kind.as_str()), flags, Some(rest.as_str()))
}

/// A detached file system in memory; `size_bytes` 0 is no bound of its own.
pub fn memory(size_bytes: u64, mode: u32) -> io::Result<OwnedFd> {
    let fs = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&fs, "mode", format!("{mode:o}"))?;
    if size_bytes > 0 {
        fsconfig_set_string(&fs, "size", size_bytes.to_string())?;
    }
    fsconfig_create(&fs)?;
    Ok(fsmount(&fs, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_NOEXEC)?)
}

/// Copies what the image has at the target into a volume that is empty. The copy is made beside it and moved when it is
/// whole, so that one cut short is done again, and a move cut short goes on.
fn fill(volume: &TaskVolume, root: &Path, target: &Path) -> io::Result<()> {
    let data = volume.dir.join("_data");
    let held = fs::File::open(&volume.dir)?;
    let _held =
        nix::fcntl::Flock::lock(held, nix::fcntl::FlockArg::LockExclusive).map_err(|(_, error)| error)?;
    let (draft, whole) = (volume.dir.join("filling"), volume.dir.join("filled"));
    if whole.exists() {
        return move_entries(&whole, &data);
    }
    if fs::read_dir(&data)?.next().is_some() {
        return Ok(());
    }
    let root = rustix::fs::openat(rustix::fs::CWD, root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY;
    let from = match place::open(&root, target, flags) {
        Ok(from) => from,
        // Nothing there, or a file.
        Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    if draft.exists() {
        fs::remove_dir_all(&draft)?;
    }
    fs::create_dir(&draft)?;
    copy_tree::copy(&from, &fs::File::open(&draft)?.into())?;
    copy_tree::copy_attributes(&from, &fs::File::open(&data)?.into())?;
    if fs::read_dir(&draft)?.next().is_some() {
        // Or a power failure would leave empty files in a volume that counts as filled.
        rustix::fs::syncfs(fs::File::open(&draft)?)?;
    }
    fs::rename(&draft, &whole)?;
    move_entries(&whole, &data)
}

fn move_entries(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        fs::rename(entry.path(), to.join(entry.file_name()))?;
    }
    fs::remove_dir(from)
}
