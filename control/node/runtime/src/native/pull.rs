//! Gets images from registries, a few layers at a time; what this node has does not come again.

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
use crate::images::transfer::{self, Cut, PART_TIMEOUT};

/// Layers that come at once; as Docker's.
const AT_ONCE: usize = 3;
/// A registry that is slower than so many bytes a second is given up,
const SLOWEST: u64 = 10 << 10;
/// after this time at least.
const LAYER_TIME: Duration = Duration::from_mins(1);
/// Bytes from one line about a layer to the next.
const STEP: u64 = 1 << 20;

/// Pulls an image, whatever is here under its name.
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
    tell(steps, &tag, &format!("Pulling from {}", name.repository));
    let config = registry.config(chain.config()).await?;
    let (known, digest) = (images.inspect(&chain.config().digest.to_string()).await.is_ok(), chain.digest());
    let (wanted, text) = (chain.clone(), config.clone());
    let missing = images.with(move |store| Ok(store.missing_layers(&wanted, &text)?)).await?;
    let mut coming = Vec::new();
    for (layer, missing) in chain.layers().iter().zip(missing) {
        let id = short(layer);
        tell(steps, &id, if missing.is_some() { "Pulling fs layer" } else { "Already exists" });
        let registry = &registry;
        coming.push(async move {
            match missing {
                Some(layer) => fetch(images, registry, layer, &id, steps).await.map(Some),
                None => Ok(None),
            }
        });
    }
    let layers: Vec<_> = stream::iter(coming).buffered(AT_ONCE).try_collect().await?;
    let pulled = chain.layers().iter().zip(&layers).filter(|(_, file)| file.is_some());
    let pulled: Vec<_> = pulled.map(|(layer, _)| short(layer)).collect();
    let image = PulledImage { reference: reference.to_owned(), chain, config, layers };
    images.with(move |store| Ok(store.add_pulled(image)?)).await?;
    for layer in &pulled {
        tell(steps, layer, "Pull complete");
    }
    tell(steps, "", &format!("Digest: {digest}"));
    let done = if known { "Image is up to date" } else { "Downloaded newer image" };
    tell(steps, "", &format!("Status: {done} for {reference}"));
    Ok(())
}

/// Takes one layer in as it is kept there.
async fn fetch(
    images: &NativeImages,
    registry: &Registry,
    layer: Descriptor,
    id: &str,
    steps: &Steps,
) -> Result<File, RuntimeError> {
    let (total, digest) = (layer.size, layer.digest);
    let (mut current, mut told) = (0, 0);
    let mut parts = registry.layer(digest).await?.inspect_ok(|part| {
        current += part.len() as u64;
        if current - told >= STEP {
            told = current;
            let (id, status) = (id.to_owned(), "Downloading".to_owned());
            let _ = steps.send(PullStep { id, status, current, total });
        }
    });
    let (sender, receiver) = transfer::channel();
    let taken = images.with(move |store| Ok(store.take_layer(receiver, &layer)?));
    let both = async { tokio::join!(sender.forward(&mut parts), taken) };
    let silent = |time: Duration| {
        let reason = format!("layer {digest} has not come within {} s", time.as_secs());
        RegistryError::Unreachable { registry: registry.name().registry.clone(), reason }
    };
    let limit = LAYER_TIME + Duration::from_secs(total / SLOWEST);
    let (sent, taken) = timeout(limit, both).await.map_err(|_| silent(limit))?;
    match sent {
        Err(Cut::Stalled) => return Err(silent(PART_TIMEOUT).into()),
        Err(Cut::Lost(error)) => return Err(error.into()),
        // What is wrong with it is said by who took it.
        Ok(_) => {}
    }
    let file = taken?;
    tell(steps, id, "Download complete");
    Ok(file)
}

fn tell(steps: &Steps, id: &str, status: &str) {
    // Nobody need listen.
    let _ = steps.send(PullStep { id: id.to_owned(), status: status.to_owned(), ..PullStep::default() });
}

/// A layer as docker shows it.
fn short(layer: &Descriptor) -> String {
    layer.digest.hex().chars().take(12).collect()
}
