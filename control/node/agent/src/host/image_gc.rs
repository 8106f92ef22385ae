//! Garbage collection of the images that the cluster has fetched to this node. `docs/reference/images.md` describes it
//! for users.
//!
//! [`FetchedImages`] records the fetched images. [`ImageCollector`] periodically gathers facts about each image from
//! the leader, the other nodes and the registry. The pure function `policy::decide` decides whether an image is
//! removed.

mod policy;
mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::NodeId;
use mesh_rpc::proto::images_client::ImagesClient;
use mesh_rpc::proto::{ImageLoginRequest, ImageReference, ImageReferences};
use mesh_runtime::Runtime;
use mesh_runtime::error::RuntimeError;
use mesh_runtime::images::registries::{self, Login};
use mesh_runtime::images::{Digest, Images, Summary};
use nix::sys::statvfs::statvfs;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Response, Status};

pub use self::policy::GcPolicy;
use self::policy::{Decision, Facts, OtherCopy, decide, used_percent};
pub use self::records::{FetchRecord, FetchedImages};

/// Timeout of each request to the leader or to a registry.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of rounds for which the collector skips an image that it failed to remove, or that may be the cluster's last
/// copy. Skipping limits the number of requests to registries.
const SKIPPED_ROUNDS: u32 = 60;

/// The reason why a round of garbage collection ended early.
#[derive(Debug, thiserror::Error)]
enum GcError {
    #[error("this node is not connected to a manager")]
    NoManager,
    #[error("the request to the leader failed: {}", .0.message())]
    Leader(Status),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error("cannot update the files that track which images this node has fetched: {0}")]
    Records(#[from] std::io::Error),
}

/// The image garbage collector of one node.
pub struct ImageCollector {
    pub node: NodeId,
    /// The limits that trigger the removal of an unused image.
    pub policy: GcPolicy,
    /// The node's image store.
    pub images: Arc<dyn Images>,
    /// The records of which images this node has fetched. [`ImageFetcher`](crate::tasks::image_fetcher::ImageFetcher)
    /// writes them.
    pub fetched: FetchedImages,
    /// The node's container runtime. Used to find a local task whose registry credentials apply to an image.
    pub runtime: Arc<dyn Runtime>,
    /// The connection to the current manager.
    pub manager: watch::Receiver<Option<Channel>>,
}

impl ImageCollector {
    /// Runs a round of garbage collection after every [`GcPolicy::interval`]. Never returns.
    pub async fn run(self) {
        let mut skipped = BTreeMap::new();
        loop {
            sleep(self.policy.interval).await;
            skipped.retain(|_, rounds: &mut u32| {
                *rounds -= 1;
                *rounds > 0
            });
            match self.round(&mut skipped).await {
                Ok(()) | Err(GcError::NoManager) => {}
                Err(error) => tracing::warn!(%error, "image garbage collection failed"),
            }
        }
    }

    /// Runs one round of garbage collection. Decides for each image that the agent has fetched whether to remove it.
    /// The image that has been unneeded the longest comes first.
    async fn round(&self, skipped: &mut BTreeMap<Digest, u32>) -> Result<(), GcError> {
        // List the records of fetched images before listing the image store. In the opposite order, an image fetched
        // between the two calls would appear to be missing, and its record would be deleted.
        let ids = self.fetched.ids().await?;
        if ids.is_empty() {
            return Ok(());
        }
        let (images, mut candidates) = (self.images.list().await?, Vec::new());
        for id in ids {
            match images.iter().find(|image| image.id == id) {
                Some(image) => candidates.extend(self.fetched.get(image).await.map(|record| (image, record))),
                None => self.fetched.remove(id).await?,
            }
        }
        let references = candidates
            .iter()
            .flat_map(|(image, record)| references(image, record));
        let needed = self.filter_needed(references.collect()).await?;
        candidates.sort_by_key(|(_, record)| std::cmp::Reverse(record.idle));
        for (image, record) in candidates {
            if self::references(image, &record).any(|reference| needed.contains(&reference)) {
                self.fetched.mark_needed(image.id).await?;
            } else if !skipped.contains_key(&image.id) {
                self.collect(image, &record, skipped).await?;
            }
        }
        Ok(())
    }

    /// Removes an unused image if [`decide`] says so. First gathers any facts that `decide` requests, such as whether
    /// other nodes have a copy.
    async fn collect(
        &self,
        image: &Summary,
        record: &FetchRecord,
        skipped: &mut BTreeMap<Digest, u32>,
    ) -> Result<(), GcError> {
        let (id, reference) = (image.id, &record.reference);
        let is_build = image.labels.contains_key(mesh_model::label::STACK);
        let disk_percent = self.disk_percent().await?;
        let mut facts = Facts {
            idle: record.idle,
            disk_percent,
            is_build,
            ..Facts::default()
        };
        loop {
            match decide(&self.policy, self.node, &facts) {
                Decision::FindCopies => facts.copies = Some(self.find_copies(id).await?),
                Decision::QueryRegistry => facts.in_registry = Some(self.is_in_registry(image, record).await),
                Decision::QueryLeader => {
                    let needed = self.filter_needed(references(image, record).collect()).await?;
                    facts.is_needed = Some(!needed.is_empty());
                }
                Decision::Keep => return Ok(()),
                Decision::KeepLastCopy => {
                    tracing::info!(
                        image = reference,
                        "keeping an unused image because this node may have the last copy"
                    );
                    break;
                }
                // Do not force the removal, so that the runtime refuses it if a container uses the image.
                Decision::Remove => match self.images.remove(&id.to_string(), false).await {
                    Ok(_) => {
                        tracing::info!(image = reference, facts.disk_percent, "removed an unused image");
                        return Ok(self.fetched.remove(id).await?);
                    }
                    Err(error) => {
                        tracing::info!(image = reference, %error, "cannot remove an unused image");
                        break;
                    }
                },
            }
        }
        skipped.insert(id, SKIPPED_ROUNDS);
        Ok(())
    }

    /// Returns the block or inode usage of the image file system in percent, whichever is higher. Returns 0 if
    /// `statvfs` fails. Fails if the runtime cannot report its image directory.
    async fn disk_percent(&self) -> Result<u8, GcError> {
        let directory = self.images.directory().await?;
        let disk = tokio::task::spawn_blocking(move || statvfs(&directory)).await;
        let Ok(Ok(disk)) = disk else { return Ok(0) };
        let blocks = used_percent(
            disk.blocks().saturating_sub(disk.blocks_free()),
            disk.blocks_available(),
        );
        let inodes = used_percent(
            disk.files().saturating_sub(disk.files_free()),
            disk.files_available(),
        );
        Ok(blocks.max(inodes))
    }

    fn leader(&self) -> Result<ImagesClient<Channel>, GcError> {
        self.manager
            .borrow()
            .clone()
            .map(ImagesClient::new)
            .ok_or(GcError::NoManager)
    }

    async fn filter_needed(&self, references: Vec<String>) -> Result<BTreeSet<String>, GcError> {
        let needed = call(self.leader()?.filter_needed(ImageReferences { references })).await?;
        Ok(needed.references.into_iter().collect())
    }

    async fn find_copies(&self, id: Digest) -> Result<Vec<OtherCopy>, GcError> {
        let found = call(self.leader()?.find_copies(ImageReference {
            reference: id.to_string(),
        }))
        .await?;
        let copies = found.copies.into_iter().filter_map(|copy| {
            Some(OtherCopy {
                node: copy.node_id.parse().ok()?,
                is_collectable: copy.collectable,
            })
        });
        Ok(copies.collect())
    }

    /// Returns whether the image can currently be pulled from a registry. The image is looked up by digest, because its
    /// tag may now point to a different image. Returns `false` if the image has no reference with a digest.
    async fn is_in_registry(&self, image: &Summary, record: &FetchRecord) -> bool {
        let pinned = [&record.reference]
            .into_iter()
            .chain(&image.digests)
            .find(|name| name.contains('@'));
        let Some(pinned) = pinned else { return false };
        let login = self.service_login(&record.reference).await;
        registries::look_up(pinned, login, REQUEST_TIMEOUT).await.is_ok()
    }

    /// Returns registry credentials for the repository of `reference`. Looks for a task on this node whose image is
    /// from that repository, and requests that task's credentials from the leader.
    async fn service_login(&self, reference: &str) -> Option<Login> {
        let tasks = self.runtime.list().await;
        for task in tasks
            .iter()
            .filter(|task| repository(&task.launch.image) == repository(reference))
        {
            let request = ImageLoginRequest {
                task_id: task.launch.id.to_string(),
            };
            if let Ok(response) = call(self.leader().ok()?.login(request)).await
                && let Some(login) = Login::from_stored(&response.login)
            {
                return Some(login);
            }
        }
        None
    }
}

async fn call<T>(request: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, GcError> {
    let response = timeout(REQUEST_TIMEOUT, request).await;
    let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
    response.map(Response::into_inner).map_err(GcError::Leader)
}

/// Returns every name by which a service can refer to an image.
fn references<'a>(image: &'a Summary, record: &'a FetchRecord) -> impl Iterator<Item = String> {
    let names = image
        .references
        .iter()
        .chain(&image.digests)
        .chain([&record.reference]);
    names.cloned().chain([image.id.to_string()])
}

/// Returns a reference without its tag and digest.
fn repository(reference: &str) -> &str {
    let name = reference.split('@').next().unwrap_or(reference);
    name.rsplit_once(':')
        .filter(|(_, tag)| !tag.contains('/'))
        .map_or(name, |(repository, _)| repository)
}
