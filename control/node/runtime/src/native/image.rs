//! Resolves image references to the layers and default settings of a task.
//!
//! Every node has the built-in images, whose only layer is created from the daemon's statically linked binary. All
//! other images are in the node's [`mesh_image::Store`]. Layers are immutable.

pub mod built_in;
pub mod config;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use mesh_image::{ImageError, Store};
use mesh_model::spec::HealthConfig;

use crate::error::RuntimeError;
use crate::task::TaskLaunch;
pub use crate::task::{Image, ImageConfig};

impl Image {
    /// Returns the image's health check for the task that `launch` defines.
    ///
    /// For a built-in image, the check requests the HTTP port that the task's arguments and environment select. A
    /// built-in image has no check if the task replaces its entry point with another program.
    pub fn health_config(&self, launch: &TaskLaunch) -> HealthConfig {
        if self.id.is_some() {
            return self.config.health.clone();
        }
        let line = self.config.command_line(&launch.command, &launch.args);
        match line.split_first() {
            Some((program, args)) if self.config.entrypoint.first() == Some(program) => {
                let env: Vec<_> = self.config.env.iter().chain(&launch.env).cloned().collect();
                built_in::health_config(args, &env)
            }
            _ => HealthConfig::default(),
        }
    }
}

/// Opens the store of loaded and pulled images below `data_dir`.
pub fn store(data_dir: &Path) -> Result<Store, RuntimeError> {
    Ok(Store::open(&data_dir.join("images"))?)
}

/// The built-in and stored images of a node.
#[derive(Debug, Clone)]
pub struct ImageStore {
    layers: PathBuf,
    exe: PathBuf,
    /// The store of loaded and pulled images.
    pub loaded: Store,
}

/// Returns whether `reference` names a built-in image, which every node has.
pub fn is_built_in(reference: &str) -> bool {
    built_in::config(reference).is_some()
}

impl ImageStore {
    /// Opens the image store below `data_dir`. `exe` is the daemon's binary, from which the layer of the built-in
    /// images is created.
    pub fn open(data_dir: &Path, exe: &Path) -> Result<Self, RuntimeError> {
        let loaded = store(data_dir)?;
        Ok(Self {
            layers: data_dir.join("layers"),
            exe: exe.to_owned(),
            loaded,
        })
    }

    /// Resolves a reference that includes a tag. A built-in image takes precedence over a stored image with the same
    /// name.
    ///
    /// Fails if the image does not exist or its configuration is invalid.
    pub fn resolve(&self, reference: &str) -> Result<Image, RuntimeError> {
        if let Some(config) = built_in::config(reference) {
            return Ok(Image {
                id: None,
                layers: vec![self.built_in_layer()?],
                config,
            });
        }
        let image = self.loaded.resolve(reference).map_err(|error| match error {
            ImageError::NoSuchImage { .. } | ImageError::Reference(_) => RuntimeError::NoSuchImage {
                image: reference.to_owned(),
                known: format!(
                    "load it on any node with `docker save {reference} | meshctl image load`; the \
                     built-in images are {}",
                    built_in::references().join(" and ")
                ),
            },
            other => other.into(),
        })?;
        Ok(Image {
            id: Some(image.id),
            layers: image.layers,
            config: config::read(image.config),
        })
    }

    /// Removes incomplete image data and outdated layers of the built-in image. A layer is outdated if it was created
    /// from an earlier meshd binary. Keeps the layers whose paths are in `used`, and all loaded or pulled images.
    pub fn prune(&self, used: &BTreeSet<PathBuf>) -> Result<(), RuntimeError> {
        self.loaded.clean()?;
        let current = self.built_in_path()?;
        let entries = match fs::read_dir(&self.layers) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(RuntimeError::io("list", &self.layers)(error)),
        };
        for entry in entries {
            let path = entry.map_err(RuntimeError::io("list", &self.layers))?.path();
            if path != current && !used.contains(&path) {
                fs::remove_dir_all(&path).map_err(RuntimeError::io("remove", &path))?;
            }
        }
        Ok(())
    }

    /// Returns the path of the layer that the built-in images share. The path contains the inode number and
    /// modification time of the daemon's binary, so an upgraded daemon creates a new layer.
    fn built_in_path(&self) -> Result<PathBuf, RuntimeError> {
        let exe = fs::metadata(&self.exe).map_err(RuntimeError::io("inspect", &self.exe))?;
        let key = format!(
            "{:x}-{:x}-{:x}-{:x}",
            exe.dev(),
            exe.ino(),
            exe.mtime(),
            exe.mtime_nsec()
        );
        Ok(self.layers.join(format!("whoami-{key}")))
    }

    /// Returns the directory of the layer that the built-in images share. Creates the layer if it is missing.
    pub fn built_in_layer(&self) -> Result<PathBuf, RuntimeError> {
        let path = self.built_in_path()?;
        built_in::ensure_layer(&self.exe, &path).map_err(RuntimeError::io("create image layer", &path))?;
        Ok(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Origin;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn image_entrypoint_and_cmd_are_overridden_as_in_docker() {
        let config = ImageConfig {
            entrypoint: words("/entry"),
            cmd: words("a b"),
            ..ImageConfig::default()
        };
        for (command, args, line) in [
            ("", "", "/entry a b"),
            ("", "c", "/entry c"),
            ("/own", "", "/own"),
            ("/own x", "c", "/own x c"),
        ] {
            assert_eq!(
                config.command_line(&words(command), &words(args)),
                words(line),
                "{command} {args}"
            );
        }
    }

    #[test]
    fn error_for_unknown_image_suggests_loading_it() {
        let dir = tempfile::tempdir().expect("directory");
        let images = ImageStore::open(dir.path(), Path::new("/proc/self/exe")).expect("store");
        for reference in [
            "mesh/whoami:latest",
            "mesh/whoami:3",
            "mesh/whoami",
            "nginx:1",
            "mesh/whoami1",
            "",
        ] {
            let error = images.resolve(reference).expect_err(reference);
            assert_eq!(error.origin(), Origin::Spec);
            let text = error.to_string();
            assert!(
                text.starts_with(&format!("No such image: {reference} (load it on any node")),
                "{text}"
            );
            assert!(
                text.ends_with("the built-in images are mesh/whoami:1 and mesh/whoami:2)"),
                "{text}"
            );
        }
    }
}
