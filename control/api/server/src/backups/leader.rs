//! The leader's loop, which performs the runs and fetches the items of a cluster restore.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Bytes;
use axum::http::StatusCode;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use mesh_core::backups::{self, Capture, Step, captures, expired, image_references, restore};
use mesh_core::id::NodeId;
use mesh_core::image::source::{Copies, Origin, Source};
use mesh_core::object::{BackupRun, Backups, Item, PendingItem, RepositoryCheck};
use mesh_core::store::{Store, Transaction};
use mesh_manager::image_finder::Inventory;
use mesh_manager::node_clients::RESPONSE_TIMEOUT;
use mesh_rpc::clock::now;
use mesh_rpc::proto::{SaveImageRequest, VolumeInfo, VolumeMessage, VolumeRequest};
use mesh_runtime::images::normalize;
use mesh_runtime::images::registries::Login;
use mesh_runtime::images::source::Search;
use mesh_runtime::images::transfer::Receiver;
use mesh_runtime::native::is_built_in;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::BackupApi;
use super::restic::{Restic, Written};
use super::restore::fetch;
use crate::admin::backup::blocking;
use crate::cluster::audit::as_leader;
use crate::cluster::change::commit;
use crate::docker::volumes::cluster::restore_onto;
use crate::error::{ApiError, conflict};

/// Time between two decisions on a leader that has backups, and on all other nodes.
const INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// Time limit for saving an image or the volumes of one task. It bounds how long a worker can hold up the run.
const ITEM_TIMEOUT: Duration = Duration::from_hours(12);

/// Number of times that a restore is repeated while its node is unavailable, as it is for a moment after it has joined.
const START_RETRIES: usize = 10;

/// Performs the steps whenever this node is the leader. Never returns.
pub async fn run(api: BackupApi) {
    loop {
        let Some(store) = api.docker.cluster.leader_store().filter(|it| it.backups().is_some()) else {
            sleep(IDLE_INTERVAL).await;
            continue;
        };
        if backups::next_step(&store, now()) != Step::Wait
            && let Err(error) = as_leader(Box::pin(step(&api))).await
        {
            tracing::warn!(%error, "cannot advance the backups");
        }
        sleep(INTERVAL).await;
    }
}

async fn step(api: &BackupApi) -> Result<(), ApiError> {
    let manager = api.docker.cluster.manager()?;
    let step = commit(manager.as_ref(), |store, _| {
        let step = backups::next_step(store, now());
        let transaction = match &step {
            Step::Commit(transaction) | Step::Run(transaction) => transaction.clone(),
            Step::Wait | Step::Restore(..) => Transaction::default(),
        };
        Ok((step, transaction))
    });
    let (step, store) = (step.await?, api.store().await?);
    let Some(backups) = store.backups() else { return Ok(()) };
    let restic = api.restic(&backups.repository);
    match (step, &backups.running) {
        (Step::Run(_), Some(run)) => {
            let runner =
                Runner { api, restic, run: run.clone(), is_append_only: backups.is_append_only.into() };
            while_leader(api, |backups| runner.is_current(backups), Box::pin(runner.perform())).await
        }
        (Step::Restore(pending, node), _) => {
            while_leader(api, |_| true, Box::pin(restore_item(api, &restic, &pending, node))).await
        }
        _ => Ok(()),
    }
}

/// Runs `work`, and cancels it when this node is no longer the leader or `is_wanted` returns `false`.
async fn while_leader(
    api: &BackupApi,
    is_wanted: impl Fn(&Backups) -> bool,
    work: impl Future<Output = Result<(), ApiError>>,
) -> Result<(), ApiError> {
    let watch = async {
        while api.docker.cluster.leader_store().is_some_and(|it| it.backups().is_some_and(|it| is_wanted(it)))
        {
            sleep(INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        result = work => result,
        () = watch => Err(conflict("the leader or the repository has changed".to_owned())),
    }
}

async fn restore_item(
    api: &BackupApi,
    restic: &Restic,
    pending: &PendingItem,
    node: NodeId,
) -> Result<(), ApiError> {
    let PendingItem { item, snapshot, .. } = pending;
    let receive = async |archive| match item.volume() {
        Some(name) => {
            restore_onto(&api.cluster_api(), name, item.host(), node, false, archive).await.map(drop)
        }
        None => receive_image(api, &item.name(), archive).await,
    };
    let mut result = fetch(restic, snapshot, item, receive).await;
    for _ in 0..START_RETRIES {
        if !result.as_ref().is_err_and(|error| error.status() == StatusCode::SERVICE_UNAVAILABLE) {
            break;
        }
        sleep(INTERVAL * 2).await;
        result = fetch(restic, snapshot, item, receive).await;
    }
    let error = result.err().map(|error| error.to_string());
    tracing::info!(%item, error, "restore from the backup has ended");
    let record = |store: &Store, _: &mut dyn mesh_core::id::Entropy| {
        Ok(((), restore::record(store, item, error.clone(), now())))
    };
    commit(api.docker.cluster.manager()?.as_ref(), record).await
}

/// Loads an image, and gives it back its tag unless another image has that tag. A later deployment may name the tag.
async fn receive_image(api: &BackupApi, reference: &str, archive: Receiver) -> Result<(), ApiError> {
    let images = api.docker.backend.images();
    images.receive(archive, reference).await?;
    if let Some((tag, id)) = restore::current_tag(&api.store().await?, reference)
        && images.inspect(tag).await.is_err()
    {
        images.tag(id, tag).await?;
    }
    Ok(())
}

/// One run.
struct Runner<'a> {
    api: &'a BackupApi,
    restic: Restic,
    run: BackupRun,
    /// Whether the storage has refused the last attempt to delete a snapshot.
    is_append_only: AtomicBool,
}

impl Runner<'_> {
    fn is_current(&self, backups: &Backups) -> bool {
        let identity = |run: &BackupRun| (run.number, run.started_at);
        backups.running.as_ref().map(identity) == Some(identity(&self.run))
    }

    fn is_append_only(&self) -> bool {
        self.is_append_only.load(Ordering::Relaxed)
    }

    /// Changes the stored progress, unless the run has been ended.
    async fn record(&self, change: impl Fn(&mut Backups) + Sync) -> Result<(), ApiError> {
        commit(self.api.docker.cluster.manager()?.as_ref(), |store, _| {
            let mut next = backups::configured(store)?.clone();
            if self.is_current(&next) {
                next.record_append_only(store, self.is_append_only());
                change(&mut next);
            }
            Ok(((), backups::put(store, next, now())))
        })
        .await
    }

    async fn record_error(&self, summary: &str, reason: &str) -> Result<(), ApiError> {
        tracing::warn!(?summary, ?reason, "a step of the backup has failed");
        self.record(|backups| backups.record_error(summary, reason)).await
    }

    /// Performs the run. Fails only if its progress cannot be stored.
    async fn perform(&self) -> Result<(), ApiError> {
        tracing::info!(number = self.run.number, "backup started");
        if self.save_volumes().await? {
            self.save_images_and_state().await?;
            self.maintain().await?;
        }
        tracing::info!(number = self.run.number, "backup ended");
        self.record(|backups| backups.end_run(now())).await
    }

    /// Makes the snapshots that `write` produces count, and records the outcome. Returns whether they count.
    async fn save(
        &self,
        items: &[Item],
        is_partial_run: bool,
        write: impl Future<Output = Result<Vec<Written>, ApiError>>,
    ) -> Result<bool, ApiError> {
        let save = async {
            let late = |_| conflict(format!("it took more than {} hours", ITEM_TIMEOUT.as_secs() / 3600));
            let written = timeout(ITEM_TIMEOUT, write).await.map_err(late)??;
            for snapshot in written.iter().filter(|it| !it.is_complete) {
                let is_append_only = self.restic.complete(snapshot, is_partial_run).await?;
                self.is_append_only.store(is_append_only, Ordering::Relaxed);
            }
            self.restic.verify(items, self.run.started_at).await?;
            Ok::<u64, ApiError>(written.iter().map(|it| it.data_added).sum())
        };
        match save.await {
            Ok(added) => self.record(|backups| backups.record_saved(items, added)).await.map(|()| true),
            Err(error) => {
                let names: Vec<_> = items.iter().map(Item::to_string).collect();
                self.record_error(&format!("cannot save {}", names.join(" and ")), &error.to_string())
                    .await
                    .map(|()| false)
            }
        }
    }

    /// Returns `false` if it has given up because the repository cannot be written.
    async fn save_volumes(&self) -> Result<bool, ApiError> {
        let (mut attempted, mut is_writable) = (BTreeSet::new(), false);
        // A run can take hours, during which volumes move.
        loop {
            // No task is frozen for a repository that cannot be written.
            if !is_writable && let Err(error) = self.restic.test().await {
                return self
                    .record_error("cannot use the repository", &error.to_string())
                    .await
                    .map(|()| false);
            }
            let store = self.api.store().await?;
            let is_new = |it: &Capture| it.items.iter().any(|item| !attempted.contains(item));
            let Some(capture) = captures(&store).into_iter().find(is_new) else { return Ok(true) };
            is_writable =
                self.save(&capture.items, false, Box::pin(self.write_volumes(&store, &capture))).await?;
            attempted.extend(capture.items);
        }
    }

    async fn write_volumes(&self, store: &Store, capture: &Capture) -> Result<Vec<Written>, ApiError> {
        let node = capture.node.clone().map_err(conflict)?;
        let mut names = capture.items.iter().filter_map(Item::volume).map(str::to_owned);
        let volume = names.next().map(|name| VolumeInfo { name, ..VolumeInfo::default() });
        let request =
            VolumeRequest { volume, others: names.collect(), is_current: true, ..VolumeRequest::default() };
        let mut client = self.api.docker.cluster.node_client(store, node, RESPONSE_TIMEOUT)?;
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
    async fn save_images_and_state(&self) -> Result<(), ApiError> {
        let store = self.api.store().await?;
        let references = image_references(&store).into_iter().filter(|it| !is_built_in(it));
        let wanted: Vec<_> = references.filter_map(|it| Some((it, normalize(it).ok()?))).collect();
        let clients = self.api.docker.cluster.node_clients().ok_or(ApiError::NotManager)?;
        let inventory = Inventory::read(&clients, &store).await;
        for (reference, normalized) in wanted {
            let item = Item::Image(reference.to_owned());
            let search = Search::new(&normalized, login_for(&store, reference));
            let reason = match search.run(inventory.facts(&normalized)).await.source {
                Source::Local(Copies { nodes, .. }) | Source::Fallback(Copies { nodes, .. }) => {
                    self.save(std::slice::from_ref(&item), false, self.write_image(&store, &item, nodes))
                        .await?;
                    continue;
                }
                // A restore would give the worker's image to all nodes.
                Source::Worker(copy) | Source::Disputed { copy, .. } if copy.origin != Origin::Pulled => {
                    format!(
                        "only the worker {} has it; load it on a manager, or push it to a registry",
                        store.hostname(copy.node)
                    )
                }
                // The image of a previous spec may never have existed, as after a mistyped tag.
                Source::Nowhere
                    if let Some(node) = inventory.silent_node()
                        && store.services().any(|it| it.spec.task.container.image == reference) =>
                {
                    format!(
                        "neither a reachable node nor its registry has it; bring back node {}, which may have it, or remove \
                     that node",
                        store.hostname(node)
                    )
                }
                _ => continue,
            };
            self.record_error(&format!("cannot save {item}"), &reason).await?;
        }
        let progress = backups::configured(&self.api.store().await?)?.clone();
        let is_partial_run = progress.running.as_ref().is_none_or(|run| !run.errors.is_empty());
        let write = async {
            let snapshot = blocking(move || Ok(backups::state_to_save(store, progress))).await?;
            let at = self.run.started_at;
            let written = if self.is_append_only() {
                self.restic.write_complete_state(snapshot.into(), at, is_partial_run).await?
            } else {
                self.restic.write(&Item::State, at, stream::iter([Ok(snapshot.into())])).await?
            };
            Ok(vec![written])
        };
        self.save(&[Item::State], is_partial_run, write).await.map(drop)
    }

    /// Saves an image from one of `nodes`. Prefers a manager, because nothing verifies a worker's archive until a restore.
    async fn write_image(
        &self,
        store: &Store,
        item: &Item,
        nodes: Vec<NodeId>,
    ) -> Result<Vec<Written>, ApiError> {
        let node = nodes.into_iter().max_by_key(|id| store.node(*id).is_some_and(|it| it.manager.is_some()));
        let node = node.ok_or_else(|| conflict("no node has it".to_owned()))?;
        let request = SaveImageRequest { reference: item.name(), known_layers: Vec::new() };
        let pieces =
            self.api.docker.cluster.node_client(store, node, ITEM_TIMEOUT)?.save_image(request).await?;
        let data =
            pieces.into_inner().map_ok(|piece| piece.data.into()).map_err(|it| it.message().to_owned());
        Ok(vec![self.restic.write(item, self.run.started_at, data).await?])
    }

    /// Checks the repository if that is due. Deletes old backups unless the check has failed or the storage is
    /// append-only.
    async fn maintain(&self) -> Result<(), ApiError> {
        let store = self.api.store().await?;
        let backups = backups::configured(&store)?;
        if let Some(check) = backups.due_check(now()) {
            let result = self.restic.check(check.part).await;
            let check = RepositoryCheck { has_failed: result.is_err(), ..check };
            self.record(|backups| backups.last_check = Some(check.clone())).await?;
            if let Err(error) = result {
                return self
                    .record_error("the check of the repository has not passed", &error.to_string())
                    .await;
            }
        }
        if self.is_append_only() {
            return Ok(());
        }
        let delete = async {
            let outdated = self.restic.outdated(&backups.settings).await?;
            self.restic.prune(|all| expired(&store, all, &outdated)).await
        };
        match delete.await {
            Ok(()) => Ok(()),
            Err(error) => self.record_error("cannot delete old backups", &error.to_string()).await,
        }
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
    data.map_ok(|message| message.data.into())
        .map_err(move |status| format!("the transfer from node {hostname} has failed: {}", status.message()))
}
