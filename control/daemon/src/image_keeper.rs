//! Keeps a spare copy on this manager of each image that a service or a rollback needs and that no registry supplies
//! without a login. `docs/reference/images.md` describes it for users.
//!
//! Every manager runs an [`ImageKeeper`] on its own copy of the store. The leader only locates and relays the images
//! (`mesh_manager::rpc_services::images`). The pure functions in [`plan`] decide what to copy and what to give up.

mod plan;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_agent::host::image_gc::FetchedImages;
use mesh_agent::host::pressure::Disk;
use mesh_agent::tasks::image_fetcher::ImageFetcher;
use mesh_core::id::NodeId;
use mesh_core::object::{Node, Service};
use mesh_core::store::{Change, Store};
use mesh_raft::Raft;
use mesh_rpc::proto::images_client::ImagesClient;
use mesh_rpc::proto::{ImageReferences, LocatedImage};
use mesh_runtime::error::RuntimeError;
use mesh_runtime::images::{Images, Summary};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;
use tonic::transport::Channel;

use self::plan::{Candidate, Need, Presence, Space, Step};
use self::sources::Registries;
use crate::config::Config;
use crate::manager_lifecycle::ManagerPhase;
use crate::state::{Membership, StateDir};

/// Maximum time between two checks. A check notices a removed copy, a loaded image or a change of the free space.
const INTERVAL_MAX: Duration = Duration::from_mins(1);
/// Delay between a change of the store and the next check, which combines a burst of changes.
const SETTLE_DELAY: Duration = Duration::from_millis(500);
/// Delay after a first failure. It doubles with each failure for the same image, up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_mins(30);
/// Timeout for the leader to locate images.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(15);

/// The reason that is reported for an image that does not fit on the disk.
const NO_SPACE: &str = "the disk would be too full; free some space, or push the image to a registry";

/// The reason why a check ended early.
#[derive(Debug, thiserror::Error)]
enum KeepError {
    #[error("the leader cannot locate them: {}", .0.message())]
    Leader(Status),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error("cannot read the usage of the disk: {0}")]
    Disk(#[from] std::io::Error),
}

/// An image that this manager should keep and cannot copy. `meshctl doctor` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortfall {
    /// Whether a service's current spec has the image, and at most one node has a copy.
    pub is_critical: bool,
    pub message: String,
    /// The user's next step.
    pub next: &'static str,
}

/// The background job that makes and removes this node's spare copies while the node is a manager.
pub struct ImageKeeper {
    pub images: Arc<dyn Images>,
    pub fetcher: Arc<ImageFetcher>,
    pub fetched: FetchedImages,
    /// The connection to the current manager.
    pub manager: watch::Receiver<Option<Channel>>,
    /// Interval of image garbage collection, which also applies to the checks if it is below [`INTERVAL_MAX`].
    interval: Duration,
    shortfalls: watch::Sender<Vec<Shortfall>>,
}

/// A pause in the work on one image.
struct Deferral {
    until: Instant,
    delay: Duration,
    reason: String,
}

/// The state that the keeper carries from one check to the next.
#[derive(Default)]
struct Memory {
    needs: Vec<Need>,
    /// The nodes that are up.
    nodes: Vec<NodeId>,
    /// The time at which the needs or the nodes last changed.
    changed_at: Option<Instant>,
    registries: Registries,
    deferred: BTreeMap<String, Deferral>,
}

impl Memory {
    /// Reads the needs and the nodes from `store`, and discards what a change of either makes obsolete. Returns whether
    /// anything has changed.
    fn update(&mut self, store: &Store) -> bool {
        let needs = plan::needs(store);
        let nodes: Vec<_> = store.nodes().filter(|node| is_up(node)).map(|node| node.id).collect();
        if nodes == self.nodes && needs == self.needs {
            return false;
        }
        let needed: BTreeSet<_> = needs.iter().map(|need| &need.reference).collect();
        self.registries.retain(|reference| nodes == self.nodes && needed.contains(reference));
        self.deferred.clear();
        self.changed_at = Some(Instant::now());
        (self.needs, self.nodes) = (needs, nodes);
        true
    }

    /// Returns the needed references that are not `stored` on this node, and that may need a spare copy.
    fn missing<'a>(&'a self, stored: &'a [Summary]) -> impl Iterator<Item = &'a str> {
        let references = self.needs.iter().map(|need| need.reference.as_str());
        references
            .filter(|it| !self.registries.is_public(it) && !stored.iter().any(|image| image.is_named(it)))
    }

    fn deferral(&self, reference: &str) -> Option<&Deferral> {
        self.deferred.get(reference).filter(|deferral| deferral.until > Instant::now())
    }

    /// Pauses the work on `reference`, each time for twice as long.
    fn defer(&mut self, reference: &str, reason: String) {
        let delay = self.deferred.get(reference).map_or(RETRY_DELAY, |it| RETRY_DELAY_MAX.min(it.delay * 2));
        self.deferred.insert(reference.to_owned(), Deferral { until: Instant::now() + delay, delay, reason });
    }
}

fn is_up(node: &Node) -> bool {
    !node.status.state.is_down_or_left()
}

/// Returns whether `change` can alter the needed images or the nodes that can supply them.
fn is_relevant(change: &Change) -> bool {
    let version = |service: &Arc<Service>| service.spec_version;
    match change {
        Change::Service(delta) => delta.old.as_ref().map(version) != delta.new.as_ref().map(version),
        Change::Node(delta) => delta.old.as_deref().map(is_up) != delta.new.as_deref().map(is_up),
        Change::Revision(_) => true,
        _ => false,
    }
}

impl ImageKeeper {
    /// Creates the keeper, and the fetcher that it shares with the agent. Also returns the keeper's shortfalls.
    pub fn new(
        config: &Config,
        state: &StateDir,
        membership: &Membership,
        manager: watch::Receiver<Option<Channel>>,
    ) -> (Self, watch::Receiver<Vec<Shortfall>>) {
        let images = membership.runtime.config(config).images();
        let record = FetchedImages::new(&state.cluster());
        let fetcher = Arc::new(ImageFetcher::new(Arc::clone(&images), record.clone(), manager.clone()));
        let (shortfalls, receiver) = watch::channel(Vec::new());
        let interval = config.image_gc.interval;
        (Self { images, fetcher, fetched: record, manager, interval, shortfalls }, receiver)
    }

    /// Keeps images whenever `phase` has an active manager. Returns when the sender of `phase` is dropped.
    pub async fn run(self, mut phase: watch::Receiver<ManagerPhase>) {
        loop {
            self.shortfalls.send_replace(Vec::new());
            let raft = match &*phase.borrow_and_update() {
                ManagerPhase::Active(manager) => Some(manager.raft.clone()),
                _ => None,
            };
            if let Some(raft) = raft {
                tokio::select! {
                    () = self.follow(&raft) => {}
                    changed = phase.changed() => if changed.is_ok() { continue },
                }
            }
            if phase.changed().await.is_err() {
                return;
            }
        }
    }

    /// Checks the images after each relevant change of the store, and periodically. Returns when Raft stops.
    async fn follow(&self, raft: &Raft) {
        let (mut changes, mut memory, mut due) =
            (raft.watch_changes(is_relevant), Memory::default(), Instant::now());
        loop {
            if memory.update(&raft.store()) || due <= Instant::now() {
                let delay = self.check(&mut memory, raft).await.unwrap_or_else(|error| {
                    tracing::info!(%error, "cannot check the spare copies of images; will retry");
                    RETRY_DELAY
                });
                due = Instant::now() + delay.min(self.interval);
            }
            match timeout_at(due, changes.changed()).await {
                Ok(Ok(())) => sleep(SETTLE_DELAY).await,
                Ok(Err(_)) => return,
                Err(_) => {}
            }
        }
    }

    /// Copies or removes at most one image. Returns the delay until the next check.
    async fn check(&self, memory: &mut Memory, raft: &Raft) -> Result<Duration, KeepError> {
        let is_local = |need: &Need| !memory.registries.is_public(&need.reference);
        if !memory.needs.iter().any(is_local) && self.fetched.ids().await?.is_empty() {
            self.shortfalls.send_replace(Vec::new());
            return Ok(INTERVAL_MAX);
        }
        let stored = self.images.list().await?;
        let (located, is_incomplete) = self.locate(memory, &stored).await?;
        let mut spares = Vec::new();
        for image in &stored {
            spares.extend(self.fetched.get(image).await.filter(|it| it.is_spare).map(|it| (image, it)));
        }
        let mut candidates = plan::candidates(&memory.needs, &stored, spares, &located);
        for candidate in &mut candidates {
            candidate.is_deferred = memory.deferral(&candidate.reference).is_some();
        }
        let directory = self.images.directory().await?;
        let read =
            tokio::task::spawn_blocking(move || Disk::of(&directory)).await.map_err(std::io::Error::from)?;
        let (size, used) = read.map_err(std::io::Error::from)?.usage();
        if let Some(step) = plan::next_step(&candidates, Space { size, used }) {
            self.perform(step, memory).await;
            return Ok(Duration::ZERO);
        }
        let store = raft.store();
        let is_absent = |reference: &&str| located.iter().all(|it| it.reference != *reference);
        let absent: Vec<_> = memory.missing(&stored).filter(is_absent).map(str::to_owned).collect();
        // Only the leader reports a lost image, so that the cluster has one problem for it.
        let is_leader = raft.status().borrow().is_leader();
        let lost = if is_leader && !is_incomplete {
            memory.registries.find_lost(&absent, &store).await
        } else {
            Vec::new()
        };
        self.report(&candidates, &located, lost, memory, &store);
        let retries = candidates.iter().filter_map(|it| memory.deferral(&it.reference));
        let retries = retries.map(|deferral| deferral.until.saturating_duration_since(Instant::now()));
        // A node is probably pulling the image of a new spec. The delay doubles with each check that finds no copy.
        let is_awaited = memory
            .missing(&stored)
            .any(|reference| located.iter().all(|it| it.reference != reference || it.node_ids.is_empty()));
        let awaited = memory.changed_at.filter(|_| is_awaited).map(|at| at.elapsed().max(RETRY_DELAY));
        Ok(retries
            .chain(awaited)
            .chain(is_incomplete.then_some(RETRY_DELAY))
            .fold(INTERVAL_MAX, Duration::min))
    }

    /// Looks up the needed images that are not in `stored`. Returns those that another node has, and whether a node
    /// that did not respond may have more.
    async fn locate(
        &self,
        memory: &mut Memory,
        stored: &[Summary],
    ) -> Result<(Vec<LocatedImage>, bool), KeepError> {
        let references: Vec<_> = memory.missing(stored).map(str::to_owned).collect();
        let wanted = references.len();
        if wanted == 0 {
            return Ok((Vec::new(), false));
        }
        let call = async {
            let channel =
                self.manager.borrow().clone().ok_or_else(|| Status::unavailable("no connection"))?;
            ImagesClient::new(channel).locate(ImageReferences { references }).await
        };
        let response = timeout(LOCATE_TIMEOUT, call).await;
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
        let mut found = response.map_err(KeepError::Leader)?.into_inner();
        let is_incomplete = found.is_incomplete && found.images.len() < wanted;
        memory.registries.confirm(&mut found.images).await;
        Ok((found.images, is_incomplete))
    }

    async fn perform(&self, step: Step<'_>, memory: &mut Memory) {
        // Defer the image after a success too. The keeper then cannot spin, even if a node reports a wrong size.
        match step {
            Step::Copy(image) => match self.fetcher.fetch_spare(image).await {
                Ok(()) => {
                    tracing::info!(image, "stored a spare copy of an image");
                    memory.defer(image, "its copy was removed".to_owned());
                }
                Err(error) => memory.defer(image, error.to_string()),
            },
            Step::Remove(image, id) => {
                // Do not force the removal, so that the runtime refuses it if a container uses the image.
                match self.images.remove(&id.to_string(), false).await {
                    Ok(_) => tracing::info!(image, "removed a spare copy of an image to free disk space"),
                    Err(error) => tracing::info!(image, %error, "cannot remove a spare copy of an image"),
                }
                memory.defer(image, NO_SPACE.to_owned());
            }
        }
    }

    /// Publishes the images of current specs that are still missing or `lost`, and logs the new ones.
    fn report(
        &self,
        candidates: &[Candidate],
        located: &[LocatedImage],
        lost: Vec<Shortfall>,
        memory: &Memory,
        store: &Store,
    ) {
        let missing =
            candidates.iter().filter(|it| it.is_current && matches!(it.presence, Presence::Missing(_)));
        let describe = |Candidate { reference, .. }: &Candidate| {
            let holders = &located.iter().find(|it| it.reference == *reference)?.node_ids;
            let names = holders.iter().filter_map(|id| store.node(id.parse().ok()?));
            let names = names.map(|node| node.description.hostname.as_str()).collect::<Vec<_>>().join(", ");
            let reason = memory.deferral(reference).map_or(NO_SPACE, |deferral| &deferral.reason);
            let message = format!(
                "cannot keep a spare copy of image {reference}, which no registry supplies without a login and which is only on {names}: {reason}"
            );
            Some(Shortfall {
                is_critical: holders.len() == 1,
                message,
                next: "meshctl image ls (on the node)",
            })
        };
        let shortfalls: Vec<_> = missing.filter_map(describe).chain(lost).collect();
        let earlier = self.shortfalls.send_replace(shortfalls.clone());
        for shortfall in shortfalls.iter().filter(|it| !earlier.contains(it)) {
            tracing::warn!("{}", shortfall.message);
        }
    }
}
