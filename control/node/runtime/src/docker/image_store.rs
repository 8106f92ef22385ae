//! Implements `Images` with the Docker Engine's image store, for this node's API and for transfers between nodes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use bollard::auth::DockerCredentials;
use bollard::models::{CreateImageInfo, ImageDeleteResponseItem, ImageInspect, ImageSummary};
use bollard::query_parameters::{
    CreateImageOptions, ImportImageOptions, ListContainersOptions, ListImagesOptions, RemoveImageOptions,
    TagImageOptions,
};
use bollard::{Docker, body_try_stream};
use futures_util::StreamExt;
use mesh_image::{Digest, ImageError, Store};
use mesh_login::registry_of;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::DockerConfig;
use super::engine::{Engine, is_engine_shortage};
use super::images::{body, image_id};
use crate::blocking::{blocking, finished};
use crate::error::{Origin, RuntimeError};
use crate::files::{random_id, remove_dir_all};
use crate::images::registries::{Login, PullStep, RegistryError, Steps, login_for};
use crate::images::transfer::{self, Receiver};
use crate::images::{Details, Images, Import, Loaded, Removal, Removed, Summary};

/// Maximum time between two progress messages of a pull.
const PULL_IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// The image store of a node's Docker Engine.
#[derive(Debug, Clone)]
pub struct DockerImages {
    engine: Engine,
    /// Staging directory in which received and imported images are validated.
    received: PathBuf,
}

impl DockerImages {
    /// Creates a handle for the images of the configured engine.
    pub fn new(config: &DockerConfig) -> Self {
        Self { engine: Engine::new(config), received: config.received() }
    }

    /// Loads an image into a temporary image store, and from there into the Docker Engine. `take` is a callback that
    /// adds the image to the temporary store. The store is removed even if the caller is cancelled.
    ///
    /// The temporary store is needed for two reasons. First, the engine would load every image in an archive, instead
    /// of only the requested image. Second, the store supports more Dockerfile instructions in `image import` than the
    /// engine does.
    async fn stage_and_load(
        &self,
        take: impl FnOnce(&Store) -> Result<Loaded, ImageError> + Send + 'static,
    ) -> Result<Loaded, RuntimeError> {
        let images = self.clone();
        finished(tokio::spawn(async move { images.stage_and_load_inner(take).await })).await
    }

    async fn stage_and_load_inner(
        &self,
        take: impl FnOnce(&Store) -> Result<Loaded, ImageError> + Send + 'static,
    ) -> Result<Loaded, RuntimeError> {
        let dir = self.received.join(random_id()?);
        let path = dir.clone();
        let taken = async {
            let (store, loaded) = blocking(move || {
                let store = Store::open(&path)?;
                let loaded = take(&store)?;
                Ok((store, loaded))
            })
            .await?;
            self.load_into_engine(store, &loaded).await?;
            Ok(loaded)
        };
        let taken = taken.await;
        blocking(move || remove_dir_all(&dir)).await?;
        taken
    }

    /// Loads an image from `store` into the engine, omitting the layers that the engine already has.
    async fn load_into_engine(&self, store: Store, image: &Loaded) -> Result<(), RuntimeError> {
        let known = self.common_layers(&store.inspect(&image.id.to_string())?.document).await?;
        // First try to load an image archive that omits the layers that the Docker Engine already has. If that fails,
        // load the full archive, because some of Docker's storage backends need every layer.
        if !known.is_empty() && self.load(send(store.clone(), image, known)).await.is_ok() {
            return Ok(());
        }
        self.load(send(store, image, BTreeSet::new())).await.map(drop)
    }

    /// Returns which of an image's layers are already present in the Docker Engine. `document` is the image's
    /// configuration, which lists the layers in order. The result is the longest prefix of that list that matches the
    /// first layers of an image in the engine.
    async fn common_layers(&self, document: &Value) -> Result<BTreeSet<Digest>, RuntimeError> {
        let layers = document["rootfs"]["diff_ids"].as_array().cloned().unwrap_or_default();
        let layers: Vec<&str> = layers.iter().filter_map(Value::as_str).collect();
        let mut common = 0;
        for other in self.list().await? {
            if common == layers.len() {
                break;
            }
            // Skip an image that has been removed since it was listed.
            let Some(other) = self.engine.image(&other.id.to_string()).await? else { continue };
            let theirs = other.root_fs.and_then(|root| root.layers).unwrap_or_default();
            common = common.max(layers.iter().zip(&theirs).take_while(|(a, b)| *a == b).count());
        }
        Ok(layers[..common].iter().filter_map(|layer| layer.parse().ok()).collect())
    }

    async fn find(&self, name: &str) -> Result<ImageInspect, RuntimeError> {
        let missing = || ImageError::NoSuchImage { name: name.to_owned() };
        Ok(self.engine.image(name).await?.ok_or_else(missing)?)
    }
}

fn without_placeholders(references: Vec<String>) -> Vec<String> {
    references.into_iter().filter(|reference| !reference.contains("<none>")).collect()
}

fn bytes(size: Option<i64>) -> u64 {
    size.and_then(|size| u64::try_from(size).ok()).unwrap_or(0)
}

fn summary(image: ImageSummary) -> Result<Summary, RuntimeError> {
    let created = jiff::Timestamp::from_second(image.created).unwrap_or_default();
    Ok(Summary {
        id: image_id(Some(&image.id))?,
        references: without_placeholders(image.repo_tags),
        digests: without_placeholders(image.repo_digests),
        created: created.to_string(),
        size: bytes(Some(image.size)),
        layers: Vec::new(),
        labels: image.labels.into_iter().collect(),
    })
}

fn details(image: ImageInspect) -> Result<Details, RuntimeError> {
    let layers = image.root_fs.and_then(|root| root.layers).unwrap_or_default();
    let config = image.config.unwrap_or_default();
    let created = image.created.unwrap_or_default();
    Ok(Details {
        document: json!({
            "architecture": image.architecture,
            "author": image.author,
            "config": config,
            "created": created,
            "history": [{"comment": image.comment}],
            "os": image.os,
            "rootfs": {"type": "layers", "diff_ids": layers},
        }),
        summary: Summary {
            id: image_id(image.id.as_ref())?,
            references: without_placeholders(image.repo_tags.unwrap_or_default()),
            digests: without_placeholders(image.repo_digests.unwrap_or_default()),
            created,
            size: bytes(image.size),
            layers: Vec::new(),
            labels: config.labels.unwrap_or_default().into_iter().collect(),
        },
    })
}

fn removed(items: Vec<ImageDeleteResponseItem>) -> Removed {
    let removals = items.into_iter().filter_map(|item| match item {
        ImageDeleteResponseItem { untagged: Some(reference), .. } => Some(Removal::Untagged(reference)),
        // A `deleted` entry in the engine's response holds the digest of either an image or a layer.
        ImageDeleteResponseItem { deleted, .. } => deleted?.parse().ok().map(Removal::Deleted),
    });
    Removed { removals: removals.collect(), reclaimed: 0 }
}

#[async_trait]
impl Images for DockerImages {
    async fn list(&self) -> Result<Vec<Summary>, RuntimeError> {
        let none = None::<ListImagesOptions>;
        let listed = self.engine.call(async |docker| docker.list_images(none).await).await?;
        listed.into_iter().map(summary).collect()
    }

    async fn directory(&self) -> Result<PathBuf, RuntimeError> {
        Ok(self.engine.settings().await?.root_dir)
    }

    async fn inspect(&self, name: &str) -> Result<Details, RuntimeError> {
        details(self.find(name).await?)
    }

    async fn load(&self, archive: Receiver) -> Result<Vec<Loaded>, RuntimeError> {
        let request = async |docker: Docker| {
            let archive = body_try_stream(body(archive));
            let mut progress = docker.import_image(ImportImageOptions::default(), archive, None);
            let mut output = String::new();
            while let Some(step) = progress.next().await {
                output.push_str(&step?.stream.unwrap_or_default());
            }
            Ok(output)
        };
        let output = self.engine.transfer(request).await?;
        let mut loaded: Vec<Loaded> = Vec::new();
        for line in output.lines() {
            let reference = line.strip_prefix("Loaded image: ");
            let Some(name) = reference.or_else(|| line.strip_prefix("Loaded image ID: ")) else { continue };
            let id = image_id(self.find(name).await?.id.as_ref())?;
            let references = reference.map(str::to_owned);
            match loaded.iter_mut().find(|image| image.id == id) {
                Some(image) => image.references.extend(references),
                None => loaded.push(Loaded { id, references: references.into_iter().collect() }),
            }
        }
        Ok(loaded)
    }

    async fn receive(&self, archive: Receiver, wanted: &str) -> Result<Loaded, RuntimeError> {
        let wanted = wanted.to_owned();
        self.stage_and_load(move |store| store.receive(archive, &wanted)).await
    }

    async fn import(&self, root: Receiver, import: Import) -> Result<Loaded, RuntimeError> {
        let Import { reference, changes, message } = import;
        self.stage_and_load(move |store| store.import(root, reference.as_deref(), &changes, &message)).await
    }

    async fn save(&self, names: Vec<String>) -> Result<Receiver, RuntimeError> {
        let mut chosen = Vec::new();
        for name in names {
            let found = self.find(&name).await?;
            let id = found.id.unwrap_or_default();
            match name.split_once('@') {
                // Export the image by its ID, because the Docker Engine does not accept a reference of the form
                // `NAME@IMAGE_ID`. The exported archive then does not contain the image's name.
                Some((_, digest)) if digest == id => chosen.push(id),
                // The image was requested as `NAME@DIGEST`. Return `NoSuchImage`, so that the requesting node pulls the
                // image from the registry. That node could not verify the digest of an exported image, because Docker's
                // archive omits the registry manifest.
                Some(_) => return Err(ImageError::NoSuchImage { name }.into()),
                None => chosen.push(name),
            }
        }
        let (sender, receiver) = transfer::channel();
        let engine = self.engine.clone();
        tokio::spawn(async move {
            let request = async |docker: Docker| {
                let chosen: Vec<_> = chosen.iter().map(String::as_str).collect();
                let mut archive = std::pin::pin!(docker.export_images(&chosen));
                while let Some(part) = archive.next().await {
                    if !sender.send(part?).await {
                        return Ok(());
                    }
                }
                sender.end().await;
                Ok(())
            };
            // Log an export error instead of returning it. The reader of the archive still gets an error, because the
            // sender is dropped before it marks the end of the stream.
            if let Err(error) = engine.transfer(request).await {
                tracing::warn!(%error, "image export was interrupted");
            }
        });
        Ok(receiver)
    }

    async fn tag(&self, name: &str, reference: &str) -> Result<(), RuntimeError> {
        let reference = mesh_core::image::normalize(reference).map_err(ImageError::from)?;
        let (repo, tag) = reference.rsplit_once(':').unwrap_or((&reference, "latest"));
        let options = TagImageOptions { repo: Some(repo.to_owned()), tag: Some(tag.to_owned()) };
        self.engine.call(async |docker| docker.tag_image(name, Some(options)).await).await
    }

    async fn remove(&self, name: &str, force: bool) -> Result<Removed, RuntimeError> {
        let options = RemoveImageOptions { force, ..Default::default() };
        let gone =
            self.engine.call(async |docker| docker.remove_image(name, Some(options), None).await).await;
        Ok(removed(gone?))
    }

    async fn prune(&self, all: bool, selected: BTreeSet<Digest>) -> Result<Removed, RuntimeError> {
        let options = ListImagesOptions { shared_size: true, ..Default::default() };
        let listed = self.engine.call(async |docker| docker.list_images(Some(options)).await).await?;
        let is_wanted =
            |image: &ImageSummary| all || without_placeholders(image.repo_tags.clone()).is_empty();
        let is_selected =
            |image: &ImageSummary| image.id.parse().is_ok_and(|id: Digest| selected.contains(&id));
        // The engine's prune request cannot be limited to a list of images.
        self.remove_unused(listed.into_iter().filter(is_wanted).filter(is_selected).collect()).await
    }

    async fn pull(&self, reference: &str, login: Option<Login>, steps: Steps) -> Result<(), RuntimeError> {
        let login = login_for(reference, login).await?.map(credentials);
        let pulled = self.pull_from_registry(reference, login.clone(), &steps).await;
        let pulled = match (pulled, reference.split_once('@')) {
            // The pull of `NAME@DIGEST` failed, so retry with just `NAME`. The digest may be an image ID, which
            // registries cannot look up. The caller verifies the image before running it.
            (Err(error), Some((name, _))) if error.origin() != Origin::Node => {
                self.pull_from_registry(name, login, &steps).await
            }
            (pulled, _) => pulled,
        };
        pulled.map_err(|error| into_registry_error(reference, error))
    }
}

impl DockerImages {
    /// Removes the given images, except those that a container uses.
    async fn remove_unused(&self, images: Vec<ImageSummary>) -> Result<Removed, RuntimeError> {
        let options = ListContainersOptions { all: true, ..Default::default() };
        let containers = self.engine.call(async |docker| docker.list_containers(Some(options)).await).await?;
        let used: BTreeSet<_> = containers.into_iter().filter_map(|container| container.image_id).collect();
        let mut all = Removed::default();
        for image in images.into_iter().filter(|image| !used.contains(&image.id)) {
            let tags = without_placeholders(image.repo_tags);
            let names = if tags.is_empty() { vec![image.id] } else { tags };
            let mut size = bytes(Some(image.size - image.shared_size.max(0)));
            for name in names {
                match self.remove(&name, false).await {
                    Ok(removed) => all.removals.extend(removed.removals),
                    // The image was not removed by this call, so it frees no space. Either a container has started to
                    // use the image (409), or another client has removed it (404).
                    Err(RuntimeError::Engine { status: 404 | 409, .. }) => size = 0,
                    Err(error) => return Err(error),
                }
            }
            all.reclaimed += size;
        }
        Ok(all)
    }

    async fn pull_from_registry(
        &self,
        reference: &str,
        login: Option<DockerCredentials>,
        steps: &Steps,
    ) -> Result<(), RuntimeError> {
        let options = CreateImageOptions { from_image: Some(reference.to_owned()), ..Default::default() };
        let request = async |docker: Docker| {
            let mut progress = docker.create_image(Some(options), None, login);
            while let Some(step) =
                timeout(PULL_IDLE_TIMEOUT, progress.next()).await.map_err(|_| idle_timeout_error())?
            {
                // Report the pull's progress. Ignore a send error, which only means that the progress receiver was
                // dropped.
                let _ = steps.send(pull_step(step?));
            }
            Ok(())
        };
        self.engine.call(request).await
    }
}

/// Converts an engine error from a pull into a registry error, unless the engine is unavailable or out of resources.
fn into_registry_error(reference: &str, error: RuntimeError) -> RuntimeError {
    match error {
        RuntimeError::Engine { status, reason, origin } if !is_engine_shortage(status, &reason) => {
            match origin {
                Origin::Node => {
                    let registry = registry_of(reference).to_owned();
                    match refusal_status(&reason) {
                        Some(status) => RegistryError::Refused { registry, status, reason }.into(),
                        None => RegistryError::Unreachable { registry, reason }.into(),
                    }
                }
                Origin::Spec | Origin::Task => RegistryError::Engine { reason }.into(),
            }
        }
        other => other,
    }
}

/// Returns the HTTP status for a temporary registry failure, based on the Docker Engine's error message `reason`. The
/// status is 429 for a rate limit and 503 for a server error. Returns `None` for other errors.
fn refusal_status(reason: &str) -> Option<u16> {
    let has = |words: &str| reason.to_lowercase().contains(words);
    has("toomanyrequests").then_some(429).or_else(|| has("unexpected http status: 5").then_some(503))
}

/// Converts a login into the engine's credentials type.
fn credentials(login: Login) -> DockerCredentials {
    DockerCredentials {
        username: Some(login.username),
        password: Some(login.password),
        serveraddress: Some(login.registry),
        identitytoken: Some(login.identity_token).filter(|token| !token.is_empty()),
        registrytoken: Some(login.registry_token).filter(|token| !token.is_empty()),
        ..DockerCredentials::default()
    }
}

fn pull_step(step: CreateImageInfo) -> PullStep {
    let detail = step.progress_detail.unwrap_or_default();
    PullStep {
        id: step.id.unwrap_or_default(),
        status: step.status.unwrap_or_default(),
        current: bytes(detail.current),
        total: bytes(detail.total),
    }
}

fn idle_timeout_error() -> bollard::errors::Error {
    let error = format!("the pull made no progress for {} s: i/o timeout", PULL_IDLE_TIMEOUT.as_secs());
    bollard::errors::Error::DockerStreamError { error }
}

/// Streams a tar archive of `image` from `store`. The archive omits the layers in `known`.
fn send(store: Store, image: &Loaded, known: BTreeSet<Digest>) -> Receiver {
    let (mut sender, receiver) = transfer::channel();
    let names =
        if image.references.is_empty() { vec![image.id.to_string()] } else { image.references.clone() };
    tokio::task::spawn_blocking(move || {
        let saved = store
            .save_without(known, &names, &mut sender)
            .map_err(RuntimeError::from)
            .and_then(|()| sender.finish().map_err(RuntimeError::io("send", "the archive")));
        // If writing the archive failed, logging the error is enough. The archive stream also ends with an error, which
        // makes the Docker Engine's image load fail.
        if let Err(error) = saved {
            tracing::warn!(%error, "failed to send an image to the Docker Engine");
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[tokio::test]
    async fn cancelled_load_removes_staging_directory() {
        let dir = tempfile::tempdir().unwrap();
        let config = DockerConfig {
            socket: dir.path().join("no engine"),
            run_dir: PathBuf::new(),
            shared_dir: PathBuf::new(),
            data_dir: dir.path().to_owned(),
            cgroup_parent: None,
            volume_prefix: String::new(),
            api_socket: PathBuf::new(),
            exe: PathBuf::new(),
        };
        let (images, received) = (DockerImages::new(&config), config.received());
        let (sender, mut archive) = transfer::channel();
        let (begins, begun) = tokio::sync::oneshot::channel();
        let take = images.stage_and_load(move |_| {
            begins.send(()).unwrap();
            let source = archive.read_to_end(&mut Vec::new()).unwrap_err();
            Err(ImageError::Transfer { doing: "read", source })
        });
        tokio::select! {
            _ = take => panic!("the load finished before the archive ended"),
            begun = begun => begun.unwrap(),
        }
        assert_eq!(received.read_dir().unwrap().count(), 1);
        drop(sender);
        let gone = async {
            while received.read_dir().unwrap().count() > 0 {
                tokio::task::yield_now().await;
            }
        };
        timeout(Duration::from_secs(10), gone).await.expect("the staging directory is removed");
    }
}
