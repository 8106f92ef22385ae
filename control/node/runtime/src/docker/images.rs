//! Looks up a task's image in the Docker Engine. Built-in images, which contain the meshd binary, are imported into the
//! engine when they are first needed.

use std::path::PathBuf;

use bollard::models::ImageInspect;
use bollard::query_parameters::{CreateImageOptions, RemoveImageOptions};
use bollard::{Docker, body_try_stream};
use futures_util::{Stream, StreamExt, stream};
use mesh_image::Digest;
use mesh_model::label::LAYER;
use tokio::sync::Mutex;

use super::engine::Engine;
use crate::blocking::blocking;
use crate::error::RuntimeError;
use crate::images::transfer::{self, Receiver, Sender};
use crate::native::image::{Image, ImageConfig, ImageStore, built_in, config};
use crate::task::TaskLaunch;

/// The image from which a task's container is created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedImage {
    /// Image ID in the engine. Unlike a tag, it cannot move to another image.
    pub name: String,
    /// The image's configuration.
    pub image: Image,
}

impl ResolvedImage {
    /// Returns the task's program and arguments, with the image's defaults applied.
    pub fn command_line(&self, launch: &TaskLaunch) -> Vec<String> {
        launch.main_process(self.image.config.command_line(&launch.command, &launch.args))
    }
}

/// A resolver for the images of tasks.
#[derive(Debug)]
pub struct TaskImages {
    engine: Engine,
    /// The image store that holds the file system layer shared by the built-in images.
    store: ImageStore,
    /// Lock that serializes the lookup and import of built-in images.
    importing: Mutex<()>,
}

impl TaskImages {
    /// Creates a resolver for the engine's images and for the built-in images of `store`.
    pub fn new(engine: Engine, store: ImageStore) -> Self {
        Self {
            engine,
            store,
            importing: Mutex::default(),
        }
    }

    /// Resolves an image reference. Fails with `NoSuchImage` if the image is neither built in nor present in the
    /// engine.
    pub async fn resolve(&self, reference: &str) -> Result<ResolvedImage, RuntimeError> {
        if let Some(config) = built_in::config(reference) {
            let name = self.import(reference, &config).await?;
            return Ok(ResolvedImage {
                name,
                image: Image {
                    id: None,
                    layers: Vec::new(),
                    config,
                },
            });
        }
        let found = self
            .engine
            .image(reference)
            .await?
            .ok_or_else(|| RuntimeError::NoSuchImage {
                image: reference.to_owned(),
                known: format!(
                    "not found on any node or in a reachable registry; load it with `docker save {reference} \
                 | meshctl image load`"
                ),
            })?;
        let id = image_id(found.id.as_ref())?;
        let image = Image {
            id: Some(id),
            layers: Vec::new(),
            config: read_config(found)?,
        };
        Ok(ResolvedImage {
            name: id.to_string(),
            image,
        })
    }

    /// Returns the host path of the gate binary. The gate is each container's first process, and waits for a signal
    /// before it executes the task's program. Creates the file if it is missing.
    pub fn gate(&self) -> Result<PathBuf, RuntimeError> {
        Ok(self.store.built_in_layer()?.join("bin/whoami"))
    }

    /// Imports a built-in image into the engine and returns the image ID. Skips the import if the engine already has a
    /// copy that was built from the current meshd binary.
    async fn import(&self, reference: &str, config: &ImageConfig) -> Result<String, RuntimeError> {
        let _importing = self.importing.lock().await;
        let from = self.store.clone();
        let layer = blocking(move || from.built_in_layer()).await?;
        let name = layer
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let earlier = self.engine.image(reference).await?;
        let earlier_id = earlier
            .as_ref()
            .and_then(|image| image.id.clone())
            .unwrap_or_default();
        if earlier
            .and_then(|image| image.config?.labels?.remove(LAYER))
            .as_ref()
            == Some(&name)
        {
            return Ok(earlier_id);
        }
        let (repository, tag) = reference.rsplit_once(':').unwrap_or((reference, "latest"));
        let mut changes = vec![
            format!("ENTRYPOINT {:?}", config.entrypoint),
            format!("LABEL {LAYER}={name}"),
        ];
        changes.extend(config.env.iter().map(|entry| format!("ENV {entry}")));
        let options = CreateImageOptions {
            from_src: Some("-".to_owned()),
            repo: Some(repository.to_owned()),
            tag: Some(tag.to_owned()),
            changes,
            ..Default::default()
        };
        let request = async |docker: Docker| {
            let layer = body_try_stream(body(archive(layer)));
            let mut progress = docker.create_image(Some(options), Some(layer), None);
            let mut id = String::new();
            while let Some(step) = progress.next().await {
                id = step?.status.unwrap_or(id);
            }
            Ok(id)
        };
        let id = self.engine.transfer(request).await?;
        if !earlier_id.is_empty() {
            self.remove_outdated(&earlier_id).await;
        }
        Ok(id)
    }

    /// Removes a built-in image that was built from an earlier meshd binary, unless a container uses the image.
    async fn remove_outdated(&self, id: &str) {
        let none = None::<RemoveImageOptions>;
        let removed = self
            .engine
            .call(async |docker| docker.remove_image(id, none, None).await)
            .await;
        if let Err(error) = removed {
            tracing::debug!(%error, "failed to remove an outdated built-in image");
        }
    }
}

/// Converts an archive into a stream for a request body.
pub fn body(archive: Receiver) -> impl Stream<Item = std::io::Result<bytes::Bytes>> + Send {
    stream::unfold(archive, async |mut archive| {
        archive.next().await.map(|part| (part, archive))
    })
}

/// Streams the directory `layer` as a tar archive.
fn archive(layer: PathBuf) -> Receiver {
    let (sender, receiver) = transfer::channel();
    tokio::task::spawn_blocking(move || {
        // Log a packing error instead of returning it. The image import still fails, because the receiver gets an error
        // if the sender is dropped before it marks the end of the stream.
        if let Err(error) = pack(&layer, sender) {
            tracing::warn!(%error, "failed to write the archive of the built-in image");
        }
    });
    receiver
}

fn pack(layer: &std::path::Path, sender: Sender) -> std::io::Result<()> {
    let mut archive = tar::Builder::new(sender);
    // Disable sparse tar entries, which the Docker Engine cannot read. The copy of the meshd binary in `layer` may be a
    // sparse file.
    archive.sparse(false);
    archive.append_dir_all(".", layer)?;
    archive.into_inner()?.finish()
}

/// Parses an image ID from the engine. Fails if the ID is missing or malformed.
pub fn image_id(text: Option<&String>) -> Result<Digest, RuntimeError> {
    let text = text.map_or("", String::as_str);
    text.parse().map_err(|_| RuntimeError::Invalid {
        field: "image id",
        reason: format!("{text:?}"),
    })
}

/// Converts the image configuration that the engine reports. Fails if the configuration is invalid.
fn read_config(image: ImageInspect) -> Result<ImageConfig, RuntimeError> {
    let described = serde_json::to_value(image.config.unwrap_or_default()).and_then(serde_json::from_value);
    let described = described.map_err(|error| RuntimeError::Invalid {
        field: "image",
        reason: format!("cannot parse the image configuration: {error}"),
    })?;
    Ok(config::read(described))
}

#[cfg(test)]
mod tests {
    use bollard::models::{HealthConfig, ImageConfig as EngineConfig};
    use mesh_model::spec::HealthTest;

    use super::*;

    #[test]
    fn engine_image_config_is_parsed() {
        let probe = vec!["CMD".to_owned(), "/ok".to_owned()];
        let config = EngineConfig {
            entrypoint: Some(vec!["/app".to_owned()]),
            volumes: Some(vec!["/data".to_owned()]),
            stop_signal: Some("SIGQUIT".to_owned()),
            healthcheck: Some(HealthConfig {
                test: Some(probe),
                retries: Some(2),
                ..HealthConfig::default()
            }),
            ..EngineConfig::default()
        };
        let read = read_config(ImageInspect {
            config: Some(config),
            ..ImageInspect::default()
        })
        .expect("read");
        assert_eq!(
            (read.entrypoint, read.volumes),
            (vec!["/app".to_owned()], vec!["/data".to_owned()])
        );
        assert_eq!((read.stop_signal, read.health.retries), (Some(3), Some(2)));
        assert_eq!(read.health.test, HealthTest::Exec(vec!["/ok".to_owned()]));
    }
}
