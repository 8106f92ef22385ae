//! Resolves and validates a task's mounts, and creates their volumes, before the task starts.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use mesh_model::spec::{Mount, MountSource, Propagation};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use serde::{Deserialize, Serialize};

use super::process::ProcessIdentity;
use super::volumes::VolumeStore;
use crate::error::RuntimeError;
use crate::files::create_private_dir;
use crate::task::TaskLaunch;
use crate::volume::{LOCAL, VolumeSpec};

/// Standard paths of the Docker socket. A bind mount of either path gets the node's own API socket instead.
const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// The directory in which a Docker Engine stores its volumes. Tools such as Portainer's agent mount it.
const DOCKER_VOLUMES: &str = "/var/lib/docker/volumes";

/// Maximum number of `VOLUME` entries in an image. Each costs the node a directory and a mount.
pub(crate) const IMAGE_VOLUMES_MAX: usize = 256;

/// A file system mount in a task. The task's supervisor process (shim) prepares the mount's source in
/// [`super::rootfs`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskMount {
    /// Absolute path of the mount in the task.
    pub target: PathBuf,
    pub read_only: bool,
    pub source: TaskSource,
    /// Propagation type of a bind mount.
    pub propagation: Propagation,
}

/// The source of a task's mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskSource {
    /// A file or directory of the node.
    Path(PathBuf),
    /// The node's API socket, which is recreated each time the daemon starts.
    ApiSocket(PathBuf),
    /// A named or anonymous volume.
    Volume(TaskVolume),
    /// A tmpfs, which counts towards the task's memory.
    Tmpfs {
        /// Maximum size in bytes. 0 selects the kernel's default, half of the node's memory.
        size_bytes: u64,
        /// Permission bits. The default is the mode of the directory at the mount target, or 1777 (octal) if the image
        /// has no such directory.
        mode: Option<u32>,
    },
}

/// The settings for mounting a volume in one task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskVolume {
    /// The volume's directory on the node. The volume's files are in its `_data` subdirectory.
    pub dir: PathBuf,
    /// Whether an empty volume is filled with the image's files at the mount target. Ignored if the volume itself is
    /// read-only.
    pub fill: bool,
    /// The file system that the volume's driver options describe, if any. It is mounted at `_data` before the volume is
    /// mounted in the task.
    pub device: Option<Device>,
    /// The path to mount instead of the whole volume, relative to the volume's root.
    pub subpath: Option<String>,
}

impl TaskVolume {
    /// Returns whether the volume's driver options make it read-only.
    pub fn is_read_only(&self) -> bool {
        self.device
            .as_ref()
            .is_some_and(|device| device.options.split(',').any(|option| option == "ro"))
    }
}

/// The mount(8) arguments for a volume's file system. They come from the volume's driver options.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// File system type (the `type` option).
    pub kind: String,
    /// Mount source (the `device` option).
    pub source: String,
    /// Comma-separated mount options (the `o` option).
    pub options: String,
}

impl Device {
    /// Parses the options `type`, `device` and `o` of a local volume. Returns `None` for a plain directory.
    ///
    /// Fails for an unknown option, a missing device, or a named volume of the type `tmpfs`.
    pub fn of_options(
        options: &BTreeMap<String, String>,
        is_named: bool,
    ) -> Result<Option<Self>, RuntimeError> {
        let known = ["type", "device", "o"];
        if let Some(other) = options.keys().find(|key| !known.contains(&key.as_str())) {
            return Err(invalid(
                "volume option",
                format!("{other:?}: the supported options are type, device and o"),
            ));
        }
        let option = |key| options.get(key).filter(|value| !value.is_empty()).cloned();
        match (option("type"), option("device"), option("o")) {
            (None, None, None) => Ok(None),
            (Some(kind), _, _) if is_named && kind == "tmpfs" => {
                let reason = "a tmpfs volume would not be shared between tasks; use a mount of type tmpfs";
                Err(invalid("volume option", reason.to_owned()))
            }
            (kind, Some(device), options) => {
                let (kind, options) = (
                    kind.unwrap_or_else(|| "none".to_owned()),
                    options.unwrap_or_default(),
                );
                Ok(Some(Self {
                    kind,
                    source: device,
                    options,
                }))
            }
            _ => Err(invalid(
                "volume option",
                "missing device in volume options".to_owned(),
            )),
        }
    }
}

/// Returns the mounts of a task, with parents before their children. Fails if a mount is invalid.
///
/// Each path in `image_volumes` gets an anonymous volume, unless the spec has a mount at that path. Anonymous volumes
/// are created in the directory `own`, which is removed with the task.
pub fn resolve(
    launch: &TaskLaunch,
    image_volumes: &[String],
    volumes: &VolumeStore,
    own: &Path,
    api_socket: &Path,
) -> Result<Vec<TaskMount>, RuntimeError> {
    if image_volumes.len() > IMAGE_VOLUMES_MAX {
        let reason = format!(
            "the image declares {} volumes, but the limit is {IMAGE_VOLUMES_MAX}",
            image_volumes.len()
        );
        return Err(invalid("image", reason));
    }
    let spec = &launch.options.mounts;
    let mut found = Vec::new();
    for mount in spec {
        let target = target(&mount.target)?;
        if found.iter().any(|other: &TaskMount| other.target == target) {
            return Err(invalid(
                "target",
                format!("Duplicate mount point: {}", target.display()),
            ));
        }
        let source = source(mount, volumes, &own.join(found.len().to_string()), api_socket)?;
        let propagation = match &mount.source {
            MountSource::Bind {
                path, propagation, ..
            } => check_propagation(&bind_source(path, volumes), *propagation)?,
            _ => Propagation::RPrivate,
        };
        found.push(TaskMount {
            target,
            read_only: mount.read_only,
            source,
            propagation,
        });
    }
    for path in image_volumes {
        let target = target(path)?;
        if found.iter().all(|other| other.target != target) {
            if is_system_path(&target) && !["/dev/shm", "/sys/fs/cgroup"].map(Path::new).contains(&&*target) {
                return Err(invalid(
                    "image",
                    format!("the image declares a volume at the system path {path}"),
                ));
            }
            let volume = anonymous_volume(&own.join(found.len().to_string()), true)?;
            found.push(TaskMount {
                target,
                read_only: false,
                source: TaskSource::Volume(volume),
                propagation: Propagation::RPrivate,
            });
        }
    }
    found.sort_by_key(|mount| mount.target.components().count());
    Ok(found)
}

/// Checks that the host mount containing `path` supports the bind propagation type `propagation`. Returns `propagation`
/// unchanged. Shared propagation needs a shared mount. Slave propagation needs a shared or slave mount.
fn check_propagation(path: &Path, propagation: Propagation) -> Result<Propagation, RuntimeError> {
    let needed: &[&str] = match propagation {
        Propagation::RPrivate | Propagation::Private => return Ok(propagation),
        Propagation::RSlave | Propagation::Slave => &[" shared:", " master:"],
        Propagation::RShared | Propagation::Shared => &[" shared:"],
    };
    let file =
        statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).map_err(RuntimeError::io("inspect", path))?;
    let table = "/proc/thread-self/mountinfo";
    let mounts = fs::read_to_string(table).map_err(RuntimeError::io("read", table))?;
    let line = mounts
        .lines()
        .find(|line| line.starts_with(&format!("{} ", file.stx_mnt_id)));
    if needed
        .iter()
        .any(|tag| line.is_some_and(|line| line.contains(tag)))
    {
        return Ok(propagation);
    }
    let reason = format!(
        "{} is not on a shared mount; run `mount --make-shared` on its mount point",
        path.display()
    );
    Err(invalid("bind propagation", reason))
}

/// Returns whether `path` is in one of the special file systems, such as `/proc`, that the OCI runtime mounts in every
/// container.
pub fn is_system_path(path: &Path) -> bool {
    ["/dev", "/proc", "/sys"].iter().any(|top| path.starts_with(top))
}

fn invalid(field: &'static str, reason: String) -> RuntimeError {
    RuntimeError::Invalid { field, reason }
}

/// Validates and normalizes a mount target. It must be absolute, must not contain `..`, and must not be `/` or in
/// `/proc`.
fn target(text: &str) -> Result<PathBuf, RuntimeError> {
    let path = Path::new(text);
    let plain = path
        .components()
        .all(|part| part != std::path::Component::ParentDir);
    if !path.is_absolute() || !plain || text.contains('\0') || path == Path::new("/") {
        return Err(invalid(
            "mount target",
            format!("{text:?} must be an absolute path other than /, without \"..\" components"),
        ));
    }
    if path.starts_with("/proc") {
        return Err(invalid("mount target", format!("{text:?} is inside /proc")));
    }
    Ok(path.components().collect())
}

fn source(
    mount: &Mount,
    volumes: &VolumeStore,
    own: &Path,
    api_socket: &Path,
) -> Result<TaskSource, RuntimeError> {
    Ok(match &mount.source {
        MountSource::Bind { path, .. } if is_api(Path::new(path), api_socket) => {
            TaskSource::ApiSocket(api_socket.to_owned())
        }
        MountSource::Bind { path, create, .. } => {
            let field = r#"mount config for type "bind""#;
            if !path.starts_with('/') {
                return Err(invalid(
                    field,
                    format!("invalid mount path: '{path}' mount path must be absolute"),
                ));
            }
            let found = bind_source(path, volumes);
            if *create && !found.exists() {
                create_public_dir(&found).map_err(|error| {
                    invalid(
                        field,
                        format!("cannot create the bind source path {path}: {error}"),
                    )
                })?;
            }
            if !found.exists() {
                return Err(invalid(field, format!("bind source path does not exist: {path}")));
            }
            TaskSource::Path(found)
        }
        MountSource::Tmpfs { size_bytes, mode } => TaskSource::Tmpfs {
            size_bytes: *size_bytes,
            mode: *mode,
        },
        MountSource::Volume {
            name: None,
            driver,
            driver_options,
            no_copy,
            subpath,
            ..
        } => {
            check_driver(driver)?;
            let device = Device::of_options(driver_options, false)?;
            TaskSource::Volume(TaskVolume {
                device,
                subpath: subpath.clone(),
                ..anonymous_volume(own, !no_copy)?
            })
        }
        MountSource::Volume {
            name: Some(name),
            driver,
            driver_options,
            labels,
            no_copy,
            subpath,
        } => {
            let spec = VolumeSpec {
                name: name.clone(),
                driver: driver.clone(),
                driver_options: driver_options.clone(),
                labels: labels.to_map(),
            };
            let volume = volumes.use_volume(&spec)?;
            TaskSource::Volume(TaskVolume {
                fill: !no_copy,
                subpath: subpath.clone(),
                ..volume
            })
        }
    })
}

/// Creates `dir` and its missing parents with mode 755 (octal), as Docker does for the source of a bind mount.
pub fn create_public_dir(dir: &Path) -> std::io::Result<()> {
    let missing: Vec<_> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
    fs::create_dir_all(dir)?;
    missing
        .iter()
        .try_for_each(|dir| fs::set_permissions(dir, Permissions::from_mode(0o755)))
}

/// Returns the host path that a bind mount of `path` exposes. If `path` is in Docker's volume directory but does not
/// exist, it is mapped into this runtime's volume directory, which has the same layout.
fn bind_source(path: &str, volumes: &VolumeStore) -> PathBuf {
    let path = Path::new(path);
    match path.strip_prefix(DOCKER_VOLUMES) {
        Ok(rest) if !path.exists() => volumes.dir().join(rest),
        _ => path.to_owned(),
    }
}

/// Fails for any volume driver other than `local`. Other drivers need a Docker Engine.
pub fn check_driver(driver: &str) -> Result<(), RuntimeError> {
    match driver {
        "" | LOCAL => Ok(()),
        other => Err(invalid(
            "volume driver",
            format!("{other:?}: this node supports only the \"{LOCAL}\" driver"),
        )),
    }
}

/// Mounts this daemon's API socket in place of the previous daemon's, if the task mounts that socket. `process` is the
/// task's main process. Only logs a failure, because the task keeps running without the socket. Blocking.
pub fn renew_api_socket(launch: &TaskLaunch, socket: &Path, process: ProcessIdentity) {
    let is_socket = |mount: &&Mount| matches!(&mount.source, MountSource::Bind { path, .. } if is_api(Path::new(path), socket));
    let mounts = launch.options.mounts.iter().filter(is_socket);
    let targets = mounts
        .map(|mount| (PathBuf::from(&mount.target), mount.read_only))
        .collect();
    let replace = |pidfd| crate::live_mounts::replace_socket(targets, socket, &pidfd);
    if let Err(error) = process.open().and_then(|pidfd| pidfd.map_or(Ok(()), replace)) {
        tracing::warn!(task = %launch.id, %error, "failed to remount the API socket; the task cannot reach this node's API");
    }
}

/// Returns whether a bind mount source is the node's API socket or a standard path of the Docker socket.
pub fn is_api(path: &Path, api_socket: &Path) -> bool {
    path == api_socket || DOCKER_SOCKETS.iter().any(|socket| path == Path::new(socket))
}

/// Creates an anonymous volume in `dir`.
fn anonymous_volume(dir: &Path, fill: bool) -> Result<TaskVolume, RuntimeError> {
    create_data_dir(dir)?;
    Ok(TaskVolume {
        dir: dir.to_owned(),
        fill,
        device: None,
        subpath: None,
    })
}

/// Creates a volume's directory and its `_data` subdirectory. Only root can enter the volume's directory. Tasks see
/// only `_data`.
pub fn create_data_dir(dir: &Path) -> Result<(), RuntimeError> {
    let data = dir.join("_data");
    create_private_dir(&data)?;
    fs::set_permissions(&data, Permissions::from_mode(0o755))
        .map_err(RuntimeError::io("set the mode of", data))
}
