//! The image of a task: one that the engine has, or a built-in one, which it gets from this very binary.

use std::path::PathBuf;

use bollard::models::ImageInspect;
use bollard::query_parameters::{CreateImageOptions, RemoveImageOptions};
use bollard::{Docker, body_try_stream};
use futures_util::{Stream, StreamExt, stream};
use mesh_image::Digest;
use tokio::sync::Mutex;

use super::engine::Engine;
use crate::blocking::blocking;
use crate::error::RuntimeError;
use crate::images::transfer::{self, Receiver, Sender};
use crate::native::image::{Image, ImageConfig, ImageStore, built_in, config};
use crate::task::TaskLaunch;

/// Label of a built-in image: the layer that it was made from.
const LABEL_LAYER: &str = "mesh.layer";

/// What the container of a task is made from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedImage {
    /// What the engine calls it: its id, which no other image will have.
    pub name: String,
    /// Its configuration.
    pub image: Image,
}

impl ResolvedImage {
    /// Program and arguments of a task.
    pub fn command_line(&self, launch: &TaskLaunch) -> Vec<String> {
        self.image.config.command_line(&launch.command, &launch.args)
    }
}

/// Finds the images of tasks.
#[derive(Debug)]
pub struct TaskImages {
    engine: Engine,
    /// The built-in images.
    store: ImageStore,
    /// Held while a built-in image is looked for or made.
    importing: Mutex<()>,
}

impl TaskImages {
    /// Those of the engine, and those that are made of the binary of `store`.
    pub fn new(engine: Engine, store: ImageStore) -> Self {
        Self { engine, store, importing: Mutex::default() }
    }

    /// Gives the image that a reference names.
    pub async fn resolve(&self, reference: &str) -> Result<ResolvedImage, RuntimeError> {
        if let Some(config) = built_in::config(reference) {
            let name = self.import(reference, &config).await?;
            return Ok(ResolvedImage { name, image: Image { id: None, layers: Vec::new(), config } });
        }
        let found = self.engine.image(reference).await?.ok_or_else(|| RuntimeError::NoSuchImage {
            image: reference.to_owned(),
            known: format!(
                "it is in no registry that answers, and on no node: `docker save {reference} | meshctl image load`"
            ),
        })?;
        let id = image_id(found.id.as_ref())?;
        let image = Image { id: Some(id), layers: Vec::new(), config: read_config(found)? };
        Ok(ResolvedImage { name: id.to_string(), image })
    }

    /// The file of the gate.
    pub fn gate(&self) -> Result<PathBuf, RuntimeError> {
        Ok(self.store.built_in_layer()?.join("bin/whoami"))
    }

    /// Makes a built-in image of this very binary, unless the engine has it; returns its id.
    async fn import(&self, reference: &str, config: &ImageConfig) -> Result<String, RuntimeError> {
        let _importing = self.importing.lock().await;
        let from = self.store.clone();
        let layer = blocking(move || from.built_in_layer()).await?;
        let name = layer.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let earlier = self.engine.image(reference).await?;
        let earlier_id = earlier.as_ref().and_then(|image| image.id.clone()).unwrap_or_default();
        if earlier.and_then(|image| image.config?.labels?.remove(LABEL_LAYER)).as_ref() == Some(&name) {
            return Ok(earlier_id);
        }
        let (repository, tag) = reference.rsplit_once(':').unwrap_or((reference, "latest"));
        let mut changes =
            vec![format!("ENTRYPOINT {:?}", config.entrypoint), format!("LABEL {LABEL_LAYER}={name}")];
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
            self.forget(&earlier_id).await;
        }
        Ok(id)
    }

    /// Removes what an earlier binary was made into, unless a task uses it.
    async fn forget(&self, id: &str) {
        let none = None::<RemoveImageOptions>;
        let removed = self.engine.ask(async |docker| docker.remove_image(id, none, None).await).await;
        if let Err(error) = removed {
            tracing::debug!(%error, "an earlier built-in image stays");
        }
    }
}

/// An archive as the body of a request.
pub fn body(archive: Receiver) -> impl Stream<Item = std::io::Result<bytes::Bytes>> + Send {
    stream::unfold(archive, async |mut archive| archive.next().await.map(|part| (part, archive)))
}

/// The layer as a tar archive, made while it is read.
fn archive(layer: PathBuf) -> Receiver {
    let (sender, receiver) = transfer::channel();
    tokio::task::spawn_blocking(move || {
        // An archive without its end is refused by the engine, which says so.
        if let Err(error) = pack(&layer, sender) {
            tracing::warn!(%error, "the built-in image was not written whole");
        }
    });
    receiver
}

fn pack(layer: &std::path::Path, sender: Sender) -> std::io::Result<()> {
    let mut archive = tar::Builder::new(sender);
    // The engine reads no sparse files, which a copy of a program may be.
    archive.sparse(false);
    archive.append_dir_all(".", layer)?;
    archive.into_inner()?.finish()
}

/// The id of an image as the engine tells it.
pub fn image_id(text: Option<&String>) -> Result<Digest, RuntimeError> {
    let text = text.map_or("", String::as_str);
    text.parse().map_err(|_| RuntimeError::Invalid { field: "image id", reason: format!("{text:?}") })
}

/// The configuration of an image as the engine tells it.
fn read_config(image: ImageInspect) -> Result<ImageConfig, RuntimeError> {
    let described = serde_json::to_value(image.config.unwrap_or_default()).and_then(serde_json::from_value);
    let described = described.map_err(|error| RuntimeError::Invalid {
        field: "image",
        reason: format!("its configuration cannot be read: {error}"),
    })?;
    config::read(described)
}

#[cfg(test)]
mod tests {
    use bollard::models::{HealthConfig, ImageConfig as EngineConfig};
    use mesh_core::spec::HealthTest;

    use super::*;

    #[test]
    fn the_engines_words_for_an_image_are_understood() {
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
        let read =
            read_config(ImageInspect { config: Some(config), ..ImageInspect::default() }).expect("read");
        assert_eq!((read.entrypoint, read.volumes), (vec!["/app".to_owned()], vec!["/data".to_owned()]));
        assert_eq!((read.stop_signal, read.health.retries), (Some(3), Some(2)));
        assert_eq!(read.health.test, HealthTest::Exec(vec!["/ok".to_owned()]));
    }
}
