//! Implements `Images` with the Docker Engine's image store, for this node's API and for transfers between nodes.

use std::collections::BTreeSet;
use std::path::PathBuf;

use async_trait::async_trait;
use bollard::models::{ImageDeleteResponseItem, ImageInspect, ImageSummary};
use bollard::query_parameters::{
    ExportImagesOptions, ImportImageOptions, ListContainersOptions, ListImagesOptions, RemoveImageOptions,
    TagImageOptions,
};
use bollard::{Docker, body_try_stream};
use futures_util::StreamExt;
use mesh_image::{Digest, ImageError, Store, manifest_entries};
use serde_json::Value;

use super::engine::Engine;
use super::image_records::ImageRecord;
use super::image_summary::{bytes, details, summary, tags};
use super::images::{body, image_id};
use super::{DockerConfig, image_pull};
use crate::blocking::{blocking, finished};
use crate::error::RuntimeError;
use crate::files::{random_id, remove_dir_all};
use crate::images::registries::{Login, Steps, with_logins};
use crate::images::transfer::{self, Receiver};
use crate::images::{Details, Images, Import, Loaded, Removal, Removed, Summary};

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
        Self {
            engine: Engine::new(config),
            received: config.received(),
        }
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
        finished(tokio::spawn(
            async move { images.stage_and_load_inner(take).await },
        ))
        .await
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

    /// Loads an image from `store` into the engine, and records the digests that the engine does not keep.
    async fn load_into_engine(&self, store: Store, image: &Loaded) -> Result<(), RuntimeError> {
        let name = image.references.iter().find(|name| name.contains('@')).cloned();
        let manifests = store.manifests(name.as_deref().unwrap_or_default())?;
        let loaded = self.load_missing_layers(store, image).await?;
        let unknown = || ImageError::NoSuchImage {
            name: image.id.to_string(),
        };
        let record = ImageRecord {
            engine_id: loaded.first().ok_or_else(unknown)?.id,
            id: image.id,
            name: name.filter(|_| !manifests.is_empty()),
            manifests,
        };
        self.engine.records.add(record).await
    }

    /// Loads an image from `store` into the engine, omitting the layers that the engine already has.
    async fn load_missing_layers(&self, store: Store, image: &Loaded) -> Result<Vec<Loaded>, RuntimeError> {
        // The containerd image store needs every layer, and so do some storage drivers of the classic store.
        if !self.engine.settings().await?.has_containerd_store {
            let known = self
                .common_layers(&store.inspect(&image.id.to_string())?.document)
                .await?;
            if !known.is_empty()
                && let Ok(loaded) = self.load(send(store.clone(), image, known)).await
            {
                return Ok(loaded);
            }
        }
        self.load(send(store, image, BTreeSet::new())).await
    }

    /// Returns which of an image's layers are already present in the Docker Engine. `document` is the image's
    /// configuration, which lists the layers in order. The result is the longest prefix of that list that matches the
    /// first layers of an image in the engine.
    async fn common_layers(&self, document: &Value) -> Result<BTreeSet<Digest>, RuntimeError> {
        let layers = document["rootfs"]["diff_ids"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let layers: Vec<&str> = layers.iter().filter_map(Value::as_str).collect();
        let mut common = 0;
        for other in self.list().await? {
            if common == layers.len() {
                break;
            }
            // Skip an image that has been removed since it was listed.
            let Some(other) = self.engine.image(&other.id.to_string()).await? else {
                continue;
            };
            let theirs = other.root_fs.and_then(|root| root.layers).unwrap_or_default();
            common = common.max(layers.iter().zip(&theirs).take_while(|(a, b)| *a == b).count());
        }
        Ok(layers[..common]
            .iter()
            .filter_map(|layer| layer.parse().ok())
            .collect())
    }

    async fn find(&self, name: &str) -> Result<ImageInspect, RuntimeError> {
        let missing = || ImageError::NoSuchImage {
            name: name.to_owned(),
        };
        Ok(self.engine.image(name).await?.ok_or_else(missing)?)
    }

    /// Returns the engine's ID if `name` is or has a digest, which the engine may not know. Returns a tag as it is.
    async fn engine_name(&self, name: &str) -> Result<String, RuntimeError> {
        if !name.contains("sha256:") {
            return Ok(name.to_owned());
        }
        Ok(self.find(name).await?.id.unwrap_or_default())
    }

    /// Returns the manifests that the engine's archive of `name` lacks, and that a receiver needs to verify its digest.
    async fn missing_manifests(&self, name: &str, engine_name: &str) -> Result<Vec<String>, RuntimeError> {
        let digest = name
            .split_once('@')
            .map(|(_, digest)| digest)
            .filter(|digest| *digest != engine_name);
        let Some(Ok(digest)) = digest.map(str::parse) else {
            return Ok(Vec::new());
        };
        if let Some(record) = self.engine.records.get(digest).await? {
            return Ok(record.manifests);
        }
        let record = |login| image_pull::record_manifests(&self.engine, name, login);
        with_logins(name, None, record).await.map_err(|error| {
            tracing::info!(image = name, %error, "cannot send an image, because its manifests are unavailable");
            ImageError::NoSuchImage { name: name.to_owned() }.into()
        })
    }

    async fn list_in_engine(&self, options: ListImagesOptions) -> Result<Vec<ImageSummary>, RuntimeError> {
        self.engine
            .call(async |docker| docker.list_images(Some(options)).await)
            .await
    }

    /// Removes the records of the images that the engine no longer has.
    async fn remove_stale_records(&self) -> Result<(), RuntimeError> {
        // Read the records first, so that a record that is added in the meantime does not seem stale.
        let records = self.engine.records.all().await?;
        let images = self
            .list_in_engine(ListImagesOptions {
                all: true,
                ..Default::default()
            })
            .await?;
        let ids: BTreeSet<Digest> = images.iter().filter_map(|image| image.id.parse().ok()).collect();
        for (digest, _) in records
            .iter()
            .filter(|(_, record)| !ids.contains(&record.engine_id))
        {
            self.engine.records.remove(*digest).await?;
        }
        Ok(())
    }
}

fn removed(items: Vec<ImageDeleteResponseItem>) -> Removed {
    let removals = items.into_iter().filter_map(|item| match item {
        ImageDeleteResponseItem {
            untagged: Some(reference),
            ..
        } => Some(Removal::Untagged(reference)),
        // A `deleted` entry in the engine's response holds the digest of either an image or a layer.
        ImageDeleteResponseItem { deleted, .. } => deleted?.parse().ok().map(Removal::Deleted),
    });
    Removed {
        removals: removals.collect(),
        reclaimed: 0,
    }
}

#[async_trait]
impl Images for DockerImages {
    async fn list(&self) -> Result<Vec<Summary>, RuntimeError> {
        let listed = self.list_in_engine(ListImagesOptions::default()).await?;
        let records = self.engine.records.all().await?;
        listed.into_iter().map(|image| summary(image, &records)).collect()
    }

    async fn directory(&self) -> Result<PathBuf, RuntimeError> {
        Ok(self.engine.settings().await?.root_dir)
    }

    async fn inspect(&self, name: &str) -> Result<Details, RuntimeError> {
        details(self.find(name).await?, &self.engine.records.all().await?)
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
            // The containerd image store reports success for an image that it cannot run.
            if line.starts_with("Error unpacking image") {
                return Err(ImageError::Archive {
                    reason: line.to_owned(),
                }
                .into());
            }
            let reference = line.strip_prefix("Loaded image: ");
            let Some(name) = reference.or_else(|| line.strip_prefix("Loaded image ID: ")) else {
                continue;
            };
            let id = image_id(self.find(name).await?.id.as_ref())?;
            let references = reference.map(str::to_owned);
            match loaded.iter_mut().find(|image| image.id == id) {
                Some(image) => image.references.extend(references),
                None => loaded.push(Loaded {
                    id,
                    references: references.into_iter().collect(),
                }),
            }
        }
        Ok(loaded)
    }

    async fn receive(&self, archive: Receiver, wanted: &str) -> Result<Loaded, RuntimeError> {
        let wanted = wanted.to_owned();
        self.stage_and_load(move |store| store.receive(archive, &wanted))
            .await
    }

    async fn receive_onto(
        &self,
        base: &str,
        archive: Receiver,
        wanted: &str,
    ) -> Result<Loaded, RuntimeError> {
        let base = self.save(vec![base.to_owned()]).await?;
        let wanted = wanted.to_owned();
        self.stage_and_load(move |store| store.load(base).and_then(|_| store.receive(archive, &wanted)))
            .await
    }

    async fn import(&self, root: Receiver, import: Import) -> Result<Loaded, RuntimeError> {
        let Import {
            reference,
            changes,
            message,
        } = import;
        self.stage_and_load(move |store| store.import(root, reference.as_deref(), &changes, &message))
            .await
    }

    async fn save(&self, names: Vec<String>) -> Result<Receiver, RuntimeError> {
        let mut chosen = Vec::new();
        let mut manifests = Vec::new();
        for name in names {
            self.find(&name).await?;
            let engine_name = self.engine_name(&name).await?;
            manifests.extend(self.missing_manifests(&name, &engine_name).await?);
            chosen.push(engine_name);
        }
        let proof = manifest_entries(&manifests)?;
        let (sender, receiver) = transfer::channel();
        let engine = self.engine.clone();
        tokio::spawn(async move {
            if !proof.is_empty() && !sender.send(proof.into()).await {
                return;
            }
            let request = async |docker: Docker| {
                let chosen: Vec<_> = chosen.iter().map(String::as_str).collect();
                let mut archive = std::pin::pin!(docker.export_images(&chosen, None::<ExportImagesOptions>));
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
        let reference = mesh_model::image::normalize(reference).map_err(ImageError::from)?;
        let (repo, tag) = reference.rsplit_once(':').unwrap_or((&reference, "latest"));
        let options = TagImageOptions {
            repo: Some(repo.to_owned()),
            tag: Some(tag.to_owned()),
        };
        let name = self.engine_name(name).await?;
        self.engine
            .call(async |docker| docker.tag_image(&name, Some(options)).await)
            .await
    }

    async fn remove(&self, name: &str, force: bool) -> Result<Removed, RuntimeError> {
        let removed = self
            .remove_in_engine(&self.engine_name(name).await?, force)
            .await?;
        self.remove_stale_records().await?;
        Ok(removed)
    }

    async fn prune(&self, all: bool, selected: BTreeSet<Digest>) -> Result<Removed, RuntimeError> {
        let mut listed = self
            .list_in_engine(ListImagesOptions {
                shared_size: true,
                ..Default::default()
            })
            .await?;
        let records = self.engine.records.all().await?;
        let is_wanted = |image: Summary| selected.contains(&image.id) && (all || image.references.is_empty());
        listed.retain(|image| summary(image.clone(), &records).is_ok_and(is_wanted));
        // The engine's prune request cannot be limited to a list of images.
        let removed = self.remove_unused(listed).await?;
        self.remove_stale_records().await?;
        Ok(removed)
    }

    async fn pull(&self, reference: &str, login: Option<Login>, steps: Steps) -> Result<(), RuntimeError> {
        with_logins(reference, login, |login| {
            image_pull::pull(&self.engine, reference, login, &steps)
        })
        .await
    }
}

impl DockerImages {
    async fn remove_in_engine(&self, name: &str, force: bool) -> Result<Removed, RuntimeError> {
        let options = RemoveImageOptions {
            force,
            ..Default::default()
        };
        let gone = self
            .engine
            .call(async |docker| docker.remove_image(name, Some(options), None).await)
            .await;
        Ok(removed(gone?))
    }

    /// Removes the given images, except those that a container uses.
    async fn remove_unused(&self, images: Vec<ImageSummary>) -> Result<Removed, RuntimeError> {
        let options = ListContainersOptions {
            all: true,
            ..Default::default()
        };
        let containers = self
            .engine
            .call(async |docker| docker.list_containers(Some(options)).await)
            .await?;
        let used: BTreeSet<_> = containers
            .into_iter()
            .filter_map(|container| container.image_id)
            .collect();
        let mut all = Removed::default();
        for image in images.into_iter().filter(|image| !used.contains(&image.id)) {
            let tags = tags(image.repo_tags);
            let names = if tags.is_empty() { vec![image.id] } else { tags };
            let mut size = bytes(Some(image.size - image.shared_size.max(0)));
            for name in names {
                match self.remove_in_engine(&name, false).await {
                    Ok(removed) => all.removals.extend(removed.removals),
                    // The image was not removed by this call, so it frees no space. Either a container has started to
                    // use the image (409), or another client has removed it (404).
                    Err(RuntimeError::Engine {
                        status: 404 | 409, ..
                    }) => size = 0,
                    Err(error) => return Err(error),
                }
            }
            all.reclaimed += size;
        }
        Ok(all)
    }
}

/// Streams a tar archive of `image` from `store`. The archive omits the layers in `known`.
fn send(store: Store, image: &Loaded, known: BTreeSet<Digest>) -> Receiver {
    let (mut sender, receiver) = transfer::channel();
    let names = if image.references.is_empty() {
        vec![image.id.to_string()]
    } else {
        image.references.clone()
    };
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
    use std::time::Duration;

    use tokio::time::timeout;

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
            Err(ImageError::Transfer {
                doing: "read",
                source,
            })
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
        timeout(Duration::from_secs(10), gone)
            .await
            .expect("the staging directory is removed");
    }
}
