//! Keeps a spare copy on this manager of each image that a service or a rollback needs and that no registry supplies
//! without a login. `docs/reference/images.md` describes it for users.
//!
//! Every voter runs an [`ImageKeeper`] on its own copy of the store. The leader only locates and relays the images
//! ([`crate::rpc_services::images`]). The pure functions in [`plan`] decide what to copy and what to give up.

mod plan;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::store::{Change, Store};
use mesh_image::Summary;
use mesh_model::id::NodeId;
use mesh_model::object::{Node, Service};
use mesh_raft::Raft;
use mesh_rpc::proto::images_client::ImagesClient;
use mesh_rpc::proto::{ImageReferences, LocatedImage};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;

use self::plan::{Candidate, Need, Presence, Step};
use self::sources::Lookups;
use super::driver::HostedJob;
use super::host::{Host, HostError, Registries, Shortfall};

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
    Host(#[from] HostError),
}

/// The job that makes and removes this manager's spare copies.
pub(super) struct ImageKeeper {
    pub raft: Raft,
}

/// One run of the [`ImageKeeper`]. Dropping it withdraws the reported shortfalls.
struct Keeping<'a> {
    raft: &'a Raft,
    host: &'a Host,
}

impl Drop for Keeping<'_> {
    fn drop(&mut self) {
        self.host.shortfalls.send_replace(Vec::new());
    }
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
    lookups: Lookups,
    deferred: BTreeMap<String, Deferral>,
}

impl Memory {
    /// Reads the needs and the nodes from `store`, and discards what a change of either makes obsolete. Returns whether
    /// anything has changed.
    fn update(&mut self, store: &Store, registries: &dyn Registries) -> bool {
        let needs = plan::needs(store, |image| registries.is_built_in(image));
        let nodes: Vec<_> = store
            .nodes()
            .filter(|node| is_up(node))
            .map(|node| node.id)
            .collect();
        if nodes == self.nodes && needs == self.needs {
            return false;
        }
        let needed: BTreeSet<_> = needs.iter().map(|need| &need.reference).collect();
        self.lookups
            .retain(|reference| nodes == self.nodes && needed.contains(reference));
        self.deferred.clear();
        self.changed_at = Some(Instant::now());
        self.needs = needs;
        self.nodes = nodes;
        true
    }

    /// Returns the needed references that are not `stored` on this node, and that may need a spare copy.
    fn missing<'a>(&'a self, stored: &'a [Summary]) -> impl Iterator<Item = &'a str> {
        let references = self.needs.iter().map(|need| need.reference.as_str());
        references.filter(|it| !self.lookups.is_public(it) && !stored.iter().any(|image| image.is_named(it)))
    }

    fn deferral(&self, reference: &str) -> Option<&Deferral> {
        self.deferred
            .get(reference)
            .filter(|deferral| deferral.until > Instant::now())
    }

    /// Returns the time until a deferral ends, or until an image that no node has yet should be looked for again.
    fn next_delay(&self, candidates: &[Candidate], stored: &[Summary], located: &[LocatedImage]) -> Duration {
        let deferrals = candidates.iter().filter_map(|it| self.deferral(&it.reference));
        let retries = deferrals.map(|deferral| deferral.until.saturating_duration_since(Instant::now()));
        // A node is probably pulling the image of a new spec. The delay doubles with each check that finds no copy.
        let is_awaited = self.missing(stored).any(|reference| {
            located
                .iter()
                .all(|it| it.reference != reference || it.node_ids.is_empty())
        });
        let awaited = self
            .changed_at
            .filter(|_| is_awaited)
            .map(|at| at.elapsed().max(RETRY_DELAY));
        retries.chain(awaited).fold(INTERVAL_MAX, Duration::min)
    }

    /// Pauses the work on `reference`, each time for twice as long.
    fn defer(&mut self, reference: &str, reason: String) {
        let delay = self
            .deferred
            .get(reference)
            .map_or(RETRY_DELAY, |it| RETRY_DELAY_MAX.min(it.delay * 2));
        self.deferred.insert(
            reference.to_owned(),
            Deferral {
                until: Instant::now() + delay,
                delay,
                reason,
            },
        );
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

impl HostedJob for ImageKeeper {
    const NAME: &'static str = "image keeper";

    /// Checks the images after each relevant change of the store, and periodically.
    async fn run(&self, host: &Host) {
        let keeping = Keeping {
            raft: &self.raft,
            host,
        };
        let mut changes = self.raft.watch_changes(is_relevant);
        let mut memory = Memory::default();
        let mut due = Instant::now();
        loop {
            if memory.update(&self.raft.store(), &*host.registries) || due <= Instant::now() {
                let delay = keeping.check(&mut memory).await.unwrap_or_else(|error| {
                    tracing::info!(%error, "cannot check the spare copies of images; will retry");
                    RETRY_DELAY
                });
                due = Instant::now() + delay.min(host.image_gc_interval);
            }
            match timeout_at(due, changes.changed()).await {
                Ok(Ok(())) => sleep(SETTLE_DELAY).await,
                Ok(Err(_)) => return,
                Err(_) => {}
            }
        }
    }
}

impl Keeping<'_> {
    /// Copies or removes at most one image. Returns the delay until the next check.
    async fn check(&self, memory: &mut Memory) -> Result<Duration, KeepError> {
        let images = &self.host.images;
        let is_local = |need: &Need| !memory.lookups.is_public(&need.reference);
        if !memory.needs.iter().any(is_local) && !images.has_fetched_any().await? {
            self.host.shortfalls.send_replace(Vec::new());
            return Ok(INTERVAL_MAX);
        }
        let stored = images.list().await?;
        let (located, is_incomplete) = self.locate(memory, &stored).await?;
        let mut spares = Vec::new();
        for image in &stored {
            spares.extend(images.spare_record(image).await.map(|record| (image, record)));
        }
        let mut candidates = plan::candidates(&memory.needs, &stored, spares, &located);
        for candidate in &mut candidates {
            candidate.is_deferred = memory.deferral(&candidate.reference).is_some();
        }
        if let Some(step) = plan::next_step(&candidates, images.space().await?) {
            self.perform(step, memory).await;
            return Ok(Duration::ZERO);
        }
        let store = self.raft.store();
        let is_absent = |reference: &&str| located.iter().all(|it| it.reference != *reference);
        let absent: Vec<_> = memory
            .missing(&stored)
            .filter(is_absent)
            .map(str::to_owned)
            .collect();
        // Only the leader reports a lost image, so that the cluster has one problem for it.
        let is_leader = self.raft.status().borrow().is_leader();
        let lost = if is_leader && !is_incomplete {
            memory
                .lookups
                .find_lost(&*self.host.registries, &absent, &store)
                .await
        } else {
            Vec::new()
        };
        self.report(&candidates, &located, lost, memory, &store);
        let delay = memory.next_delay(&candidates, &stored, &located);
        Ok(if is_incomplete {
            delay.min(RETRY_DELAY)
        } else {
            delay
        })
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
            let channel = self
                .host
                .manager
                .borrow()
                .clone()
                .ok_or_else(|| Status::unavailable("no connection"))?;
            ImagesClient::new(channel)
                .locate(ImageReferences { references })
                .await
        };
        let response = timeout(LOCATE_TIMEOUT, call).await;
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
        let mut found = response.map_err(KeepError::Leader)?.into_inner();
        let is_incomplete = found.is_incomplete && found.images.len() < wanted;
        memory
            .lookups
            .confirm(&*self.host.registries, &mut found.images)
            .await;
        Ok((found.images, is_incomplete))
    }

    async fn perform(&self, step: Step<'_>, memory: &mut Memory) {
        // Defer the image after a success too. The keeper then cannot spin, even if a node reports a wrong size.
        match step {
            Step::Copy(image) => match self.host.images.fetch_spare(image).await {
                Ok(()) => {
                    tracing::info!(image, "stored a spare copy of an image");
                    memory.defer(image, "its copy was removed".to_owned());
                }
                Err(error) => memory.defer(image, error.to_string()),
            },
            Step::Remove(image, id) => {
                match self.host.images.remove(id).await {
                    Ok(()) => tracing::info!(image, "removed a spare copy of an image to free disk space"),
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
        let missing = candidates
            .iter()
            .filter(|it| it.is_current && matches!(it.presence, Presence::Missing(_)));
        let described = missing.filter_map(|it| shortfall(&it.reference, located, memory, store));
        let shortfalls: Vec<_> = described.chain(lost).collect();
        let earlier = self.host.shortfalls.send_replace(shortfalls.clone());
        for shortfall in shortfalls.iter().filter(|it| !earlier.contains(it)) {
            tracing::warn!("{}", shortfall.message);
        }
    }
}

/// Explains why this manager has no copy of the image `reference`. Returns `None` if no other node has it either.
fn shortfall(reference: &str, located: &[LocatedImage], memory: &Memory, store: &Store) -> Option<Shortfall> {
    let holders = &located.iter().find(|it| it.reference == reference)?.node_ids;
    let nodes = holders.iter().filter_map(|id| store.node(id.parse().ok()?));
    let names = nodes
        .map(|node| node.description.hostname.as_str())
        .collect::<Vec<_>>()
        .join(", ");
    let reason = memory
        .deferral(reference)
        .map_or(NO_SPACE, |deferral| &deferral.reason);
    let message = format!(
        "cannot keep a spare copy of image {reference}, which no registry supplies without a login and which is \
         only on {names}: {reason}"
    );
    Some(Shortfall {
        is_critical: holders.len() == 1,
        message,
        next: "meshctl image ls (on the node)",
    })
}
