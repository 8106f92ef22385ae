//! Pulls images from registries. Layers are downloaded concurrently, and layers that the node already has are skipped.

use std::fs::File;
use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use mesh_image::registry::{Registry, RegistryError};
use mesh_image::{Descriptor, PulledImage};
use tokio::time::timeout;

use super::images::NativeImages;
use crate::error::RuntimeError;
use crate::images::Images;
use crate::images::registries::{self, Login, PullStep, Steps};
use crate::images::transfer::{self, ForwardError, PART_TIMEOUT};

/// Maximum number of concurrent layer downloads per image pull. Docker's default limit is also 3.
const CONCURRENT_DOWNLOADS: usize = 3;
/// Slowest tolerated download rate, in bytes per second. A layer's download timeout is its size divided by this rate,
/// plus `LAYER_BASE_TIMEOUT`.
const BYTES_PER_SECOND_MIN: u64 = 10 << 10;
/// The part of a layer's download timeout that does not depend on its size.
const LAYER_BASE_TIMEOUT: Duration = Duration::from_mins(1);
/// Number of downloaded bytes between two progress updates of a layer.
const PROGRESS_STEP_BYTES: u64 = 1 << 20;

/// Pulls an image, even if the node already has one with this name. Reports progress to `steps`.
pub async fn pull(
    images: &NativeImages,
    reference: &str,
    login: Option<Login>,
    steps: &Steps,
) -> Result<(), RuntimeError> {
    let registry = registries::open(reference, login).await?;
    let name = registry.name();
    let tag = name.tag.clone().unwrap_or_default();
    let chain = registry.manifests().await?;
    report(steps, &tag, &format!("Pulling from {}", name.repository));
    let config = registry.config(chain.config()).await?;
    let (known, digest) = (images.inspect(&chain.config().digest.to_string()).await.is_ok(), chain.digest());
    let (wanted, text) = (chain.clone(), config.clone());
    let missing = images.with(move |store| Ok(store.missing_layers(&wanted, &text)?)).await?;
    let mut downloads = Vec::new();
    for (layer, missing) in chain.layers().iter().zip(missing) {
        let id = short(layer);
        report(steps, &id, if missing.is_some() { "Pulling fs layer" } else { "Already exists" });
        let registry = &registry;
        downloads.push(async move {
            match missing {
                Some(layer) => fetch(images, registry, layer, &id, steps).await.map(Some),
                None => Ok(None),
            }
        });
    }
    let layers: Vec<_> = stream::iter(downloads).buffered(CONCURRENT_DOWNLOADS).try_collect().await?;
    let pulled = chain.layers().iter().zip(&layers).filter(|(_, file)| file.is_some());
    let pulled: Vec<_> = pulled.map(|(layer, _)| short(layer)).collect();
    let image = PulledImage { reference: reference.to_owned(), chain, config, layers };
    images.with(move |store| Ok(store.add_pulled(image)?)).await?;
    for layer in &pulled {
        report(steps, layer, "Pull complete");
    }
    report(steps, "", &format!("Digest: {digest}"));
    let done = if known { "Image is up to date" } else { "Downloaded newer image" };
    report(steps, "", &format!("Status: {done} for {reference}"));
    Ok(())
}

/// Downloads one layer into a temporary file in the image store. Fails if the download stalls or is too slow.
async fn fetch(
    images: &NativeImages,
    registry: &Registry,
    layer: Descriptor,
    id: &str,
    steps: &Steps,
) -> Result<File, RuntimeError> {
    let (total, digest) = (layer.size, layer.digest);
    let (mut current, mut reported) = (0, 0);
    let mut parts = registry.layer(digest).await?.inspect_ok(|part| {
        current += part.len() as u64;
        if current - reported >= PROGRESS_STEP_BYTES {
            reported = current;
            let (id, status) = (id.to_owned(), "Downloading".to_owned());
            let _ = steps.send(PullStep { id, status, current, total });
        }
    });
    let (sender, receiver) = transfer::channel();
    let spooled = images.with(move |store| Ok(store.spool_layer(receiver, &layer)?));
    let both = async { tokio::join!(sender.forward(&mut parts), spooled) };
    let timed_out = |time: Duration| {
        let reason = format!("download of layer {digest} timed out after {} s", time.as_secs());
        RegistryError::Unreachable { registry: registry.name().registry.clone(), reason }
    };
    let limit = LAYER_BASE_TIMEOUT + Duration::from_secs(total / BYTES_PER_SECOND_MIN);
    let (sent, spooled) = timeout(limit, both).await.map_err(|_| timed_out(limit))?;
    match sent {
        Err(ForwardError::Stalled) => return Err(timed_out(PART_TIMEOUT).into()),
        Err(ForwardError::Lost(error)) => return Err(error.into()),
        // The download did not fail. Saving the layer to the image store may still have failed, which `spooled?` checks
        // below.
        Ok(_) => {}
    }
    let file = spooled?;
    report(steps, id, "Download complete");
    Ok(file)
}

fn report(steps: &Steps, id: &str, status: &str) {
    // Ignore a send error, which only means that the receiver of the progress updates has been dropped.
    let _ = steps.send(PullStep { id: id.to_owned(), status: status.to_owned(), ..PullStep::default() });
}

/// Returns a layer's short ID as `docker pull` shows it: the first 12 hexadecimal digits of the layer's digest.
fn short(layer: &Descriptor) -> String {
    layer.digest.hex().chars().take(12).collect()
}
