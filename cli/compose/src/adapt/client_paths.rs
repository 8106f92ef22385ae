//! Replaces the bind mounts of relative paths, which refer to the client machine, with mounts that work on every node.
//!
//! A directory that is writable, missing or empty becomes a volume. Files and other read-only directories are copied
//! by [`super::ship`]. The choice of an earlier deployment takes precedence over the state of the client's disk.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mesh_api::engine::container_spec::ContainerSpec;
use serde_json::Value;

use super::ship::{self, Shipper};
use crate::model::{Mount, Project, Volume, VolumeOptions};
use crate::{ComposeError, LoadContext};

/// The key that marks a bind mount whose source was a relative path, and is therefore on the client. Its value is the
/// project directory, or `false` if the mount stays a bind mount. `true` stands for [`LoadContext::base_dir`].
///
/// `stack config` prints the key, so that its output deploys the same stack from any directory.
pub const CLIENT_PATH_KEY: &str = "x-mesh-client-path";

/// The parts of a stack that already exist in the cluster.
#[derive(Debug, Clone, Default)]
pub struct Deployed {
    /// The container specs of the stack's services, keyed by service name in the cluster.
    pub containers: BTreeMap<String, ContainerSpec>,
    /// The names of the volumes on all nodes, including unreachable nodes.
    pub volumes: BTreeSet<String>,
    /// The names of the cluster's internal networks.
    pub internal_networks: BTreeSet<String>,
    /// The names of the cluster's [loopback networks](crate::is_loopback_network).
    pub loopback_networks: BTreeSet<String>,
}

/// A volume that replaces a directory of the client and does not exist yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewVolume {
    pub name: String,
    /// The absolute path of the directory on the client. The directory may be missing.
    pub dir: PathBuf,
    /// Whether the directory has entries, or cannot be read.
    pub has_content: bool,
    /// The directories inside the volume that services mount. They must exist before a task starts.
    pub subpaths: BTreeSet<PathBuf>,
}

/// The outcome of replacing a stack's relative paths.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ClientPaths {
    /// One line for each mount, which describes its replacement.
    pub report: Vec<String>,
    /// The names of all volumes that replace directories, including the new ones, and their keys in a Compose file.
    pub volumes: BTreeMap<String, String>,
    pub new_volumes: Vec<NewVolume>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    File,
    Missing,
    Empty,
    Content,
}

/// A service's mount of a relative path.
struct ClientMount<'a> {
    service: String,
    /// The position in the service's `volumes`.
    index: usize,
    project_dir: PathBuf,
    /// The absolute path on the client.
    path: PathBuf,
    target: String,
    read_only: bool,
    /// Whether the Compose file sets `create_host_path: false`.
    must_exist: bool,
    found: Found,
    /// The service's current spec, if the service exists.
    current: Option<&'a ContainerSpec>,
}

impl ClientMount<'_> {
    fn error(&self, message: impl std::fmt::Display) -> ComposeError {
        let key = format!("services.{}.volumes.{}", self.service, self.index);
        ComposeError::new(key, format!("{}: {message}", self.shown()))
    }

    /// Returns the path as a Compose file in the project directory would specify it.
    fn shown(&self) -> String {
        let (levels, rest) = relative(&self.project_dir, &self.path);
        format!(
            "{}{}",
            if levels == 0 {
                "./".to_owned()
            } else {
                "../".repeat(levels)
            },
            rest.display()
        )
    }

    /// Returns the source of the bind mount that the service already has for this path. The source differs from `path`
    /// if the service was deployed from another checkout.
    fn current_bind(&self) -> Option<PathBuf> {
        let (_, rest) = relative(&self.project_dir, &self.path);
        let binds = self.current?.mounts.iter().filter(|mount| mount.kind == "bind");
        let mut sources = binds.map(|mount| (Path::new(&mount.source), mount.target == self.target));
        let found =
            sources.find(|(source, is_same)| *source == self.path || (*is_same && source.ends_with(&rest)));
        found.map(|(source, _)| source.to_owned())
    }

    fn was_shipped(&self) -> bool {
        self.current
            .is_some_and(|current| ship::is_shipped(current, &self.service, &self.target))
    }
}

/// The replacement of a [`ClientMount`].
enum Choice {
    /// A bind mount of this path on the node.
    Bind(PathBuf),
    /// The volume that replaces the directory `root`, which is the mounted path or one of its ancestors.
    Volume {
        root: PathBuf,
        key: String,
    },
    Ship,
}

/// Replaces the mounts of relative paths in `project`, which is deployed as `stack`.
///
/// Fails if a directory cannot be copied, or if a new volume would hide the data of an existing volume.
pub fn adapt(project: &mut Project, stack: &str, context: &LoadContext) -> Result<ClientPaths, ComposeError> {
    let mut mounts = find(project, stack, context);
    // Decide on outer directories first, because their volumes also serve the paths inside them.
    mounts.sort_by(|one, other| (&one.path, one.read_only).cmp(&(&other.path, other.read_only)));
    let mut chooser = Chooser::new(stack, &mounts, &context.deployed);
    mounts
        .iter()
        .try_for_each(|mount| chooser.add_volume(mount, project))?;
    let mut names = BTreeMap::new();
    let (mut report, mut copies, mut volumes) = (Vec::new(), Vec::new(), Vec::new());
    for mount in &mounts {
        let (outcome, replacement) = match chooser.choose(mount) {
            Choice::Ship => {
                copies.push(mount);
                continue;
            }
            Choice::Bind(source) => {
                let source = source.display().to_string();
                let outcome = format!("stays a bind mount of {source} on the nodes, as already deployed");
                (
                    outcome,
                    Mount {
                        kind: "bind".to_owned(),
                        source,
                        ..Mount::default()
                    },
                )
            }
            Choice::Volume { root, key } => {
                let subpath = relative(&root, &mount.path).1;
                let declared = project.volumes.entry(key.clone()).or_default();
                if *declared
                    != (Volume {
                        labels: declared.labels.clone(),
                        ..Volume::default()
                    })
                {
                    return Err(mount.error(format!(
                        "the directory is the volume {key}, which can only have labels"
                    )));
                }
                if chooser
                    .new
                    .get(&mount.path)
                    .is_some_and(|volume| volume.has_content)
                {
                    check_links(mount, context)?;
                }
                let outcome = chooser.use_volume(&root, &key, &subpath);
                names.insert(chooser.name(&key), key.clone());
                volumes.push(root);
                (outcome, volume_mount(&key, &subpath))
            }
        };
        report.push(format!("{}: {} {outcome}", mount.service, mount.shown()));
        if let Some(service) = project.services.get_mut(&mount.service) {
            let target = mount.target.clone();
            service.volumes[mount.index] = Mount {
                target,
                read_only: mount.read_only,
                ..replacement
            };
        }
    }
    volumes.dedup();
    let mut shipper = Shipper::new(context);
    for mount in copies {
        let outcome = copy(mount, project, &volumes, &mut shipper).map_err(|error| mount.error(error))?;
        check_links(mount, context)?;
        report.push(format!("{}: {} {outcome}", mount.service, mount.shown()));
    }
    for service in project.services.values_mut() {
        service.volumes.retain(|mount| !is_replaced(mount));
    }
    report.sort();
    Ok(ClientPaths {
        report,
        volumes: names,
        new_volumes: chooser.new.into_values().collect(),
    })
}

/// Returns whether `mount` is a bind mount that this module replaces.
pub fn is_replaced(mount: &Mount) -> bool {
    mount.kind == "bind" && mount.volume.is_none() && mount.client_path.as_ref().is_some_and(Value::is_string)
}

fn find<'a>(project: &Project, stack: &str, context: &'a LoadContext) -> Vec<ClientMount<'a>> {
    let mut mounts = Vec::new();
    for (name, service) in &project.services {
        for (index, mount) in service
            .volumes
            .iter()
            .enumerate()
            .filter(|(_, it)| is_replaced(it))
        {
            let path = PathBuf::from(&mount.source);
            let found = match (context.list)(&path) {
                _ if (context.stat)(&path).is_some() => Found::File,
                Ok(entries) if entries.is_empty() => Found::Empty,
                Err(error) if error.kind() == ErrorKind::NotFound => Found::Missing,
                // Other special files, such as sockets, cause an error when they are copied.
                Err(error) if error.kind() == ErrorKind::NotADirectory => Found::File,
                _ => Found::Content,
            };
            let project_dir = mount.client_path.as_ref().and_then(Value::as_str);
            mounts.push(ClientMount {
                service: name.clone(),
                index,
                project_dir: context.path(project_dir.unwrap_or(".")),
                path,
                target: mount.absolute_target(),
                read_only: mount.read_only,
                must_exist: mount
                    .bind
                    .as_ref()
                    .is_some_and(|bind| bind.create_host_path == Some(false)),
                found,
                current: context
                    .deployed
                    .containers
                    .get(&format!("{stack}_{}", name.replace('.', "-"))),
            });
        }
    }
    mounts
}

/// The state from which the replacement of each mount is chosen.
struct Chooser<'a> {
    stack: &'a str,
    deployed: &'a Deployed,
    /// The names of the volumes that exist or that a service already mounts.
    existing: BTreeSet<&'a str>,
    /// The directories that a service already bind-mounts, as pairs of the paths on the client and on the nodes.
    bound: Vec<(PathBuf, PathBuf)>,
    /// The volumes to create, keyed by their directory on the client.
    new: BTreeMap<PathBuf, NewVolume>,
}

impl<'a> Chooser<'a> {
    fn new(stack: &'a str, mounts: &[ClientMount<'_>], deployed: &'a Deployed) -> Self {
        let current = || {
            deployed
                .containers
                .values()
                .flat_map(|container| &container.mounts)
        };
        let mounted = current().filter_map(|mount| mount.node_volume());
        let bound = mounts
            .iter()
            .filter(|mount| mount.found != Found::File)
            .filter_map(|mount| {
                let is_bound = current().any(|it| it.kind == "bind" && Path::new(&it.source) == mount.path);
                let source = mount
                    .current_bind()
                    .or_else(|| is_bound.then(|| mount.path.clone()))?;
                Some((mount.path.clone(), source))
            });
        let existing = deployed
            .volumes
            .iter()
            .map(String::as_str)
            .chain(mounted)
            .collect();
        Self {
            stack,
            deployed,
            existing,
            bound: bound.collect(),
            new: BTreeMap::new(),
        }
    }

    fn name(&self, key: &str) -> String {
        format!("{}_{key}", self.stack)
    }

    /// Returns the replacement of `mount`, considering only the volumes that exist or have been added so far.
    fn choose(&self, mount: &ClientMount<'_>) -> Choice {
        if let Some(source) = mount.current_bind() {
            return Choice::Bind(source);
        }
        if mount.found == Found::File {
            return Choice::Ship;
        }
        for root in mount.path.ancestors() {
            let key = volume_key(&mount.project_dir, root);
            if self.new.contains_key(root) || self.existing.contains(self.name(&key).as_str()) {
                return Choice::Volume {
                    root: root.to_owned(),
                    key,
                };
            }
        }
        // Share the files of another service's bind mount if one of the two paths contains the other.
        let shared = self
            .bound
            .iter()
            .find_map(|(path, source)| match relative(path, &mount.path) {
                (0, rest) => Some(source.iter().chain(&rest).collect()),
                (levels, rest) if rest.as_os_str().is_empty() => {
                    source.ancestors().nth(levels).map(Path::to_owned)
                }
                _ => None,
            });
        shared
            .filter(|_| !mount.was_shipped())
            .map_or(Choice::Ship, Choice::Bind)
    }

    /// Adds a new volume for the directory of `mount`, if the mount needs one.
    fn add_volume(&mut self, mount: &ClientMount<'_>, project: &Project) -> Result<(), ComposeError> {
        if mount.found == Found::File || !matches!(self.choose(mount), Choice::Ship) {
            return Ok(());
        }
        if mount.found == Found::Missing && (mount.must_exist || mount.was_shipped()) {
            let reason = if mount.must_exist {
                "create_host_path is false"
            } else {
                "the service uses a copy of it"
            };
            return Err(mount.error(format!("the path does not exist, but {reason}; create the path")));
        }
        if mount.read_only && (mount.found == Found::Content || mount.was_shipped()) {
            return Ok(());
        }
        let key = volume_key(&mount.project_dir, &mount.path);
        let name = self.name(&key);
        if project
            .services
            .values()
            .flat_map(|service| &service.volumes)
            .any(|other| other.source == key)
        {
            return Err(mount.error(format!(
                "the directory needs the volume name {key}; rename that volume"
            )));
        }
        let is_inner =
            |other: &&str| other.starts_with(&format!("{name}.")) && !other.contains(".before-restore-");
        if let Some(inner) = self.existing.iter().copied().find(is_inner) {
            return Err(mount.error(format!(
                "a directory inside this path is already the volume {inner}, and a new volume would not have its \
                 data; mount the directories separately, or back up and remove that volume"
            )));
        }
        let (dir, has_content) = (mount.path.clone(), mount.found == Found::Content);
        self.new.insert(
            dir.clone(),
            NewVolume {
                name,
                dir,
                has_content,
                subpaths: BTreeSet::new(),
            },
        );
        Ok(())
    }

    /// Records that a service mounts `subpath` of the volume `key`, which replaces `root`. Returns a description.
    fn use_volume(&mut self, root: &Path, key: &str, subpath: &Path) -> String {
        let (name, is_whole) = (self.name(key), subpath.as_os_str().is_empty());
        let part = if is_whole {
            String::new()
        } else {
            format!("{} in ", subpath.display())
        };
        if let Some(volume) = self.new.get_mut(root) {
            volume.subpaths.extend((!is_whole).then(|| subpath.to_owned()));
            return format!("becomes {part}the new volume {name}");
        }
        let mut mounts = self
            .deployed
            .containers
            .values()
            .flat_map(|container| &container.mounts);
        let is_mounted = mounts.any(|mount| {
            mount.source == name
                && mount
                    .volume_options
                    .iter()
                    .any(|it| Path::new(&it.subpath) == subpath)
        });
        let condition = if is_whole || is_mounted {
            ""
        } else {
            ", which must have that directory"
        };
        format!("is {part}the existing volume {name}{condition}; local files are not copied")
    }
}

/// Fails if a link leads out of the current project, or out of the project that `stack config` recorded in the mount.
fn check_links(mount: &ClientMount<'_>, context: &LoadContext) -> Result<(), ComposeError> {
    let recorded = LoadContext {
        top_dir: Some(mount.project_dir.clone()),
        ..context.clone()
    };
    let checked = context
        .check_links(&mount.path)
        .and_then(|()| recorded.check_links(&mount.path));
    checked.map_err(|error| mount.error(error))
}

/// Copies the file or directory of `mount` to the nodes. Returns a description of the copy. `volumes` lists the
/// directories that are volumes.
fn copy(
    mount: &ClientMount<'_>,
    project: &mut Project,
    volumes: &[PathBuf],
    shipper: &mut Shipper<'_>,
) -> Result<String, ship::ShipError> {
    if mount.found == Found::File {
        shipper.file(project, &mount.service, &mount.path, &mount.target)?;
        let note = if mount.read_only {
            ""
        } else {
            "; tasks cannot write to it"
        };
        return Ok(format!("is copied to the nodes{note}"));
    }
    let tree = ship::Tree {
        dir: &mount.path,
        project_dir: &mount.project_dir,
        volumes,
    };
    let count = shipper.directory(project, &mount.service, &tree, &mount.target)?;
    Ok(format!(
        "is copied to the nodes ({count} {})",
        if count == 1 { "file" } else { "files" }
    ))
}

/// Returns a mount of the volume `key` that, like a bind mount, is not filled with the image's files.
pub fn volume_mount(key: &str, subpath: &Path) -> Mount {
    let volume = Some(VolumeOptions {
        nocopy: true,
        subpath: subpath.display().to_string(),
    });
    Mount {
        kind: "volume".to_owned(),
        source: key.to_owned(),
        volume,
        ..Mount::default()
    }
}

/// Returns the way from the directory `from` to `path`, as a number of `..` components and the remaining path.
fn relative(from: &Path, path: &Path) -> (usize, PathBuf) {
    let mut ways = from
        .ancestors()
        .enumerate()
        .filter_map(|(up, dir)| Some((up, path.strip_prefix(dir).ok()?)));
    ways.next()
        .map_or((0, path.to_owned()), |(up, rest)| (up, rest.to_owned()))
}

/// Returns the name, without the stack prefix, of the volume that replaces `dir`. For example, `./data/db` becomes
/// `dir.data.db`, and `../data` becomes `dir-up1.data`.
///
/// The name is the only record of the choice after `stack rm`, so this function must never change.
pub fn volume_key(project_dir: &Path, dir: &Path) -> String {
    let (levels, rest) = relative(project_dir, dir);
    let first = if levels == 0 {
        "dir".to_owned()
    } else {
        format!("dir-up{levels}")
    };
    let parts = rest.iter().map(|part| {
        let part = part.to_string_lossy();
        let is_plain = part
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
        if is_plain {
            part.into_owned()
        } else {
            ship::content_name("", &part)
        }
    });
    std::iter::once(first).chain(parts).collect::<Vec<_>>().join(".")
}
