//! The services of a node that the jobs need. The manager depends on no container runtime, so the daemon implements
//! them, in its `job_host.rs`.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_image::{Digest, Summary};
use mesh_login::Login;
use mesh_model::id::{ClusterId, NodeId};
use mesh_model::image::source::{Facts, Source};
use tokio::sync::watch;
use tonic::transport::Channel;

use super::backups::archive::Archive;
use super::backups::restic::Launcher;
use super::monitor::Monitor;
use crate::commit::Audit;

/// The current [`Host`]. It is `None` until the node's agent runs, and again once the node begins to stop. The jobs that
/// need the host do not run meanwhile.
pub type HostWatch = watch::Receiver<Option<Arc<Host>>>;

/// The node on which the manager runs.
pub struct Host {
    pub node: NodeId,
    pub cluster: ClusterId,
    /// The function that returns the machine's current host name.
    pub hostname: fn() -> String,
    /// The function that attributes a job's changes to the leader in the audit trail.
    pub audit: Audit,
    pub restic: Launcher,
    pub images: Arc<dyn LocalImages>,
    pub registries: Arc<dyn Registries>,
    /// The node's connection to the current manager, over which images are located.
    pub manager: watch::Receiver<Option<Channel>>,
    /// Interval of image garbage collection. The spare copies of images are checked at least as often.
    pub image_gc_interval: Duration,
    /// The channel on which the image keeper reports the images that it cannot keep.
    pub shortfalls: watch::Sender<Vec<Shortfall>>,
    /// The results of the monitor's checks, which the API reads.
    pub monitor: Monitor,
}

/// A failed operation of the [`Host`].
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct HostError {
    pub message: String,
    /// Whether the node's container engine is temporarily unavailable.
    pub is_transient: bool,
}

/// The image store of this node.
#[async_trait]
pub trait LocalImages: Send + Sync {
    async fn list(&self) -> Result<Vec<Summary>, HostError>;

    /// Returns the size and the usage of the file system that holds the images.
    async fn space(&self) -> Result<Space, HostError>;

    /// Returns whether the cluster has fetched any image to this node, for a task or as a spare copy.
    async fn has_fetched_any(&self) -> Result<bool, HostError>;

    /// Returns the record of `image` if the image is a spare copy.
    async fn spare_record(&self, image: &Summary) -> Option<SpareRecord>;

    /// Copies the image `reference` from another node, and records it as a spare copy.
    async fn fetch_spare(&self, reference: &str) -> Result<(), HostError>;

    /// Removes an image. Fails if a container uses it.
    async fn remove(&self, id: Digest) -> Result<(), HostError>;

    /// Loads the image `reference` from `archive`. Fails if the archive is incomplete or has another image.
    async fn load(&self, archive: Archive, reference: &str) -> Result<(), HostError>;

    /// Gives the image `id` the name `tag`, unless an image has that name.
    async fn tag_if_unused(&self, id: &str, tag: &str) -> Result<(), HostError>;
}

/// The size and the usage of the file system that holds the images, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Space {
    pub size: u64,
    pub used: u64,
}

/// The record of an image that this node stores as a spare copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpareRecord {
    /// The reference under which the image was fetched.
    pub reference: String,
    /// Time since a service last needed the image.
    pub idle: Duration,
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

/// The image registries, as this node reaches them.
#[async_trait]
pub trait Registries: Send + Sync {
    /// Returns whether every node has the image `reference` without fetching it.
    fn is_built_in(&self, reference: &str) -> bool;

    /// Finds the source of the image with the normalized name `reference`, whose copies on the nodes are in `facts`.
    /// Queries the image's registry if the decision needs that.
    async fn search(&self, reference: &str, credentials: Credentials, facts: Facts) -> Found;
}

/// The credentials for the lookups at a registry.
pub enum Credentials {
    /// A service's login, if it has one, and after a denial this node's own.
    Login(Option<Login>),
    Anonymous,
}

/// The result of [`Registries::search`].
pub struct Found {
    pub source: Source,
    /// The reason why the registry has not confirmed the image, if a lookup has failed.
    pub failure: Option<LookupFailure>,
}

/// A failed lookup at a registry.
pub struct LookupFailure {
    /// Whether the error suggests that the name has never been in a registry.
    pub is_absent: bool,
    pub message: String,
}
