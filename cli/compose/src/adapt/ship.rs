//! Copies files and read-only directories of the client to the nodes, as configs and secrets.
//!
//! A directory becomes a read-only tmpfs, which hides the image's files, with one config or secret for each file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use mesh_api::engine::container_spec::ContainerSpec;

use super::client_paths::{volume_key, volume_mount};
use crate::LoadContext;
use crate::model::{Content, FileReference, Mount, Project, Service, TmpfsOptions};

/// Maximum size in bytes of a copied file. It equals the size limit of a secret.
const FILE_BYTES_MAX: u64 = (500 << 10) - 1;

/// Maximum total size in bytes of the files in a stack's copied directories. The whole stack must fit in one API
/// request of 2 MiB, in which the files are encoded as Base64.
const TOTAL_BYTES_MAX: u64 = 1 << 20;

/// Maximum number of files and subdirectories in a stack's copied directories. A service can have 256 configs.
const ENTRIES_MAX: usize = 200;

/// The options of the tmpfs that holds the mount points of a directory's files. The unusual size identifies the mount
/// in later deployments.
const DIRECTORY: TmpfsOptions = TmpfsOptions {
    size: 1020 << 10,
    mode: 0o755,
};

/// The reason why a path cannot be copied to the nodes.
#[derive(Debug, thiserror::Error)]
pub enum ShipError {
    #[error("cannot read {path}: {error}")]
    Read { path: PathBuf, error: io::Error },
    #[error("{0} has 500 KiB or more, which is too large to copy to the nodes; {ALTERNATIVES}")]
    FileTooLarge(PathBuf),
    #[error(
        "the read-only directories of a stack can have at most {ENTRIES_MAX} entries and 1 MiB in total; \
         {ALTERNATIVES}"
    )]
    TooMuch,
    #[error("{0} is not a regular file or a directory, so it cannot be copied to the nodes; {ALTERNATIVES}")]
    Special(PathBuf),
    #[error("the symbolic link {0} leads out of the directory; mount the link's target separately")]
    Escapes(PathBuf),
}

const ALTERNATIVES: &str =
    "put the files in the image or a volume, or use an absolute path that exists on the nodes";

/// A directory to copy.
pub struct Tree<'a> {
    pub dir: &'a Path,
    pub project_dir: &'a Path,
    /// The stack's directories that are volumes. Those inside `dir` are mounted instead of copied.
    pub volumes: &'a [PathBuf],
}

/// The state that is shared while the paths of one stack are copied.
pub struct Shipper<'a> {
    context: &'a LoadContext,
    /// The size in bytes of each entry of the copied directories. Services that mount the same file share its copy.
    sizes: BTreeMap<PathBuf, u64>,
}

impl<'a> Shipper<'a> {
    pub fn new(context: &'a LoadContext) -> Self {
        Self {
            context,
            sizes: BTreeMap::new(),
        }
    }

    /// Mounts a copy of the file `path` at `target` in `service`.
    pub fn file(
        &self,
        project: &mut Project,
        service: &str,
        path: &Path,
        target: &str,
    ) -> Result<(), ShipError> {
        self.add_file(project, service, content_name(service, target), path, target)
    }

    /// Mounts a copy of `tree` at `target` in `service`. Returns the number of copied files.
    pub fn directory(
        &mut self,
        project: &mut Project,
        service: &str,
        tree: &Tree<'_>,
        target: &str,
    ) -> Result<usize, ShipError> {
        let context = self.context;
        let taken = project
            .services
            .get(service)
            .map_or_default(|it| targets(it, target));
        let inside = |path: &Path| {
            let rest = path.strip_prefix(tree.dir).unwrap_or(path);
            Path::new(target).iter().chain(rest).collect::<PathBuf>()
        };
        let is_visible = |path: &Path| !taken.iter().any(|other| inside(path).starts_with(other));
        let at = |path: &Path, mount| Mount {
            target: inside(path).display().to_string(),
            read_only: true,
            ..mount
        };
        let top = (context.real_path)(tree.dir).map_err(unreadable(tree.dir))?;
        let (mut pending, mut mounts, mut count) = (vec![tree.dir.to_owned()], Vec::new(), 0);
        while let Some(dir) = pending.pop() {
            let mut entries = (context.list)(&dir).map_err(|error| match error.kind() {
                io::ErrorKind::NotADirectory => ShipError::Special(dir.clone()),
                _ => unreadable(&dir)(error),
            })?;
            // An empty subdirectory needs a mount of its own, because no file causes it to be created.
            if dir == tree.dir || entries.is_empty() {
                let tmpfs = Mount {
                    kind: "tmpfs".to_owned(),
                    tmpfs: Some(DIRECTORY),
                    ..Mount::default()
                };
                mounts.push(at(&dir, tmpfs));
            }
            entries.sort();
            for path in entries
                .into_iter()
                .filter(|path| is_visible(path) && !tree.volumes.contains(path))
            {
                if !(context.real_path)(&path)
                    .map_err(unreadable(&path))?
                    .starts_with(&top)
                {
                    return Err(ShipError::Escapes(path));
                }
                let file = (context.stat)(&path);
                self.sizes.insert(path.clone(), file.map_or(0, |file| file.size));
                if self.sizes.len() > ENTRIES_MAX || self.sizes.values().sum::<u64>() > TOTAL_BYTES_MAX {
                    return Err(ShipError::TooMuch);
                }
                if file.is_none() {
                    pending.push(path);
                    continue;
                }
                let base_name = path.file_name().unwrap_or_default().to_string_lossy();
                let name = content_name(&volume_key(tree.project_dir, &path), &base_name);
                self.add_file(
                    project,
                    service,
                    name,
                    &path,
                    &inside(&path).display().to_string(),
                )?;
                count += 1;
            }
        }
        for dir in tree
            .volumes
            .iter()
            .filter(|dir| dir.starts_with(tree.dir) && is_visible(dir))
        {
            let key = volume_key(tree.project_dir, dir);
            mounts.push(at(dir, volume_mount(&key, Path::new(""))));
            project.volumes.entry(key).or_default();
        }
        project
            .services
            .entry(service.to_owned())
            .or_default()
            .volumes
            .extend(mounts);
        Ok(count)
    }

    /// Adds a config or secret called `name` with the data of `path`, and mounts it at `target` in `service`.
    fn add_file(
        &self,
        project: &mut Project,
        service: &str,
        name: String,
        path: &Path,
        target: &str,
    ) -> Result<(), ShipError> {
        let file = (self.context.stat)(path).ok_or_else(|| ShipError::Special(path.to_owned()))?;
        let content = match file.size {
            // A config or secret cannot be empty, but a template can produce an empty file.
            0 => Content {
                inline: r#"{{""}}"#.into(),
                template_driver: "golang".into(),
                ..Content::default()
            },
            1..=FILE_BYTES_MAX => Content {
                file: path.display().to_string(),
                ..Content::default()
            },
            _ => return Err(ShipError::FileTooLarge(path.to_owned())),
        };
        let service = project.services.entry(service.to_owned()).or_default();
        let reference = FileReference {
            source: name.clone(),
            target: target.into(),
            ..FileReference::default()
        };
        // A file that is not world-readable may hold a private key. Store it as a secret, because the API reveals the
        // data of configs.
        if file.mode & 0o004 == 0 {
            let (uid, gid, mode) = (
                file.uid.to_string(),
                file.gid.to_string(),
                Some(file.mode & 0o550),
            );
            service.secrets.push(FileReference {
                uid,
                gid,
                mode,
                ..reference
            });
            project.secrets.insert(name, content);
        } else {
            let mode = Some(if file.mode & 0o111 == 0 { 0o444 } else { 0o555 });
            service.configs.push(FileReference { mode, ..reference });
            project.configs.insert(name, content);
        }
        Ok(())
    }
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> ShipError {
    move |error| ShipError::Read {
        path: path.to_owned(),
        error,
    }
}

/// Returns the paths below `target` at which `service` has other mounts, configs or secrets.
fn targets(service: &Service, target: &str) -> Vec<PathBuf> {
    let mounts = service.volumes.iter().map(Mount::absolute_target);
    let files = service
        .configs
        .iter()
        .chain(&service.secrets)
        .map(|file| file.target.clone());
    let paths = mounts.chain(files).map(PathBuf::from);
    paths
        .filter(|path| path.starts_with(target) && path != Path::new(target))
        .collect()
}

/// Returns whether `container`, the current spec of `service`, has a copied file or directory at `target`.
pub fn is_shipped(container: &ContainerSpec, service: &str, target: &str) -> bool {
    let secrets = container
        .secrets
        .iter()
        .flatten()
        .map(|secret| &secret.secret_name);
    let mut names = secrets.chain(
        container
            .configs
            .iter()
            .flatten()
            .map(|config| &config.config_name),
    );
    let mounts = container
        .mounts
        .iter()
        .filter(|mount| Path::new(&mount.target) == Path::new(target));
    let mut sizes = mounts
        .filter_map(|mount| mount.tmpfs_options.as_ref())
        .map(|tmpfs| tmpfs.size_bytes);
    sizes.any(|size| size == DIRECTORY.size)
        || names.any(|name| name.contains(&content_name(service, target)))
}

/// Returns a name for the config or secret that replaces the bind mount at `target`. The name consists of the first 16
/// characters of the file name and a hash of `service` and `target`. It must still fit in 64 bytes after the stack
/// prefix and a version suffix are added.
pub fn content_name(service: &str, target: &str) -> String {
    // This is the 32-bit FNV-1a hash. A different hash would rename the configs and secrets of existing stacks, so
    // their next deployment would restart the services.
    let bytes = service.bytes().chain([0]).chain(target.bytes());
    let hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    });
    let letters = target.rsplit('/').next().unwrap_or_default().chars();
    let stem: String = letters
        .map(|it| if it.is_ascii_alphanumeric() { it } else { '-' })
        .take(16)
        .collect();
    format!("{stem}-{hash:08x}")
}
