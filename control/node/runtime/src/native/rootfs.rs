//! Mounts the file systems that the OCI runtime needs to start a task: its overlay root, volumes, secrets and `/etc`
//! files.
//!
//! The shim makes these mounts in a private mount namespace, and leaves that namespace once the container has started.
//! The mounts never appear on the node, and they disappear with the container.
//!
//! Images and volumes are untrusted. Paths in them are resolved only relative to a descriptor, with openat2(2) or one
//! component at a time.

pub mod copy_tree;
mod volume;

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use mesh_model::spec::Propagation;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use oci_spec::runtime::Mount;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, mkdirat, openat, symlinkat, unlinkat};
use rustix::mount::{MoveMountFlags, move_mount};

use super::bundle;
use super::mounts::{TaskMount, TaskSource};
use super::provisioner::etc_files;
use super::task_dir::{TaskDir, TaskRecord};
use super::user;
use crate::error::RuntimeError;
use crate::files::{create_owned, create_private_dir, mount_memory};
use crate::live_mounts::clone_mount;
use crate::task::TaskFile;

/// Maximum total size of a task's `/etc/hosts`, `/etc/hostname` and `/etc/resolv.conf`, in bytes.
const ETC_BYTES_MAX: usize = 1 << 20;

/// Upper bound on the size of a memory page, in bytes. Each file in a tmpfs occupies whole pages, so the tmpfs gets
/// this much extra space per file.
const PAGE_BYTES_MAX: usize = 64 << 10;

/// Moves the calling process into a new mount namespace and makes the task's mounts there.
///
/// Returns the root directory of the overlay file system, and the mounts for the OCI configuration.
pub fn mount_all(
    record: &TaskRecord,
    dir: &TaskDir,
    files: &[TaskFile],
) -> Result<(OwnedFd, Vec<Mount>), RuntimeError> {
    let root_path = record.root();
    unshare(CloneFlags::CLONE_NEWNS).map_err(RuntimeError::io("create a mount namespace for", &root_path))?;
    // Clone the source of each bind mount that has shared propagation. This must happen before all mounts in this
    // namespace become slave mounts. The clones stay in the host's peer groups, so mounts made under them still
    // propagate to the host.
    let shared = record
        .mounts
        .iter()
        .map(|mount| match (&mount.source, mount.propagation) {
            (TaskSource::Path(path), Propagation::Shared | Propagation::RShared) => clone_mount(CWD, path)
                .map(Some)
                .map_err(RuntimeError::of_task(format!("mount {}", path.display()))),
            _ => Ok(None),
        });
    let shared: Vec<_> = shared.collect::<Result<_, _>>()?;
    mount(
        None::<&str>,
        "/",
        None::<&str>,
        MsFlags::MS_REC | MsFlags::MS_SLAVE,
        None::<&str>,
    )
    .map_err(RuntimeError::io(
        "disable mount propagation to the host for",
        &root_path,
    ))?;
    let root = mount_overlay(record).map_err(RuntimeError::of_task("mount the image's layers"))?;
    add_standard_files(&root).map_err(RuntimeError::of_task(
        "create /etc/hosts and the other standard files in the task's root filesystem",
    ))?;

    let stage = dir.file("stage");
    create_private_dir(&stage)?;
    let bytes = ETC_BYTES_MAX
        + files
            .iter()
            .map(|file| file.data.len() + PAGE_BYTES_MAX)
            .sum::<usize>();
    mount_memory("tmpfs", &stage, &format!("mode=700,size={bytes}"))
        .map_err(RuntimeError::io("mount a tmpfs at", &stage))?;

    let mut mounts = Vec::new();
    let mut next = (0u32..).map(|number| stage.join(number.to_string()));
    for ((mount, tree), staged) in record.mounts.iter().zip(shared).zip(next.by_ref()) {
        let failed = RuntimeError::of_task(format!("mount {}", mount.target.display()));
        mounts.push(task_mount(mount, &root, tree, &staged).map_err(failed)?);
    }
    let mut add_file = |target: &str, data: &[u8], owner, mode, read_only| {
        let staged = next.next().unwrap_or_default();
        create_owned(&staged, data, owner, mode).map_err(RuntimeError::io("write", target))?;
        mounts.push(bundle::bind(
            &staged,
            Path::new(target),
            read_only,
            Propagation::RPrivate,
        ));
        Ok::<_, RuntimeError>(())
    };
    for (name, text) in etc_files(&record.launch, &record.prepared.container_id) {
        let target = format!("/etc/{name}");
        if !record.launch.has_mount(&target) {
            add_file(&target, text.as_bytes(), (0, 0), 0o644, record.launch.read_only)?;
        }
    }
    for TaskFile { target, data } in files {
        add_file(
            &target.path,
            data.expose(),
            user::owner(&root, &target.uid, &target.gid)?,
            target.mode,
            true,
        )?;
    }
    Ok((root, mounts))
}

/// Prepares the source of one of the task's mounts, and returns the mount's entry for the OCI configuration.
///
/// `tree` is an optional clone of a bind mount's source. A clone is a detached mount: it has a file descriptor but no
/// path. A volume is a detached mount too. The OCI runtime needs a path, so this function attaches a detached mount at
/// the path `staged`.
fn task_mount(mount: &TaskMount, root: &OwnedFd, tree: Option<OwnedFd>, staged: &Path) -> io::Result<Mount> {
    let attach = |tree: OwnedFd| {
        if File::from(tree.try_clone()?).metadata()?.is_dir() {
            fs::create_dir(staged)?;
        } else {
            File::create(staged)?;
        }
        move_mount(&tree, "", CWD, staged, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
        Ok::<_, io::Error>(staged.to_owned())
    };
    let mut read_only = mount.read_only;
    let source: PathBuf = match &mount.source {
        TaskSource::Path(path) | TaskSource::ApiSocket(path) => tree.map_or(Ok(path.clone()), attach)?,
        TaskSource::Volume(volume) => {
            read_only |= volume.is_read_only();
            attach(volume::open(volume, root, &mount.target)?)?
        }
        TaskSource::Tmpfs { size_bytes, mode } => {
            let size = (*size_bytes > 0).then(|| format!("size={size_bytes}"));
            let mode = mode.map(|mode| format!("mode={mode:o}"));
            let mut options = vec!["noexec", "nosuid", "nodev", "rprivate"];
            options.extend(
                [size.as_deref(), mode.as_deref(), read_only.then_some("ro")]
                    .into_iter()
                    .flatten(),
            );
            return Ok(bundle::mount(
                "tmpfs",
                Path::new("tmpfs"),
                &mount.target,
                &options,
            ));
        }
    };
    Ok(bundle::bind(&source, &mount.target, read_only, mount.propagation))
}

/// Mounts an overlay file system of the image's layers and the task's writable layer, and opens its root directory.
fn mount_overlay(record: &TaskRecord) -> io::Result<OwnedFd> {
    // The overlay's mount options list every layer and must fit into one memory page. Refer to each layer through a
    // symlink with a short relative path.
    std::env::set_current_dir(&record.overlay)?;
    fs::create_dir_all("lower")?;
    let mut lower = Vec::new();
    for (number, layer) in record.image.layers.iter().enumerate() {
        let name = format!("lower/{number}");
        if fs::symlink_metadata(&name).is_err() {
            symlink(layer, &name)?;
        }
        lower.push(name);
    }
    let options = format!("lowerdir={},upperdir=upper,workdir=work", lower.join(":"));
    mount(
        Some("overlay"),
        &record.root(),
        Some("overlay"),
        MsFlags::empty(),
        Some(options.as_str()),
    )?;
    Ok(File::open(record.root())?.into())
}

/// Creates the entries that Docker adds to every container, such as `/.dockerenv`, `/etc/hosts` and `/proc`. Replaces
/// any file or symlink that the image has at those paths.
fn add_standard_files(root: &OwnedFd) -> io::Result<()> {
    let remove = |dir: &OwnedFd, name: &str| unlinkat(dir, name, AtFlags::empty()).unwrap_or_default();
    for name in ["dev", "etc", "proc", "sys"] {
        remove(root, name);
        let _exists = mkdirat(root, name, Mode::from_raw_mode(0o755));
    }
    let etc = openat(
        root,
        "etc",
        OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    for (dir, name) in [
        (root, ".dockerenv"),
        (&etc, "hosts"),
        (&etc, "hostname"),
        (&etc, "resolv.conf"),
    ] {
        remove(dir, name);
        openat(
            dir,
            name,
            OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC,
            Mode::from_raw_mode(0o755),
        )?;
    }
    remove(&etc, "mtab");
    Ok(symlinkat("/proc/mounts", &etc, "mtab")?)
}
