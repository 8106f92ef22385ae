//! Performs one run of the backups: saves the volumes, the images and the cluster state, and then maintains the
//! repository.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use mesh_core::features::backups::{self, Capture, captures, expired, image_references};
use mesh_core::features::data;
use mesh_core::features::data::{Omission, Saving};
use mesh_core::store::Store;
use mesh_image::normalize;
use mesh_login::Login;
use mesh_model::id::NodeId;
use mesh_model::image::source::{Copies, Origin, Source};
use mesh_model::object::{BackupRun, Backups, Item, RepositoryCheck};
use mesh_rpc::clock::now;
use mesh_rpc::proto::{SaveImageRequest, VolumeInfo, VolumeMessage, VolumeRequest};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::Status;

use super::access::ClusterAccess;
use super::error::BackupError;
use super::restic::{Restic, ResticError, Written};
use super::sizes;
use crate::image_finder::Inventory;
use crate::jobs::host::{Credentials, Host};
use crate::node_clients::RESPONSE_TIMEOUT;

/// Time limit for saving an image or the volumes of one task. It bounds how long a worker can hold up the run.
const ITEM_TIMEOUT: Duration = Duration::from_hours(12);

/// Time limit for measuring the directories of one node.
const MEASURE_TIMEOUT: Duration = Duration::from_mins(30);

/// One run.
pub(super) struct Runner<'a> {
    cluster: &'a ClusterAccess,
    host: &'a Host,
    restic: Restic,
    run: BackupRun,
    /// Whether the storage has refused the last attempt to delete a snapshot.
    is_append_only: AtomicBool,
}

impl<'a> Runner<'a> {
    pub fn new(
        cluster: &'a ClusterAccess,
        host: &'a Host,
        restic: Restic,
        run: BackupRun,
        is_append_only: bool,
    ) -> Self {
        Self {
            cluster,
            host,
            restic,
            run,
            is_append_only: is_append_only.into(),
        }
    }

    /// Returns whether `backups` shows this run as the one in progress.
    pub fn is_current(&self, backups: &Backups) -> bool {
        let identity = |run: &BackupRun| (run.number, run.started_at);
        backups.running.as_ref().map(identity) == Some(identity(&self.run))
    }

    fn is_append_only(&self) -> bool {
        self.is_append_only.load(Ordering::Relaxed)
    }

    /// Changes the stored progress, unless the run has been ended.
    async fn record(&self, change: impl Fn(&mut Backups) + Sync) -> Result<(), BackupError> {
        self.cluster
            .commit(|store| {
                let mut next = backups::configured(store)?.clone();
                if self.is_current(&next) {
                    backups::record_append_only(&mut next, store, self.is_append_only());
                    change(&mut next);
                }
                Ok(((), backups::put(store, next, now())))
            })
            .await
    }

    async fn record_error(&self, summary: &str, reason: &str) -> Result<(), BackupError> {
        tracing::warn!(?summary, ?reason, "a step of the backup has failed");
        self.record(|backups| backups.record_error(summary, reason)).await
    }

    /// Performs the run. Fails only if its progress cannot be stored.
    pub async fn perform(&self) -> Result<(), BackupError> {
        tracing::info!(number = self.run.number, "backup started");
        self.measure_directories().await?;
        if self.save_volumes().await? {
            let store = self.cluster.read().await?;
            self.record(|backups| backups::record_omissions(backups, &store))
                .await?;
            self.save_images_and_state().await?;
            self.maintain().await?;
        }
        tracing::info!(number = self.run.number, "backup ended");
        self.record(|backups| backups::end_run(backups, now())).await
    }

    /// Records which of the directories without a label are too large to be saved by default.
    async fn measure_directories(&self) -> Result<(), BackupError> {
        let store = self.cluster.read().await?;
        let mut pieces = data::inventory(&store);
        pieces.retain(|it| {
            matches!(
                it.saving,
                Saving::From { is_capped: true, .. } | Saving::Omitted(Omission::Large)
            )
        });
        let sizes = sizes::measure(self.cluster, &store, &pieces, MEASURE_TIMEOUT).await;
        self.record(|backups| backups::record_sizes(backups, &store, &sizes))
            .await
    }

    /// Makes the snapshots that `write` produces count, and records the outcome. Returns whether they count.
    async fn save(
        &self,
        items: &[Item],
        is_partial_run: bool,
        write: impl Future<Output = Result<Vec<Written>, BackupError>>,
    ) -> Result<bool, BackupError> {
        match self.complete(items, is_partial_run, write).await {
            Ok(added) => {
                self.record(|backups| backups.record_saved(items, added)).await?;
                Ok(true)
            }
            Err(error) => {
                let names: Vec<_> = items.iter().map(Item::to_string).collect();
                let summary = format!("cannot save {}", names.join(" and "));
                self.record_error(&summary, &error.to_string()).await?;
                Ok(false)
            }
        }
    }

    /// Marks the snapshots that `write` produces as complete. Returns the number of bytes that they have added.
    async fn complete(
        &self,
        items: &[Item],
        is_partial_run: bool,
        write: impl Future<Output = Result<Vec<Written>, BackupError>>,
    ) -> Result<u64, BackupError> {
        let written = timeout(ITEM_TIMEOUT, write)
            .await
            .map_err(|_| BackupError::TimedOut { limit: ITEM_TIMEOUT })??;
        for snapshot in written.iter().filter(|it| !it.is_complete) {
            let is_append_only = self.restic.complete(snapshot, is_partial_run).await?;
            self.is_append_only.store(is_append_only, Ordering::Relaxed);
        }
        self.restic.verify(items, self.run.started_at).await?;
        Ok(written.iter().map(|it| it.data_added).sum())
    }

    /// Returns `false` if it has given up because the repository cannot be written.
    async fn save_volumes(&self) -> Result<bool, BackupError> {
        let mut attempted = BTreeSet::new();
        let mut is_writable = false;
        // A run can take hours, during which volumes move.
        loop {
            // No task is frozen for a repository that cannot be written.
            if !is_writable && let Err(error) = self.restic.test().await {
                self.record_error("cannot use the repository", &error.to_string())
                    .await?;
                return Ok(false);
            }
            let store = self.cluster.read().await?;
            let is_new = |it: &Capture| it.items.iter().any(|item| !attempted.contains(item));
            let Some(capture) = captures(&store).into_iter().find(is_new) else {
                return Ok(true);
            };
            is_writable = self
                .save(
                    &capture.items,
                    false,
                    Box::pin(self.write_volumes(&store, &capture)),
                )
                .await?;
            // A directory that cannot be saved must not cost its task the backup of its volumes.
            let mut volumes = capture.clone();
            volumes.items.retain(|item| item.volume().is_some());
            if !is_writable && !volumes.items.is_empty() && volumes != capture {
                is_writable = self
                    .save(
                        &volumes.items,
                        false,
                        Box::pin(self.write_volumes(&store, &volumes)),
                    )
                    .await?;
            }
            attempted.extend(capture.items);
        }
    }

    async fn write_volumes(&self, store: &Store, capture: &Capture) -> Result<Vec<Written>, BackupError> {
        let node = capture
            .node
            .clone()
            .map_err(|reason| BackupError::NoSource { reason })?;
        let mut names = capture.items.iter().filter_map(Item::place).map(str::to_owned);
        let volume = names.next().map(|name| VolumeInfo {
            name,
            ..VolumeInfo::default()
        });
        let request = VolumeRequest {
            volume,
            others: names.collect(),
            is_current: true,
            ..VolumeRequest::default()
        };
        let mut client = self.cluster.node_client(store, node, RESPONSE_TIMEOUT)?;
        let mut messages = client.backup_volume(request).await?.into_inner().peekable();
        // Taking the snapshots can take longer than a transfer may stall.
        if let Some(Err(status)) = std::pin::Pin::new(&mut messages).peek().await {
            return Err(status.clone().into());
        }
        let mut written = Vec::new();
        for item in &capture.items {
            let data = archive(&mut messages, store.hostname(node));
            written.push(self.restic.write(item, self.run.started_at, data).await?);
        }
        Ok(written)
    }

    /// Saves one moment of the store after the images that it needs.
    async fn save_images_and_state(&self) -> Result<(), BackupError> {
        let store = self.cluster.read().await?;
        self.save_images(&store).await?;
        let progress = backups::configured(&self.cluster.read().await?)?.clone();
        let is_partial_run = progress.running.as_ref().is_none_or(|run| !run.errors.is_empty());
        let write = self.write_state(store, progress, is_partial_run);
        self.save(&[Item::State], is_partial_run, write).await?;
        Ok(())
    }

    /// Saves the images that `store` needs and that no registry supplies.
    async fn save_images(&self, store: &Store) -> Result<(), BackupError> {
        let registries = &self.host.registries;
        let references = image_references(store)
            .into_iter()
            .filter(|it| !registries.is_built_in(it));
        let wanted: Vec<_> = references
            .filter_map(|it| Some((it, normalize(it).ok()?)))
            .collect();
        let inventory = Inventory::read(&self.cluster.nodes, store).await;
        for (reference, normalized) in wanted {
            let item = Item::Image(reference.to_owned());
            let credentials = Credentials::Login(login_for(store, reference));
            let found = registries
                .search(&normalized, credentials, inventory.facts(&normalized))
                .await;
            match found.source {
                Source::Local(Copies { nodes, .. }) | Source::Fallback(Copies { nodes, .. }) => {
                    let write = self.write_image(store, &item, nodes);
                    self.save(std::slice::from_ref(&item), false, write).await?;
                }
                source => {
                    if let Some(reason) = image_obstacle(store, &inventory, reference, &source) {
                        self.record_error(&format!("cannot save {item}"), &reason).await?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn write_state(
        &self,
        store: Store,
        progress: Backups,
        is_partial_run: bool,
    ) -> Result<Vec<Written>, BackupError> {
        let state = Bytes::from(spawn_blocking(move || backups::state_to_save(store, progress)).await?);
        let at = self.run.started_at;
        let written = if self.is_append_only() {
            self.restic
                .write_complete_state(state, at, is_partial_run)
                .await?
        } else {
            self.restic
                .write(&Item::State, at, stream::iter([Ok(state)]))
                .await?
        };
        Ok(vec![written])
    }

    /// Saves an image from one of `nodes`. Prefers a manager, because nothing verifies a worker's archive until a restore.
    async fn write_image(
        &self,
        store: &Store,
        item: &Item,
        nodes: Vec<NodeId>,
    ) -> Result<Vec<Written>, BackupError> {
        let node = nodes
            .into_iter()
            .max_by_key(|id| store.node(*id).is_some_and(|it| it.manager.is_some()));
        let node = node.ok_or_else(|| BackupError::NoSource {
            reason: "no node has it".to_owned(),
        })?;
        let request = SaveImageRequest {
            reference: item.name(),
            known_layers: Vec::new(),
        };
        let pieces = self
            .cluster
            .node_client(store, node, ITEM_TIMEOUT)?
            .save_image(request)
            .await?;
        let data = pieces
            .into_inner()
            .map_ok(|piece| piece.data.into())
            .map_err(|it| it.message().to_owned());
        Ok(vec![self.restic.write(item, self.run.started_at, data).await?])
    }

    /// Checks the repository if that is due. Deletes old backups unless the check has failed or the storage is
    /// append-only.
    async fn maintain(&self) -> Result<(), BackupError> {
        let store = self.cluster.read().await?;
        let backups = backups::configured(&store)?;
        if let Some(check) = backups::due_check(backups, now()) {
            let result = self.restic.check(check.part).await;
            let check = RepositoryCheck {
                has_failed: result.is_err(),
                ..check
            };
            self.record(|backups| backups.last_check = Some(check.clone()))
                .await?;
            if let Err(error) = result {
                return self
                    .record_error("the check of the repository has not passed", &error.to_string())
                    .await;
            }
        }
        if self.is_append_only() {
            return Ok(());
        }
        match self.delete_old(&store, backups).await {
            Ok(()) => Ok(()),
            Err(error) => {
                self.record_error("cannot delete old backups", &error.to_string())
                    .await
            }
        }
    }

    async fn delete_old(&self, store: &Store, backups: &Backups) -> Result<(), ResticError> {
        let outdated = self.restic.outdated(&backups.settings).await?;
        self.restic
            .prune(|all| expired(store, all, &outdated, now()))
            .await
    }
}

/// Returns why the image `reference` is missing from the backup although a restore would need it. `source` is not one
/// from which a run saves images.
fn image_obstacle(store: &Store, inventory: &Inventory, reference: &str, source: &Source) -> Option<String> {
    match source {
        // A restore would give the worker's image to all nodes.
        Source::Worker(copy) | Source::Disputed { copy, .. } if copy.origin != Origin::Pulled => {
            Some(format!(
                "only the worker {} has it; load it on a manager, or push it to a registry",
                store.hostname(copy.node)
            ))
        }
        // The image of a previous spec may never have existed, as after a mistyped tag.
        Source::Nowhere
            if store
                .services()
                .any(|it| it.spec.task.container.image == reference) =>
        {
            Some(format!(
                "neither a reachable node nor its registry has it; bring back node {}, which may have it, or remove \
             that node",
                store.hostname(inventory.silent_node()?)
            ))
        }
        _ => None,
    }
}

/// Returns the login of a service with the image `reference`.
fn login_for(store: &Store, reference: &str) -> Option<Login> {
    store
        .services()
        .flat_map(|it| [&it.spec].into_iter().chain(it.previous_spec.as_deref()))
        .filter(|spec| spec.task.container.image == reference)
        .find_map(|spec| Login::from_stored(spec.registry_login.expose()))
}

/// Returns the data of the next archive in `messages`. Yields an error unless the archive's end marker arrives.
fn archive(
    messages: impl Stream<Item = Result<VolumeMessage, Status>>,
    hostname: String,
) -> impl Stream<Item = Result<Bytes, String>> {
    let messages = messages.chain(stream::iter([Err(Status::unavailable("it was interrupted"))]));
    let data = messages.try_take_while(|message| std::future::ready(Ok(!message.end)));
    data.map_ok(|message| message.data.into()).map_err(move |status| {
        format!(
            "the transfer from node {hostname} has failed: {}",
            status.message()
        )
    })
}
