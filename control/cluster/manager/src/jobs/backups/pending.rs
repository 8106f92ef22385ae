//! Fetches the volumes, directories and images that a restored cluster still lacks.

use std::time::Duration;

use mesh_core::features::backups::restore::{current_tag, record};
use mesh_model::id::NodeId;
use mesh_model::object::{Item, PendingItem};
use mesh_rpc::clock::now;
use tokio::time::sleep;

use super::access::ClusterAccess;
use super::archive::Archive;
use super::error::BackupError;
use super::restic::Restic;
use super::restore::{self, fetch};
use crate::jobs::host::Host;

/// Number of times that a restore is repeated while its node is unavailable, as it is for a moment after it has joined.
const START_RETRIES: usize = 10;
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Restores `pending` onto `node`, and records the outcome. Fails only if the outcome cannot be stored.
pub(super) async fn restore_item(
    cluster: &ClusterAccess,
    host: &Host,
    restic: &Restic,
    pending: &PendingItem,
    node: NodeId,
) -> Result<(), BackupError> {
    let PendingItem { item, snapshot, .. } = pending;
    let attempt = || {
        fetch(restic, snapshot, item, |archive| {
            receive(cluster, host, item, node, archive)
        })
    };
    let mut result = attempt().await;
    for _ in 0..START_RETRIES {
        if !result.as_ref().is_err_and(BackupError::is_retryable) {
            break;
        }
        sleep(RETRY_DELAY).await;
        result = attempt().await;
    }
    let error = result.err().map(|error| error.to_string());
    tracing::info!(%item, error, "restore from the backup has ended");
    cluster
        .commit(|store| Ok(((), record(store, item, error.clone(), now()))))
        .await
}

async fn receive(
    cluster: &ClusterAccess,
    host: &Host,
    item: &Item,
    node: NodeId,
    archive: Archive,
) -> Result<(), BackupError> {
    match item {
        Item::Volume { name, .. } => restore::volume(cluster, name, item.host(), node, false, archive)
            .await
            .map(drop),
        Item::Directory { .. } => restore::directory(cluster, item, node, false, archive)
            .await
            .map(drop),
        Item::Image(_) | Item::State => receive_image(cluster, host, &item.name(), archive).await,
    }
}

/// Loads an image, and gives it back its tag unless another image has that tag. A later deployment may name the tag.
async fn receive_image(
    cluster: &ClusterAccess,
    host: &Host,
    reference: &str,
    archive: Archive,
) -> Result<(), BackupError> {
    host.images.load(archive, reference).await?;
    let store = cluster.read().await?;
    if let Some((tag, id)) = current_tag(&store, reference) {
        host.images.tag_if_unused(id, tag).await?;
    }
    Ok(())
}
